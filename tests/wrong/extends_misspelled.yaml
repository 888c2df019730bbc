extend: _base.yaml
source:
  postgres:
    url: postgres://relay@db/shop
