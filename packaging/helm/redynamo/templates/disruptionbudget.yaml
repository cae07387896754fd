{{- include "redynamo.check" . }}
{{- if .Values.disruptionBudget }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "redynamo.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "redynamo.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "redynamo.selector" . | nindent 6 }}
{{- end }}
