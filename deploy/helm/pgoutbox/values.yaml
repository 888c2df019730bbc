# Relay configuration (docs/configuration.md). `slot` is required: the replicas share it.
# Text reaches the relay unchanged: use `config: |` or `--set-file config=pgoutbox.yaml`. A map also works.
# The chart keeps it in a Secret.
# config: |
#   source:
#     postgres:
#       url: postgres://relay@db.example.com/shop?sslmode=verify-full
#       password: ${file:password}
#       slot: pgoutbox
#       tables:
#         - table: public.outbox
#           # Without `retention`, the relay deletes no rows. See docs/cleaning.md.
#           #retention: {keep: 7d}
#   sinks:
#     events:
#       kafka:
#         brokers: [kafka.example.com:9092]

# Many relays in the same pods, instead of `config` (docs/many-relays.md). Each entry is a configuration,
# as text or a map, and its key is the relay's name. Adding or changing one restarts no pod.
# relays:
#   acme: {source: {postgres: {url: "postgres://relay@db.example.com/acme", slot: acme}}}
#   globex: {source: {postgres: {url: "postgres://relay@db.example.com/globex", slot: globex}}}
# What those relays share. Each of them extends it.
# base:
#   source: {postgres: {password: "${file:password}"}}
#   sinks: {events: {kafka: {brokers: [kafka.example.com:9092]}}}
# Their `http` section, and the `alerts` that report a relay which is refused, restarting or removed.
# fleet:
#   http: {token: "${file:token}"}
# Names in `relays` that no longer run. Their files remain, for `pgoutbox drop`. See README.md.
# retired: [globex]

# Secret with credentials and certificates for `config`. Each key is a file in /etc/pgoutbox, and is
# available as ${file:KEY}.
filesSecret: ""

# Secret whose keys are variables as well as files, such as PGPASSWORD or AWS_ACCESS_KEY_ID. A key
# that is binary or larger than 128 KiB keeps the pods from starting, so put those in `filesSecret`.
existingSecret: ""

# Secret of type kubernetes.io/tls for the HTTP endpoint. Also set `http.tls: {cert_file: tls.crt, key_file: tls.key}` in `config`.
tlsSecret: ""

image:
  repository: pgoutbox
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: ""
  pullSecrets: []

# Number of shards, each with its own Deployment (docs/scaling.md). Changing it requires `pgoutbox reshard`.
shards: 1

# Per shard. One replica is active; the rest are standbys. With 1, delivery stops while a failed pod is replaced.
replicas: 2

# A relay that starts with a lost slot stays up as `halted`, so that its alerts fire and `pgoutbox recover` can run in its pod.
# With false, it exits.
stayHalted: true

# The memory limit covers the default `window.bytes` and `max_event_size`; see docs/sizing.md.
# The hooks get the same.
resources:
  requests: {cpu: 50m, memory: 32Mi}
  limits: {memory: 512Mi}

# Runs `pgoutbox init` before each install and upgrade. If a table that is new to the relay has rows,
# `args` needs `--existing` with `send` or `skip`. `backoffLimit` is the number of retries.
init:
  enabled: false
  # For example: [--create-table, --existing, send, --url, $(ADMIN_URL)]
  args: []
  backoffLimit: 1
  # These replace the hook's annotations of the same name. If a Secret or the database belongs to this
  # release, use {helm.sh/hook: ""}, or {argocd.argoproj.io/hook: Sync} with Argo CD. See README.md.
  annotations: {}
# Runs `pgoutbox reshard --to SHARDS` before each upgrade, ahead of `init`.
reshard:
  enabled: false
  args: []
  backoffLimit: 1
  annotations: {}
# With `relays`, runs `pgoutbox config validate` before each upgrade, ahead of `init`.
validate:
  enabled: true
  annotations: {}
# Secret whose keys are variables only in the hooks and in the administrator's Job, as in
# `args: [--url, $(ADMIN_URL)]`.
adminSecret: ""

# For the hooks and the administrator's Job.
jobs:
  # A Job fails after this many seconds, even if its pod has never started. 0 means no deadline.
  activeDeadlineSeconds: 0
  # These take precedence over `podLabels` and `podAnnotations`, for example to leave out a sidecar.
  podLabels: {}
  podAnnotations: {}

# The Service NAME-console, for the web UI.
service:
  enabled: true
  annotations: {}

# Prometheus Operator resources. `labels` must match your Prometheus selectors.
prometheus:
  serviceMonitor: false
  # The alert rules cover every relay that Prometheus scrapes, so install them only once.
  rules: false
  # Installs those rules and no relay, for a release that serves all the others.
  rulesOnly: false
  labels: {}
  # With `http.tls`: the ServiceMonitor's `tlsConfig`, such as {serverName: …, ca: {secret: {name: …, key: ca.crt}}}.
  tlsConfig: {}

# `from` lists the NetworkPolicy peers that may reach the HTTP endpoint. `egress` rules, if any, restrict outbound traffic.
networkPolicy:
  enabled: false
  from: []
  egress: []

# The name of every object begins with NAME, which is RELEASE-pgoutbox. This value makes it
# RELEASE-VALUE-pgoutbox, and changes the selectors too. Several relays in one release need it.
nameOverride: ""
# Replaces all of NAME, but does not change the selectors.
fullnameOverride: ""

# Labels for all of the chart's own objects and pods. They never enter a selector.
commonLabels: {}
deploymentAnnotations: {}
# Further objects, such as an ExternalSecret. They are installed as written, without templating.
extraObjects: []

# The remaining values apply to the pods of relays and hooks.

# With `create`, the chart creates NAME for the relays, and NAME-init and NAME-reshard for the hooks.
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
