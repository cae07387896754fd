{{- include "redynamo.check" . }}
{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "redynamo.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{ merge (include "redynamo.labels" . | fromYaml) .Values.serviceMonitor.labels | toJson }}
spec:
  # The alerts and dashboards of grafana/ select job="redynamo".
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "redynamo.selector" . | nindent 6 }}
  endpoints:
    - port: admin
      path: /metrics
      interval: {{ .Values.serviceMonitor.interval }}
      # A pod keeps its name, but not its address.
      relabelings:
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
      {{- if eq .Values.tls.mode "required" }}
      scheme: https
      tlsConfig:
        serverName: {{ include "redynamo.service" . }}
        ca: {secret: {name: {{ quote .Values.tls.existingSecret }}, key: ca.crt}}
      {{- end }}
{{- end }}
