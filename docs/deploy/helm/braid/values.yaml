# servers: some `braid server`, which are what as many etcd members are.
# parts: placement, stores and proxies apart, as many of each as are needed.
shape: servers

image:
  # `make package` makes the image; put it into a registry that the cluster reaches.
  repository: braid
  tag: ""                    # the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: []            # names

servers:
  replicas: 3                # another number: docs/operations/helm.md#changing-the-number-of-pods
  members: 0                 # that number, once `etcdctl member add` or `remove` has been done
  disk: {size: 20Gi, class: ""}
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {memory: 2Gi}
  # Any flag of `braid server`, without its dashes.
  flags: {}
  #  auto-compaction-retention: 1h
  #  quota-backend-bytes: 16GiB

placement:
  replicas: 3                # stays as it is
  disk: {size: 5Gi, class: ""}
  resources:
    requests: {cpu: 250m, memory: 256Mi}
    limits: {memory: 512Mi}
  flags: {}

stores:
  replicas: 3                # fewer: those that go are emptied first
  disk: {size: 100Gi, class: ""}
  resources:
    requests: {cpu: "1", memory: 2Gi}
    limits: {memory: 4Gi}
  flags: {}

proxies:
  replicas: 2
  resources:
    requests: {cpu: 500m, memory: 256Mi}
    limits: {memory: 1Gi}
  flags: {}

# Whether to restart pods although others of their kind are down: only for an upgrade that is to repair those.
updateWhileDown: false

# Whether processes of one kind may share a place: `required` never, `preferred` if there is no other.
spread: {hosts: required, zones: preferred}

pods:
  annotations: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

# What clients dial: NAME:2379.
service: {type: ClusterIP, annotations: {}}

# Secrets with tls.crt, tls.key and ca.crt. Without one, whoever reaches the port can do everything.
tls:
  clients:
    secret: ""
    verify: true             # clients must show a certificate that ca.crt has signed
  peers: {secret: ""}
  # With the name of an issuer, cert-manager makes both secrets and keeps them new.
  certManager: {name: "", kind: Issuer, group: cert-manager.io}

backup:
  to: ""                     # s3://bucket/prefix, or /backup with a claim; empty: none
  claim: ""                  # a PersistentVolumeClaim, mounted at /backup
  secret: ""                 # its keys are variables: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION, BRAID_USER, BRAID_PASSWORD
  schedule: 0 * * * *
  fullSchedule: 30 3 * * 0
  nextWithin: ""             # after this time without a backup there is a warning; empty: 2h if `schedule` is hourly, else never
  keep: 30d

# For the Prometheus operator, and for Grafana's sidecar.
monitoring:
  scrape: false
  rules: false
  dashboards: false
  labels: {}                 # by which Prometheus finds what is for it
  runbooks: ""               # address of this repository's files, in front of docs/operations/alerts.md

ipv6: false                  # listen on [::]; only images up to 0.2.0 need it for IPv6
token: ""                    # --initial-cluster-token; another one after all data was lost
