{{- include "redynamo.check" . }}
{{- $before := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "redynamo.name" .) }}
{{- $hook := set (pick . "Values" "Release" "Chart") "IsHook" true }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "redynamo.name" . }}-change
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "redynamo.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{ merge (dict "app.kubernetes.io/component" "change") (include "redynamo.release" . | fromYaml) .Values.podLabels | toJson }}
    spec:
      restartPolicy: Never
      affinity: {{ pick .Values.affinity "nodeAffinity" | toJson }}
      {{- include "redynamo.pod" $hook | nindent 6 }}
        - {name: data, emptyDir: {}}
      containers:
        - name: change
          {{- include "redynamo.container" $hook | nindent 10 }}
            - {name: DOMAIN, value: {{ include "redynamo.domain" . }}}
            - {name: NODES, value: "{{ .Values.nodes }}"}
            - {name: SHRINKS, value: "{{ gt (dig "spec" "replicas" 0 $before | int) (int .Values.nodes) }}"}
          {{- include "redynamo.script" (list . "members" "change") | nindent 10 }}
          args: {{- include "redynamo.flags" . | nindent 12 }}
          resources:
            requests: {cpu: 50m, memory: 128Mi}
            limits: {memory: 128Mi}
