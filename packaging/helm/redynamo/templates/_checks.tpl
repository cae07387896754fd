{{/* Refuses wrong values. Every template begins with it, since any may be rendered first. */}}
{{- define "redynamo.check" }}
  {{- /* A parent chart adds the two that are left out. */}}
  {{- $values := omit .Values "global" "enabled" }}
  {{- include "redynamo.checkMap" (dict "path" "" "values" $values "rules" (.Files.Get "files/rules.yaml" | fromYaml)) }}
  {{- if not (regexMatch "^[a-z][a-z0-9-]{0,51}$" (include "redynamo.name" .)) }}
    {{- fail "the release's name does not fit into the names of pods: use up to 43 letters, digits and dashes, a letter first" }}
  {{- end }}
  {{- if lt (include "redynamo.memoryMi" . | int) 256 }}
    {{- fail (printf "memory is %s, too little for a node: use 256Mi or more" .Values.memory) }}
  {{- end }}
  {{- if and (ne .Values.tls.mode "none") (not .Values.tls.existingSecret) }}
    {{- fail "tls.mode needs a certificate: set tls.existingSecret to a Secret with tls.crt, tls.key and ca.crt" }}
  {{- end }}
  {{- if and (eq .Values.tls.mode "none") (or .Values.tls.existingSecret .Values.tls.clientCertificates) }}
    {{- fail "tls.mode is none, so the other values of tls would do nothing: set tls.mode to required, or remove them" }}
  {{- end }}
  {{- if and .Values.serviceMonitor.enabled (not (.Capabilities.APIVersions.Has "monitoring.coreos.com/v1")) }}
    {{- fail "serviceMonitor.enabled needs the Prometheus Operator: install it, or give helm template --api-versions monitoring.coreos.com/v1" }}
  {{- end }}
  {{- range $name, $_ := .Values.config }}
    {{- with get (include "redynamo.secretSettings" $ | fromYaml) (lower $name | trimSuffix "-file") }}
      {{- fail (printf "config.%s is a secret: put it into existingSecret, under the key %s" $name .) }}
    {{- end }}
    {{- if or (hasKey (include "redynamo.settings" $ | fromYaml) (lower $name)) (has (lower $name) (list "daemonize" "peer-bind")) }}
      {{- fail (printf "config.%s is decided by the chart: remove it, and see 'helm show values' for what you can set" $name) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- define "redynamo.checkMap" }}
  {{- range $name, $_ := .values }}
    {{- if not (hasKey $.rules $name) }}
      {{- fail (printf "%s%s is no value of this chart: use one of %s" $.path $name (keys $.rules | sortAlpha | join ", ")) }}
    {{- end }}
  {{- end }}
  {{- range $name, $rule := .rules }}
    {{- $value := index $.values $name }}
    {{- $wrong := printf "%s%s is %s: " $.path $name (toJson $value) }}
    {{- if kindIs "slice" $rule }}
      {{- if not (regexMatch (printf "^(%s)$" (first $rule)) (toJson $value)) }}{{ fail (print $wrong (last $rule)) }}{{ end }}
    {{- else if kindIs "map" $value }}
      {{- include "redynamo.checkMap" (dict "path" (print $.path $name ".") "values" $value "rules" $rule) }}
    {{- else }}
      {{- fail (print $wrong "use a map with " (keys $rule | sortAlpha | join ", ")) }}
    {{- end }}
  {{- end }}
{{- end }}

{{/* Refuses values that do not fit what is installed. Under helm template, lookup finds nothing. */}}
{{- define "redynamo.checkInstalled" }}
  {{- $namespace := .Release.Namespace }}
  {{- /* Every namespace has this one. */}}
  {{- if lookup "v1" "ConfigMap" $namespace "kube-root-ca.crt" }}
    {{- range list (list .Values.existingSecret "password" "cluster-secret") (list .Values.tls.existingSecret "tls.crt" "tls.key" "ca.crt") }}
      {{- if $name := first . }}
        {{- $secret := lookup "v1" "Secret" $namespace $name }}
        {{- $keys := rest . }}
        {{- range $keys }}
          {{- if not (dig "data" . "" $secret) }}
            {{- fail (printf "namespace %s has no Secret %s with the key %s: create it with %s" $namespace $name . (join ", " $keys)) }}
          {{- end }}
        {{- end }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- with lookup "apps/v1" "StatefulSet" $namespace (include "redynamo.name" .) }}
    {{- $before := .metadata.annotations }}
    {{- if eq (list (get $before "redynamo/tls") $.Values.tls.mode | sortAlpha | join " ") "none required" }}
      {{- fail "tls.mode cannot change in one step, since old and new pods would not reach each other: upgrade to optional first" }}
    {{- end }}
    {{- if ne (get $before "redynamo/storage") (toJson $.Values.storage) }}
      {{- fail (printf "storage of a StatefulSet cannot change: keep %s, or resize the claims and run 'kubectl delete statefulset %s --cascade=orphan' first" (get $before "redynamo/storage") .metadata.name) }}
    {{- end }}
  {{- end }}
{{- end }}
