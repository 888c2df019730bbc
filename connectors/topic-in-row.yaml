# Reads a table in which each row specifies its Kafka topic, key and headers:
#
#   kafka_outbox(id bigserial, event_id uuid, topic, key, payload jsonb, headers jsonb, created_at)
#
# Each field of the JSON object in `headers` becomes a Kafka header. The Debezium connector in
# debezium/topic-in-row.json is equivalent, except that it cannot expand that column into headers.
name: outbox

source:
  postgres:
    url: ${env:DATABASE_URL:-postgres://relay@localhost:5432/shop}
    slot: outbox
    tables:
      - table: public.kafka_outbox
        columns: {id: event_id, aggregate_type: topic, aggregate_id: key}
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
