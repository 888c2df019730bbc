# Three shards, with every hook, and text that Helm would change if it were a map.
config: |
  # "Quotes", \backslashes, {{ braces }} and ümlauts stay.
  source:
    postgres:
      url: postgres://relay@db.example.com/shop?sslmode=verify-full
      password: ${env:PGPASSWORD}
      slot: shop
  sinks:
    events:
      kafka:
        brokers: [kafka.example.com:9092]
  routes:
    - match: {aggregate_type: [NO, 0123, 1.10]}
  grace_period: 5s
existingSecret: shop
serviceAccount: {name: existing}
shards: 3
init:
  enabled: true
  args: [--existing, skip, --url, $(ADMIN_URL)]
reshard:
  enabled: true
  args: [--url, $(ADMIN_URL)]
# These are the defaults of the chart 0.9.0, which `helm upgrade --reuse-values` passes on.
drop: {enabled: false, args: [], backoffLimit: 3, annotations: {}, idle: 10s}
adminSecret: shop-admin
prometheus:
  serviceMonitor: true
