extends: extends_itself.yaml
source:
  postgres:
    url: postgres://relay@db/shop
