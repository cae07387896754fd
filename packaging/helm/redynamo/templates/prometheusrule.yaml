{{- include "redynamo.check" . }}
{{- $values := .Values.prometheusRule }}
{{- if $values.enabled }}
{{- /* Each release has its own rules. Aggregations drop these labels, so the alerts get them again. */}}
{{- $own := dict "namespace" .Release.Namespace "service" (print (include "redynamo.name" .) "-nodes") }}
{{- $selector := printf `job="redynamo", namespace=%q, service=%q` $own.namespace $own.service }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "redynamo.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{ merge (include "redynamo.labels" . | fromYaml) $values.labels | toJson }}
spec:
  groups:
    {{- range (.Files.Get "files/alerts.yml" | fromYaml).groups }}
    - name: {{ .name }}
      rules:
        {{- range .rules }}
        {{- if not (has .alert $values.without) }}
        {{- $page := base .annotations.runbook_url }}
        - alert: {{ .alert }}
          expr: {{ replace `job="redynamo"` $selector .expr | quote }}
          for: {{ .for }}
          labels: {{ merge .labels $own | toJson }}
          annotations: {{- omit .annotations "runbook_url" | toYaml | nindent 12 }}
            {{- if $values.runbookUrl }}
            runbook_url: {{ print (trimSuffix "/" $values.runbookUrl) "/" $page | quote }}
            {{- else }}
            runbook: redynamo help {{ trimSuffix ".md" $page }}
            {{- end }}
        {{- end }}
        {{- end }}
    {{- end }}
{{- end }}
