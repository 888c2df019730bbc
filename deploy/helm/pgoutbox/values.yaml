# Relay configuration (docs/configuration.md). `slot` is required: the replicas share it.
# Text reaches the relay unchanged: use `config: |` or `--set-file config=pgoutbox.yaml`. A map also works.
# config: |
#   source:
#     postgres:
#       url: postgres://relay@db.example.com/shop?sslmode=verify-full
#       password: ${env:PGPASSWORD}
#       slot: pgoutbox
#       tables:
#         - table: public.outbox
#           # Without `retention`, the relay deletes no rows. See docs/cleaning.md.
#           #retention: {keep: 7d}
#   sinks:
#     events:
#       kafka:
#         brokers: [kafka.example.com:9092]

# Secret with credentials for `config`. Each key is available as ${env:KEY} and ${file:KEY}.
existingSecret: ""

# Secret of type kubernetes.io/tls for the HTTP endpoint. Also set `http.tls: {cert_file: tls.crt, key_file: tls.key}` in `config`.
tlsSecret: ""

image:
  repository: pgoutbox
  # Defaults to the chart's appVersion.
  tag: ""
  pullSecrets: []

# Number of shards, each with its own Deployment (docs/scaling.md). Changing it requires `pgoutbox reshard`.
shards: 1

# Per shard. One replica is active; the rest are standbys. With 1, delivery stops while a failed pod is replaced.
replicas: 2

# A relay that starts with a lost slot stays up as `halted`, so that its alerts fire and `pgoutbox recover` can run in its pod.
# With false, it exits.
stayHalted: true

# Sized for the default window. Raise the memory limit with `window.bytes`; see docs/sizing.md.
resources:
  requests: {cpu: 50m, memory: 32Mi}
  limits: {memory: 128Mi}

# Hooks that run `pgoutbox init` before each install and upgrade, `pgoutbox reshard --to SHARDS` before that on upgrades,
# and `pgoutbox drop` after uninstall. Only these hooks receive the keys of `adminSecret`, as in `args: [--url, $(ADMIN_URL)]`.
init:
  enabled: false
  args: []
reshard:
  enabled: false
  args: []
drop:
  enabled: false
  args: []
adminSecret: ""

# Prometheus Operator resources. `labels` must match your Prometheus selectors.
prometheus:
  serviceMonitor: false
  rules: false
  labels: {}
  # With `http.tls`: the ServiceMonitor's `tlsConfig`, such as {serverName: …, ca: {secret: {name: …, key: ca.crt}}}.
  tlsConfig: {}

# `from` lists the NetworkPolicy peers that may reach the HTTP endpoint. `egress` rules, if any, restrict outbound traffic.
networkPolicy:
  enabled: false
  from: []
  egress: []

# The remaining values apply to the pods of relays and hooks.

# With `create`, the chart creates NAME for the relays, and NAME-init, NAME-reshard and NAME-drop for the hooks.
# Otherwise `name` selects an existing ServiceAccount for all pods.
serviceAccount:
  create: false
  name: ""
  annotations: {}

podLabels: {}
podAnnotations: {}

# Lists in Kubernetes' format, added to the chart's own entries.
env: []
envFrom: []
extraVolumes: []
extraVolumeMounts: []

# Merged into the pod spec: nodeSelector, tolerations, securityContext and so on.
podSpec: {}
