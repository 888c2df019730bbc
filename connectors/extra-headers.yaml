# Sends the `created_at` column as an extra Kafka header, so that consumers know when each event was written.
#
# Equivalent Debezium connector: debezium/extra-headers.json, which `pgoutbox import debezium` converts to this
# configuration. `eventType: null` removes that header, because EventRouter does not send it by default.
name: orders

source:
  postgres:
    url: ${env:DATABASE_URL:-postgres://relay@localhost:5432/shop}
    slot: outbox_slot               # Debezium's slot; the relay resumes from its last confirmed position
    publication: dbz_publication
    tables:
      - table: public.outbox
        # Without `retention`, the relay deletes no rows. See docs/cleaning.md.
        #retention: {keep: 7d}

sinks:
  events:
    kafka:
      brokers: ${env:KAFKA_BROKERS:-localhost:9092}

routes:
  - headers:
      eventType: null
      eventTimestamp: ${created_at}
