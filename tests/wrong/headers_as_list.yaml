source:
  postgres:
    url: postgres://relay@db/shop
headers: [tenant=acme]
