{{- include "redynamo.check" . }}
{{- include "redynamo.checkInstalled" . }}
{{- $selector := dict "matchLabels" (include "redynamo.selector" . | fromYaml) }}
{{- $scheme := eq .Values.tls.mode "required" | ternary "HTTPS" "HTTP" }}
{{- $annotations := dict "kubectl.kubernetes.io/default-container" "node" }}
{{- /* A pod reads its Secret and gets its role only when it starts, so a change of either must replace it. */}}
{{- with include "redynamo.concealed" . }}{{ $_ := set $annotations "checksum/config" (sha256sum .) }}{{ end }}
{{- with .Values.serviceAccount.annotations }}{{ $_ := set $annotations "checksum/account" (toJson . | sha256sum) }}{{ end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "redynamo.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "redynamo.labels" . | nindent 4 }}
  annotations:
    redynamo/tls: {{ .Values.tls.mode }}
    redynamo/storage: {{ toJson .Values.storage | quote }}
spec:
  replicas: {{ .Values.nodes }}
  serviceName: {{ include "redynamo.name" . }}-nodes
  # No node becomes ready alone. Upgrades still go pod by pod.
  podManagementPolicy: Parallel
  selector: {{ toJson $selector }}
  template:
    metadata:
      labels: {{ merge dict $selector.matchLabels .Values.podLabels | toJson }}
      annotations: {{ merge dict .Values.podAnnotations $annotations | toJson }}
    spec:
      {{- include "redynamo.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ add .Values.stopWaitSeconds (get .Values.config "shutdown-timeout" | default 10) 20 }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ eq .Values.spread.zones "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector: {{ toJson $selector }}
      affinity: {{ include "redynamo.affinity" . }}
      initContainers:
        - name: prepare
          {{- include "redynamo.container" . | nindent 10 }}
            - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
          {{- include "redynamo.script" (list . "members" "prepare") | nindent 10 }}
          resources: &resources
            requests: {cpu: {{ quote .Values.cpu }}, memory: {{ .Values.memory }}}
            limits: {memory: {{ .Values.memory }}}
      containers:
        - name: node
          {{- include "redynamo.container" . | nindent 10 }}
            - {name: STOP_WAIT_SECONDS, value: "{{ int .Values.stopWaitSeconds }}"}
            - {name: DNS_CACHE_SECONDS, value: "{{ .Values.dnsCacheSeconds }}"}
            - {name: ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
          command: [sh, -c, 'exec redynamo --zone "${ZONE:-default}" "$@"', node]
          args: {{- include "redynamo.flags" . | nindent 12 }}
          resources: *resources
          ports:
            {{- range $name, $port := include "redynamo.clientPorts" . | fromYaml }}
            - {name: {{ $name }}, containerPort: {{ $port }}}
            {{- end }}
            # Sentinel names this port of a pod, so the Service has no use for it.
            - {name: sentinel-data, containerPort: 26879}
            - {name: peer, containerPort: 16379}
            - {name: admin, containerPort: 9121}
          # A start is quick, but has an hour in case it must upgrade the data format.
          startupProbe:
            httpGet: {path: /health, port: admin, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet: {path: /health, port: admin, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 20
          readinessProbe:
            httpGet: {path: /ready, port: admin, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          lifecycle:
            preStop:
              exec: {{- include "redynamo.script" (list . "members" "stop") | nindent 16 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ .Values.storage.size }}}}
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
