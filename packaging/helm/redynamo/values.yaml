# docs/kubernetes.md says how to install, grow, shrink and upgrade.

# 1, or 3 and more. Lower it with Helm, not with kubectl scale: nodes must hand over their data first.
nodes: 3

image:
  # Required: where you have pushed the image.
  repository: ""
  # Empty: the chart's version.
  tag: ""
  pullPolicy: IfNotPresent
  # Such as [{name: registry}].
  pullSecrets: []

# Request and limit of each pod. Three quarters of it become maxmemory; the rest caches files.
memory: 1Gi
# Request of each pod. There is no limit, since a throttled node holds up the others.
cpu: 500m

storage:
  size: 10Gi
  # Empty: the default class.
  className: ""

# A Secret with the keys password and cluster-secret, and optionally sentinel-password, cluster-secret-alternate,
# backup-s3-access-key and backup-s3-secret-key.
# Empty: the chart makes one. Set it if you deploy the output of helm template, which would make new passwords each time.
existingSecret: ""

tls:
  # none: port 6379. required: port 6380, and all traffic is encrypted. optional: both, while you change over.
  mode: none
  # A Secret with the keys tls.crt, tls.key and ca.crt.
  existingSecret: ""
  # Whether clients must show a certificate.
  clientCertificates: false

# The name that Sentinel clients ask for, on port 26379.
sentinelMasterName: mymaster

# Settings of redynamo.conf, such as {appendfsync: always}. A list repeats the setting.
# Keys, passphrases and users reach the pods through a Secret, the others as arguments.
config: {}

# Whether pods lie in different zones, and on different machines: required or preferred.
spread:
  zones: preferred
  machines: required
# As in a pod's spec. The rule of spread.machines is added to it.
affinity: {}

# How long a pod that is to stop waits until the cluster can do without it. Make it longer than a node takes to catch up.
stopWaitSeconds: 900
# It waits at least as long as your DNS may return a pod's former address.
dnsCacheSeconds: 30

# Lets kubectl drain evict only one pod at a time.
disruptionBudget: true

service:
  type: ClusterIP
  annotations: {}

# The nodes call no Kubernetes API. An account of their own lets them take a cloud role for backups.
serviceAccount:
  create: false
  # Empty: the name of the StatefulSet with create, else the namespace's default account.
  name: ""
  # Such as {eks.amazonaws.com/role-arn: "arn:aws:iam::111122223333:role/backups"}.
  annotations: {}

# Closes the peer port to all but the release's pods, and limits who reaches the other ports.
networkPolicy:
  enabled: false
  # Who else may reach the client ports, such as [{podSelector: {matchLabels: {app: web}}}]. Empty: anyone.
  clientsFrom: []
  # Likewise for the admin port, with the metrics and the console. Empty: Prometheus' pods, in any namespace.
  metricsFrom: []

# These two need the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}
prometheusRule:
  enabled: false
  labels: {}
  # Names of alerts to leave out.
  without: []
  # Where you serve the pages of docs/runbooks. Empty: each alert names the command that prints its page.
  runbookUrl: ""

clusterDomain: cluster.local

# The rest goes into the pods as it is.
podAnnotations: {}
podLabels: {}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
nodeSelector: {}
tolerations: []
priorityClassName: ""
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
