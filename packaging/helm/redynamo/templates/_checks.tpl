{{/* Refuses wrong values. Every template begins with it, since any may be rendered first. */}}
{{- define "redynamo.check" }}
  {{- $_ := merge .Values (.Files.Get "files/added.yaml" | fromYaml) }}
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
  {{- if and .Values.prometheusRule.enabled (not .Values.serviceMonitor.enabled) }}
    {{- fail "prometheusRule.enabled needs the labels that the ServiceMonitor gives to metrics: set serviceMonitor.enabled too" }}
  {{- end }}
  {{- range .Values.prometheusRule.without }}
    {{- if not (contains (printf "alert: %s\n" .) ($.Files.Get "files/alerts.yml")) }}
      {{- fail (printf "prometheusRule.without has %s, which is no alert: use names from the chart's files/alerts.yml" .) }}
    {{- end }}
  {{- end }}
  {{- if and .Values.serviceAccount.annotations (not .Values.serviceAccount.create) }}
    {{- fail "serviceAccount.annotations would do nothing: set serviceAccount.create, or annotate your own account" }}
  {{- end }}
  {{- with .Values.networkPolicy }}
    {{- if and (or .clientsFrom .metricsFrom) (not .enabled) }}
      {{- fail "networkPolicy.enabled is false, so its other values would keep nobody out: set it to true, or remove them" }}
    {{- end }}
  {{- end }}
  {{- range include "redynamo.statements" . | fromYamlArray }}
    {{- if hasPrefix "maxmemory " (lower .) }}
      {{- if ge (include "redynamo.bytes" . | float64) (mulf (include "redynamo.memoryMi" $) 1048576) }}
        {{- fail (printf "config.%s does not fit into memory, which is %s, so the pod would be killed: remove it, or raise memory" . $.Values.memory) }}
      {{- end }}
    {{- end }}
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
    {{- with .Values.serviceAccount }}
      {{- if and .name (not .create) (not (lookup "v1" "ServiceAccount" $namespace .name)) }}
        {{- fail (printf "namespace %s has no ServiceAccount %s: create it, or set serviceAccount.create" $namespace .name) }}
      {{- end }}
    {{- end }}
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
