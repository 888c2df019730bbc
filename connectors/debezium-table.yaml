# Reads the outbox table from the Debezium documentation (id, aggregatetype, aggregateid, type, payload) and uses
# EventRouter's default routing. No column mapping is needed: pgoutbox recognizes Debezium's column names.
#
# Equivalent Debezium connector: debezium/debezium-table.json. pgoutbox sends the event type in the `eventType` header
# by default; EventRouter must be configured to send it.
name: shop

source:
  postgres:
    url: ${env:DATABASE_URL:-postgres://relay@localhost:5432/shop}
    slot: ${env:SLOT:-debezium}     # an existing slot resumes from its last confirmed position
    publication: ${env:PUBLICATION:-dbz_publication}
    tables:
      - table: public.outboxevent
        # Without `retention`, the relay deletes no rows. See docs/cleaning.md.
        #retention: {keep: 7d}

sinks:
  events:
    kafka:
      brokers: ${env:KAFKA_BROKERS:-localhost:9092}
