# Everything that can be asked for; the rules of Prometheus are left out, since they have tests of their own.
config:
  name: shop
  source:
    postgres:
      url: postgres://relay@db.example.com/shop?sslmode=verify-full&sslrootcert=/etc/pgoutbox/ca.crt
      password: ${file:password}
      slot: shop
      wal_sender_timeout: 10s
  sinks:
    events:
      kafka:
        brokers: [kafka.example.com:9092]
        properties:
          linger.ms: 0
    tasks:
      rabbitmq:
        url: amqps://relay@rabbitmq.example.com/%2f
        password: ${env:AMQP_PASSWORD}
  routes:
    - match: {aggregate_type: payment}
      sink: tasks
      exchange: payments
      routing_key: ${event_type}
    - sink: events
  # Helm reads numbers as floating-point ones.
  parking:
    max_events: 1000000
  grace_period: 1m
  # Helm reads this as `false`.
  alerts: {defaults: off}
  http:
    token: ${env:HTTP_TOKEN}
stayHalted: false
filesSecret: shop-files
existingSecret: shop
image:
  repository: registry.example.com/pgoutbox
  tag: a9d4912
  pullPolicy: Always
  pullSecrets: [{name: registry}]
replicas: 3
init:
  enabled: true
  args: [--create-table, --existing, send, --url, $(ADMIN_URL)]
  backoffLimit: 0
adminSecret: shop-admin
service:
  annotations: {example.com/owner: shop}
prometheus:
  serviceMonitor: true
  labels: {release: kube-prometheus-stack}
networkPolicy:
  enabled: true
  from:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: monitoring}
  egress:
    - to: [{ipBlock: {cidr: 10.0.0.0/8}}]
serviceAccount:
  create: true
  annotations: {eks.amazonaws.com/role-arn: "arn:aws:iam::123456789012:role/shop"}
podLabels: {azure.workload.identity/use: "true", app.kubernetes.io/name: other}
podAnnotations: {example.com/owner: shop}
env:
  - {name: PGOUTBOX_LOG, value: debug}
envFrom:
  - configMapRef: {name: proxy}
extraVolumes:
  - {name: ca, configMap: {name: ca}}
extraVolumeMounts:
  - {name: ca, mountPath: /etc/ca, readOnly: true}
podSpec:
  automountServiceAccountToken: true
  securityContext: {fsGroup: 10001, runAsNonRoot: false}
  imagePullSecrets: [{name: mirror}]
  volumes:
    - {name: scratch, emptyDir: {}}
  priorityClassName: important
  tolerations:
    - {key: dedicated, operator: Equal, value: messaging, effect: NoSchedule}
