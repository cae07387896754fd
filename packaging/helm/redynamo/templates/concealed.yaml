{{- include "redynamo.check" . }}
{{- if $file := include "redynamo.concealed" . }}
{{- range list . (set (pick . "Release" "Chart") "IsHook" true) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "redynamo.concealedSecret" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "redynamo.labels" . | nindent 4 }}
  {{- if .IsHook }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade,pre-rollback
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
  {{- end }}
data:
  redynamo.conf: {{ b64enc $file }}
{{- end }}
{{- end }}
