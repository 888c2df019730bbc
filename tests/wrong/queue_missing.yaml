source:
  postgres:
    url: postgres://relay@db/shop
    slot: orders
sinks:
  tasks:
    sqs: {}
