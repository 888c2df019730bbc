# Three shards, with every hook.
config:
  source:
    postgres:
      url: postgres://relay@db.example.com/shop?sslmode=verify-full
      password: ${env:PGPASSWORD}
      slot: shop
  sinks:
    events:
      kafka:
        brokers: [kafka.example.com:9092]
existingSecret: shop
shards: 3
init:
  enabled: true
  args: [--url, $(ADMIN_URL)]
reshard:
  enabled: true
  args: [--url, $(ADMIN_URL)]
drop:
  enabled: true
  args: [--url, $(ADMIN_URL)]
adminSecret: shop-admin
prometheus:
  serviceMonitor: true
