{{- define "redynamo.memoryMi" -}}
{{ mul (regexFind "[0-9]+" .Values.memory) (hasSuffix "Gi" .Values.memory | ternary 1024 1) }}
{{- end }}

{{/* The chart's own settings. They are variables, so that subcommands in a pod need no flags. */}}
{{- define "redynamo.settings" -}}
{{- $mode := .Values.tls.mode }}
{{- $tls := get (dict "none" "no" "optional" "optional" "required" "yes") $mode | quote }}
dir: /data/node
bind: "* -::*"
port: {{ eq $mode "required" | ternary 0 6379 }}
tls-port: {{ eq $mode "none" | ternary 0 6380 }}
peer-port: 16379
sentinel-port: 26379
sentinel-data-port: 26879
admin-port: 9121
sentinel-master-name: {{ .Values.sentinelMasterName | quote }}
node-name: $(POD_NAME)
cluster-announce-ip: $(POD_NAME).{{ include "redynamo.domain" . }}
found-by-majority: "yes"
{{- /* Only the first three, so that growing restarts no pod. */}}
join: {{ range until (min 3 .Values.nodes | int) }}{{ if . }},{{ end -}}
  {{ include "redynamo.name" $ }}-{{ . }}.{{ include "redynamo.domain" $ }}:16379
{{- end }}
tls-cluster: {{ $tls }}
sentinel-port-tls: {{ $tls }}
admin-port-tls: {{ $tls }}
{{- if ne $mode "none" }}
tls-cert-file: /tls/tls.crt
tls-key-file: /tls/tls.key
tls-ca-cert-file: /tls/ca.crt
tls-auth-clients: {{ .Values.tls.clientCertificates | ternary "yes" "no" | quote }}
{{- end }}
{{- end }}

{{/* The settings that come from the Secret, with their keys in it. */}}
{{- define "redynamo.secretSettings" -}}
requirepass: password
cluster-secret: cluster-secret
cluster-secret-alternate: cluster-secret-alternate
sentinel-requirepass: sentinel-password
{{- end }}

{{/* What all containers have in common. It ends with the variables, so that more can follow. */}}
{{- define "redynamo.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
volumeMounts:
  - {name: data, mountPath: /data}
  {{- if ne .Values.tls.mode "none" }}
  - {name: tls, mountPath: /tls, readOnly: true}
  {{- end }}
  {{- if include "redynamo.concealed" . }}
  - {name: concealed, mountPath: /concealed, readOnly: true}
  {{- end }}
  {{- range .Values.extraVolumeMounts }}
  - {{ toJson . }}
  {{- end }}
env:
  - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: SET, value: {{ include "redynamo.name" . }}}
  - {name: SERVICE, value: {{ include "redynamo.service" . }}}
  {{- range $name, $value := include "redynamo.settings" . | fromYaml }}
  - {name: REDYNAMO_{{ upper $name | replace "-" "_" }}, value: {{ quote $value }}}
  {{- end }}
  {{- $secrets := include "redynamo.secretSettings" . | fromYaml }}
  {{- /* These may come from extraEnv instead, and a variable must not be listed twice. */}}
  {{- range list "backup-s3-access-key" "backup-s3-secret-key" }}
  {{- if not (contains (upper . | replace "-" "_") (toJson $.Values.extraEnv)) }}{{ $_ := set $secrets . . }}{{ end }}
  {{- end }}
  {{- range $name, $key := $secrets }}
  - name: REDYNAMO_{{ upper $name | replace "-" "_" }}
    valueFrom:
      secretKeyRef:
        name: {{ include "redynamo.secret" $ | quote }}
        key: {{ $key }}
        optional: {{ or $.IsHook (not (has $key (list "password" "cluster-secret"))) }}
  {{- end }}
  {{- range .Values.extraEnv }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{/* What all pods have in common. It ends with the volumes, so that more can follow. */}}
{{- define "redynamo.pod" -}}
automountServiceAccountToken: false
{{- /* At the first install, the hook runs before the chart's account exists. */}}
{{- if not (and .IsHook .Values.serviceAccount.create) }}
serviceAccountName: {{ include "redynamo.account" . | quote }}
{{- end }}
# The variables of a Service called redynamo would look like settings.
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
priorityClassName: {{ quote .Values.priorityClassName }}
volumes:
  {{- if ne .Values.tls.mode "none" }}
  - {name: tls, secret: {secretName: {{ quote .Values.tls.existingSecret }}}}
  {{- end }}
  {{- if include "redynamo.concealed" . }}
  - {name: concealed, secret: {secretName: {{ include "redynamo.concealedSecret" . }}}}
  {{- end }}
  {{- range .Values.extraVolumes }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{/* The user's affinity, with the rule that keeps nodes on different machines. */}}
{{- define "redynamo.affinity" -}}
{{- $selector := dict "matchLabels" (include "redynamo.selector" . | fromYaml) }}
{{- $rule := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
{{- if eq .Values.spread.machines "preferred" }}{{ $rule = dict "weight" 100 "podAffinityTerm" $rule }}{{ end }}
{{- $kind := print .Values.spread.machines "DuringSchedulingIgnoredDuringExecution" }}
{{- $rules := append (get (.Values.affinity.podAntiAffinity | default dict) $kind | default list) $rule }}
{{- merge (dict "podAntiAffinity" (dict $kind $rules)) .Values.affinity | toJson }}
{{- end }}

{{/* Runs a script of files/. It is part of the pod, so that it always fits the pod's image and settings. */}}
{{- define "redynamo.script" -}}
{{- $files := (first .).Files -}}
command:
  - sh
  - -c
  - |
    {{- range rest . }}{{ $files.Get (printf "files/%s.sh" .) | trim | nindent 4 }}{{ end }}
  - {{ last . }}
{{- end }}
