{{/* The user's settings, as a list of lines of redynamo.conf. YAML has made booleans of yes and no, and floats of numbers. */}}
{{- define "redynamo.statements" -}}
{{- range $name, $values := .Values.config }}
{{- range kindIs "slice" $values | ternary $values (list $values) }}
{{- $text := toJson . }}
{{- if kindIs "bool" . }}{{ $text = ternary "yes" "no" . }}{{ else if and . (kindIs "string" .) }}{{ $text = . }}{{ end }}
{{- if not (kindIs "invalid" .) }}
- {{ printf "%s %s" $name $text | quote }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* Matches the statements that must not be arguments, which anyone sees who may list pods or processes. */}}
{{- define "redynamo.concealedPattern" -}}
(?i)^(user|masterauth|primaryauth|backup-s3-(access-key|secret-key|session-token)|tls-(client-)?key-file-pass)\s
{{- end }}

{{/* Those statements, as a file. */}}
{{- define "redynamo.concealed" -}}
{{- range include "redynamo.statements" . | fromYamlArray }}
{{- if regexMatch (include "redynamo.concealedPattern" $) . }}{{ replace "\n" " " . | println }}{{ end }}
{{- end }}
{{- end }}

{{/* The Secret that holds the file. The hook has its own, since it runs before Helm changes that of the nodes. */}}
{{- define "redynamo.concealedSecret" -}}
{{ include "redynamo.name" . }}-{{ if .IsHook }}change{{ else }}config{{ end }}
{{- end }}

{{- define "redynamo.flags" -}}
- --maxmemory {{ div (mul (include "redynamo.memoryMi" .) 3) 4 }}mb
{{- range include "redynamo.statements" . | fromYamlArray }}
{{- if not (regexMatch (include "redynamo.concealedPattern" $) .) }}
- {{ print "--" . | replace "$" "$$" | quote }}
{{- end }}
{{- end }}
{{- if include "redynamo.concealed" . }}
- --include /concealed/redynamo.conf
{{- end }}
{{- end }}

{{/* The size in a statement, in bytes. The hook's check of the settings refuses an unknown unit. */}}
{{- define "redynamo.bytes" -}}
{{- $size := regexFind "[0-9]+[a-z]*" (lower .) }}
{{- $units := dict "k" 1e3 "m" 1e6 "g" 1e9 "kb" 1024 "mb" 1048576 "gb" 1073741824 }}
{{- mulf (regexFind "[0-9]+" $size) (get $units (regexFind "[a-z]+" $size) | default 1) }}
{{- end }}
