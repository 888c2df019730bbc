# Reads a table in which each row has a Kafka topic and a delivery status:
#
#   kafka_outbox(id bigserial, event_id uuid, topic, key, payload jsonb, headers jsonb, created_at, status, updated_at)
#
# The relay reads the WAL and updates `status` after delivery, for reports and alerts that use the column. This costs
# one extra write per row. Without `mark`, the relay leaves the column unchanged and needs no UPDATE privilege on it.
name: outbox

source:
  postgres:
    url: ${env:DATABASE_URL:-postgres://relay@localhost:5432/shop}
    slot: outbox
    tables:
      - table: public.kafka_outbox
        columns: {id: event_id, aggregate_type: topic, aggregate_id: key}
        mark: {column: status, unsent: new, sent: sent}
        # Without `retention`, the relay deletes no rows. See docs/cleaning.md.
        #retention: {keep: 7d}

sinks:
  events:
    kafka:
      brokers: ${env:KAFKA_BROKERS:-localhost:9092}

routes:
  - topic: ${topic}
    headers: {eventType: null}
    headers_from: headers
