# Polls an append-only outbox table that is partitioned by day, for servers without logical replication:
#
#   kafka_outbox(event_id uuid, topic, key, payload jsonb, headers jsonb, created_at, "offset" bigserial,
#                transaction_id xid8 DEFAULT pg_current_xact_id()) PARTITION BY RANGE (created_at)
#
# The relay detects the serial column and the transaction ID column from their defaults, so they need no configuration.
# No `offsets` table is required, and a long-running transaction does not delay events from other transactions.
name: outbox

source:
  postgres:
    url: ${env:DATABASE_URL:-postgres://relay@localhost:5432/shop}
    slot: outbox                    # polling creates no slot; this identifies the relay in `pgoutbox.relay`
    mode: table                     # change to `wal` to use logical replication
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
