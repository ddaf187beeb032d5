# For the `condition` of a chart that depends on this one. This chart ignores it.
# enabled: true

# servers: `braid server` pods, each equivalent to an etcd member.
# parts: separate pods for placement, stores and proxies, sized independently.
shape: servers

image:
  # `make package` builds the image; push it to a registry that the cluster can reach.
  repository: braid
  tag: ""                    # defaults to the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: []            # secret names

servers:
  replicas: 3                # to scale, see docs/operations/helm.md#changing-the-number-of-pods
  members: 0                 # set to the new count after `etcdctl member add` or `remove`
  disk: {size: 20Gi, class: ""}
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {memory: 2Gi}
  # Any flag of `braid server`, without its dashes.
  flags: {}
  #  auto-compaction-retention: 1h
  #  quota-backend-bytes: 16GiB
  sidecars: []               # containers, as in a pod; they may mount `data` and pods.volumes

placement:
  replicas: 3                # cannot be changed after installation
  disk: {size: 5Gi, class: ""}
  resources:
    requests: {cpu: 250m, memory: 256Mi}
    limits: {memory: 512Mi}
  flags: {}
  sidecars: []

stores:
  replicas: 3                # scaling down drains the removed stores first
  disk: {size: 100Gi, class: ""}
  resources:
    requests: {cpu: "1", memory: 2Gi}
    limits: {memory: 4Gi}
  flags: {}
  sidecars: []

proxies:
  replicas: 2
  resources:
    requests: {cpu: 500m, memory: 256Mi}
    limits: {memory: 1Gi}
  flags: {}
  sidecars: []

# The pods of backups, a standby, its promotion, and Helm's hooks.
jobs:
  resources:
    requests: {cpu: 250m, memory: 256Mi}
    limits: {memory: 2Gi}
  sidecars: []

# Allow restarts while other pods of the same role are down. Use only for an upgrade that repairs them.
updateWhileDown: false

# A one-off pod, only for `helm template`; see docs/operations/helm.md#recovery.
recovery:
  pod: ""                    # the pod that it replaces
  forceNewCluster: false     # run braid with --force-new-cluster
  shellImage: ""             # or run this image, to edit the data directory

# Spreading of pods with the same role: `required` is a hard constraint, `preferred` is best effort.
spread: {hosts: required, zones: preferred}

# For all objects of the release, except pods and their disks.
labels: {}

# For all pods of the release, including those of `jobs`.
pods:
  labels: {}
  annotations: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  serviceAccountName: ""     # an existing account, for example one whose role may access the bucket
  platformAssignsUser: false # true on OpenShift; otherwise user, group and fsGroup are 2379
  securityContext: {}        # fields that replace or add to the chart's
  volumes: []                # for sidecars

# The client service: NAME:2379.
service: {type: ClusterIP, annotations: {}}

# Secrets with tls.crt, tls.key and ca.crt.
tls:
  clients:
    secret: ""               # without one, and without users, anyone who can reach port 2379 has full access
    verify: true             # clients must present a certificate signed by ca.crt
  peers:
    secret: ""
    generate: true           # without a secret or an issuer, the chart creates one; false: no TLS between pods
  # If an issuer is named, cert-manager creates and renews both secrets.
  certManager: {name: "", kind: Issuer, group: cert-manager.io}

# A secret whose key `credential` has the output of `braid admin credential`. Only for shape=parts with users, and without peer TLS.
peerCredentialSecret: ""

# Opens port 2380 only to the pods of this release.
networkPolicy:
  enabled: null              # true or false; null: on if `from` or `ports` is set, and otherwise an upgrade leaves the policy as it is
  from: []                   # who may reach the client and metrics ports, as in a NetworkPolicy; empty: everyone
  ports: []                  # further TCP ports for those and the pods, such as a sidecar's, or 15008 for Istio's ambient mode

backup:
  to: ""                     # s3://bucket/prefix, or /backup with a claim; empty disables backups
  claim: ""                  # a PersistentVolumeClaim, mounted at /backup
  secret: ""                 # environment variables: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION, BRAID_USER, BRAID_PASSWORD
  schedule: 0 * * * *
  fullSchedule: 30 3 * * 0
  nextWithin: ""             # hold history this long for the next backup, then warn; empty: 2h if `schedule` is hourly, else neither
  keep: 30d
  follow: false              # also back up every five seconds

# Makes this release a standby of another cluster, with backup.secret and backup.claim; see docs/operations/standby.md.
standby:
  from: ""                   # the other cluster's backup.to
  cluster: ""                # its id, if there are backups of several clusters

# For the Prometheus operator, and for Grafana's sidecar.
monitoring:
  scrape: false
  rules: false
  dashboards: false
  labels: {}                 # labels that your Prometheus selects
  runbooks: ""               # base URL of this repository's files, prepended to docs/operations/alerts.md

token: ""                    # --initial-cluster-token; change it after total data loss
