# Publishes each event to Kafka as a CloudEvent 1.0 in binary mode: the attributes are headers (`ce_id`, `ce_type`,
# `ce_subject` and so on), and the payload is the record value. With `mode: structured`, the value is one JSON object
# that contains both.
name: orders

source:
  postgres:
    url: ${env:DATABASE_URL:-postgres://relay@localhost:5432/shop}
    slot: orders
    tables:
      - table: public.outbox
        # Without `retention`, the relay deletes no rows. See docs/cleaning.md.
        #retention: {keep: 7d}

sinks:
  events:
    kafka:
      brokers: ${env:KAFKA_BROKERS:-localhost:9092}

routes:
  - cloudevents:
      source: /shop/orders
