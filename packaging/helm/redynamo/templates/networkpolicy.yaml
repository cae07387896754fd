{{- include "redynamo.check" . }}
{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "redynamo.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "redynamo.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "redynamo.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # The other nodes, and the job that runs before a change.
    - from:
        - podSelector:
            matchLabels: {{- include "redynamo.release" . | nindent 14 }}
    # All of them, since old and new pods have different ports while tls.mode changes.
    - from: {{ toJson .Values.networkPolicy.clientsFrom }}
      ports: [{port: 6379}, {port: 6380}, {port: 26379}, {port: 26879}]
    # The port also serves the console. A kubelet's probes need no rule.
    {{- with .Values.networkPolicy.metricsFrom }}
    - from: {{ toJson . }}
    {{- else }}
    - from:
        - {namespaceSelector: {}, podSelector: {matchLabels: {app.kubernetes.io/name: prometheus}}}
        - {namespaceSelector: {}, podSelector: {matchLabels: {app.kubernetes.io/name: prometheus-agent}}}
    {{- end }}
      ports: [{port: 9121}]
{{- end }}
