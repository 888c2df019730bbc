# Publishes events from public.outbox to Kafka, with one topic per aggregate type
# (outbox.event.order, outbox.event.payment), keyed by aggregate ID.
#
#   pgoutbox init -c connectors/orders-kafka.yaml     # run once: creates the publication and the slot
#   pgoutbox run  -c connectors/orders-kafka.yaml
#
# Equivalent Debezium connector: debezium/orders-kafka.json.
name: orders

source:
  postgres:
    # To keep the password out of the URL, add `password: ${file:/run/secrets/relay}`.
    url: ${env:DATABASE_URL:-postgres://relay@localhost:5432/shop}
    slot: orders
    publication: pgoutbox
    tables:
      - table: public.outbox        # the table from migrations/, or one with the same columns
        # Without `retention`, the relay deletes no rows. See docs/cleaning.md.
        #retention: {keep: 7d}
    window: {bytes: 16MiB}          # limit on data read but not yet acknowledged by Kafka

sinks:
  events:
    kafka:
      brokers: ${env:KAFKA_BROKERS:-localhost:9092}
      # librdkafka properties. Those that the ordering and delivery guarantees depend on cannot be changed.
      properties:
        compression.type: zstd
        linger.ms: 5

# This route shows the defaults; omitting `routes` has the same effect.
routes:
  - sink: events
    topic: outbox.event.${aggregate_type}
    key: ${aggregate_id}
    headers:                        # `id` and `eventType` are sent by default
      id: ${id}
      eventType: ${event_type}
    refused: park                   # store a rejected event in a table, with later events of its ordering key

http: {listen: '${env:HTTP_LISTEN:-127.0.0.1:7432}'}   # /metrics, /readyz, /status
