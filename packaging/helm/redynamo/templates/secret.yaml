{{- include "redynamo.check" . }}
{{- if not .Values.existingSecret }}
{{- $before := lookup "v1" "Secret" .Release.Namespace (include "redynamo.name" .) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "redynamo.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "redynamo.labels" . | nindent 4 }}
  annotations:
    # It outlasts the release, as the volumes do.
    helm.sh/resource-policy: keep
data:
  {{- range list "password" "cluster-secret" }}
  {{ . }}: {{ dig "data" . (randAlphaNum 32 | b64enc) $before | quote }}
  {{- end }}
{{- end }}
