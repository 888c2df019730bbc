extends: [_brokers.yaml, _alerts.yaml]
source:
  postgres:
    url: postgres://relay@db/shop
