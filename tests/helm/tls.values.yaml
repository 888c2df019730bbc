# TLS for the HTTP endpoint.
config: |
  source: {postgres: {url: postgres://relay@db.example.com/shop, slot: shop}}
  sinks: {kafka: {kafka: {brokers: "kafka.example.com:9092"}}}
  http:
    tls: {cert_file: tls.crt, key_file: tls.key}
tlsSecret: shop-tls
prometheus:
  serviceMonitor: true
  tlsConfig:
    serverName: shop.example.com
    ca: {secret: {name: shop-tls, key: ca.crt}}
