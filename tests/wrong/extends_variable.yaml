extends: ${env:STAGE}.yaml
source:
  postgres:
    url: postgres://relay@db/shop
