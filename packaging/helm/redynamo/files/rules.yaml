# What each value may be: a pattern for its JSON form, and the advice to give otherwise. A JSON schema could give no advice.
nodes: ['1|[3-9]|[1-9]\d\d?', "use 1, or 3 and more; two nodes stop when either fails"]
image:
  repository: ['"([\w.-]+:\d+/)?[a-z0-9][a-z0-9._/-]*"', "name the repository to which you have pushed the image, without a tag"]
  tag: ['"[\w.@:-]*"', "use a tag in quotes, or --set-string"]
  pullPolicy: ['"(Always|IfNotPresent|Never)"', "use Always, IfNotPresent or Never"]
  pullSecrets: &list ['\[(\{.*\})?\]', "use a list of maps, as in a pod's spec"]
memory: ['"[1-9]\d*[MG]i"', "use a whole number of Mi or Gi, such as 2Gi"]
cpu: ['"?\d+(m|\.\d+)?"?', "use a number of cores, such as 2 or 500m"]
storage:
  size: ['"[1-9]\d*[MGT]i"', "use a whole number of Mi, Gi or Ti, such as 10Gi"]
  className: &name ['"[a-z0-9.-]*"', 'use a name in lower case, or ""']
existingSecret: *name
tls:
  mode: ['"(none|optional|required)"', "use none, optional or required"]
  existingSecret: *name
  clientCertificates: &bool ['true|false', "use true or false, without quotes"]
sentinelMasterName: ['"[\w.-]+"', "use one word, such as mymaster"]
config: &map ['\{.*\}', "use a map of names and values"]
spread:
  zones: &spread ['"(required|preferred)"', "use required or preferred"]
  machines: *spread
affinity: *map
stopWaitSeconds: ['\d{1,6}', "use a number of seconds, such as 900"]
dnsCacheSeconds: ['\d{1,4}', "use a number of seconds, such as 30"]
disruptionBudget: *bool
service:
  type: ['"(ClusterIP|NodePort|LoadBalancer)"', "use ClusterIP, NodePort or LoadBalancer"]
  annotations: &texts ['\{("[^"]+":"(\\.|[^"\\])*",?)*\}', "use a map whose values are in quotes"]
serviceAccount:
  create: *bool
  name: *name
  annotations: *texts
networkPolicy:
  enabled: *bool
  clientsFrom: &sources ['\[(\{.*\})?\]', "use a list of maps, as under 'from' in a NetworkPolicy"]
  metricsFrom: *sources
serviceMonitor:
  enabled: *bool
  interval: ['"[1-9]\d*[sm]"', "use a time such as 15s or 1m"]
  labels: *texts
prometheusRule:
  enabled: *bool
  labels: *texts
  without: ['\[("\w+",?)*\]', "use a list of alerts, such as [RedynamoSlow]"]
  runbookUrl: ['"(https?://\S+)?"', 'use an address that begins with https:// or http://, or ""']
clusterDomain: ['"[a-z0-9.-]+"', "use the DNS domain of your Kubernetes, usually cluster.local"]
podAnnotations: *texts
podLabels: *texts
podSecurityContext: ['\{.*\}|null', "use a map as in a pod's spec, or null"]
nodeSelector: *texts
tolerations: *list
priorityClassName: *name
extraEnv: *list
extraVolumes: *list
extraVolumeMounts: *list
