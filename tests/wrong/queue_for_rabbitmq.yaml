source:
  postgres:
    url: postgres://relay@db/shop
    slot: orders
sinks:
  tasks:
    rabbitmq: {url: amqp://rabbitmq}
routes:
  - queue: tasks
