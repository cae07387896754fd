{{- include "redynamo.check" . }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "redynamo.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "redynamo.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "redynamo.selector" . | nindent 4 }}
  ports:
    {{- range $name, $port := include "redynamo.clientPorts" . | fromYaml }}
    - {name: {{ $name }}, port: {{ $port }}, targetPort: {{ $name }}}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "redynamo.name" . }}-nodes
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "redynamo.labels" . | nindent 4 }}
    app.kubernetes.io/component: node
spec:
  clusterIP: None
  # Nodes must find each other in order to become ready.
  publishNotReadyAddresses: true
  selector: {{- include "redynamo.selector" . | nindent 4 }}
  ports:
    - {name: peer, port: 16379}
    - {name: admin, port: 9121}
