# An outbox without a table: the application writes each event to the WAL as a logical decoding message.
#
#   SELECT pg_logical_emit_message(true, 'outbox', json_build_object(
#       'aggregate_type', 'order', 'aggregate_id', 'ord-17', 'event_type', 'OrderPaid',
#       'payload', json_build_object('cents', 4200))::text);
#
# Equivalent Debezium connector: debezium/logical-messages.json.
name: orders

source:
  postgres:
    url: ${env:DATABASE_URL:-postgres://relay@localhost:5432/shop}
    slot: orders
    tables: []
    messages:
      - prefix: outbox

sinks:
  events:
    kafka:
      brokers: ${env:KAFKA_BROKERS:-localhost:9092}
