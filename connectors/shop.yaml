# Publishes from one outbox table to two brokers: payment events to RabbitMQ, and all other events to Kafka. The relay
# confirms a transaction to PostgreSQL once each of its events has been acknowledged by its broker or parked.
# `make demo` uses this file.
#
#   pgoutbox init -c connectors/shop.yaml     # run once: creates the publication and the slot
#   pgoutbox run  -c connectors/shop.yaml
name: shop

source:
  postgres:
    url: ${env:DATABASE_URL:-postgres://relay@localhost:5432/shop}
    slot: shop
    publication: pgoutbox
    tables:
      - table: public.outbox
        # Without `retention`, the relay deletes no rows. See docs/cleaning.md.
        #retention: {keep: 7d}
    # Shared by both sinks. An unreachable broker's events are parked once the window is half full, so delivery to the
    # other continues until the parking limit is reached and the window fills.
    window: {bytes: 16MiB}

sinks:
  events:
    kafka:
      brokers: ${env:KAFKA_BROKERS:-localhost:9092}
      properties: {compression.type: zstd, linger.ms: 5}
  tasks:
    rabbitmq:
      url: ${env:AMQP_URL:-amqp://guest:guest@localhost:5672/%2f}
      management: {url: "${env:AMQP_MANAGEMENT_URL:-http://localhost:15672}"}

routes:                             # the first match wins
  - match: {aggregate_type: payment}
    sink: tasks
    exchange: payments              # an existing topic exchange with a durable queue bound to it
    routing_key: ${event_type}
    headers: {aggregateId: "${aggregate_id}"}
  - sink: events
    topic: outbox.event.${aggregate_type}
    key: ${aggregate_id}

http: {listen: '${env:HTTP_LISTEN:-127.0.0.1:7432}'}   # /metrics, /readyz, /status
