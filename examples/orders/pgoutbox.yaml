name: orders
source:
  postgres:
    url: ${env:DATABASE_URL}
    slot: ${env:RELAY_SLOT:-orders}
    tables:
      - {table: public.outbox, schedule: true}
sinks:
  events:
    kafka:
      brokers: ${env:KAFKA_BROKERS}
      create_topics: {}
routes:
  - match: {aggregate_type: order}
    topic: ${env:ORDERS_TOPIC:-orders}
  - match: {aggregate_type: payment}
    topic: ${env:ORDERS_TOPIC:-orders}.payments
http:
  listen: ${env:RELAY_HTTP:-127.0.0.1:7432}
