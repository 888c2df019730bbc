# Delivers events later, such as payment timeouts (docs/scheduling.md). `pgoutbox init` creates the schedule table:
#
#   INSERT INTO pgoutbox.scheduled_outbox (aggregate_type, aggregate_id, event_type, deliver_at)
#   VALUES ('order', '17', 'PaymentTimedOut', now() + interval '30 minutes');
name: orders

source:
  postgres:
    url: ${env:DATABASE_URL:-postgres://relay@localhost:5432/shop}
    slot: orders
    tables:
      - table: public.outbox
        schedule: true
        # Without `retention`, the relay deletes no rows. See docs/cleaning.md.
        #retention: {keep: 7d}

sinks:
  events:
    kafka:
      brokers: ${env:KAFKA_BROKERS:-localhost:9092}
