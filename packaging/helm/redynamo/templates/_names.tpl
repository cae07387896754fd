{{/* The name of the StatefulSet, and of the Service for clients. */}}
{{- define "redynamo.name" -}}
{{ .Release.Name }}{{ if not (contains "redynamo" .Release.Name) }}-redynamo{{ end }}
{{- end }}

{{- define "redynamo.service" -}}
{{ include "redynamo.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Each pod has a name below this one. */}}
{{- define "redynamo.domain" -}}
{{ include "redynamo.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "redynamo.secret" -}}
{{ .Values.existingSecret | default (include "redynamo.name" .) }}
{{- end }}

{{- define "redynamo.account" -}}
{{ .Values.serviceAccount.name | default (.Values.serviceAccount.create | ternary (include "redynamo.name" .) "default") }}
{{- end }}

{{- define "redynamo.release" -}}
app.kubernetes.io/name: redynamo
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "redynamo.selector" -}}
{{ include "redynamo.release" . }}
app.kubernetes.io/component: node
{{- end }}

{{- define "redynamo.labels" -}}
{{ include "redynamo.release" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: redynamo-{{ .Chart.Version | replace "+" "_" }}
{{- end }}

{{- define "redynamo.clientPorts" -}}
sentinel: 26379
{{ if ne .Values.tls.mode "required" }}redis: 6379{{ end }}
{{ if ne .Values.tls.mode "none" }}redis-tls: 6380{{ end }}
{{- end }}
