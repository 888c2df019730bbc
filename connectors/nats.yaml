# Publishes each event of public.outbox to NATS JetStream, and creates the stream if it is missing. See docs/nats.md.
#
#   pgoutbox init -c connectors/nats.yaml
#   pgoutbox run  -c connectors/nats.yaml
name: nats

source:
  postgres:
    url: ${env:DATABASE_URL:-postgres://relay@localhost:5432/shop}
    slot: nats
    tables:
      - table: public.outbox
        # Without `retention`, the relay deletes no rows. See docs/cleaning.md.
        #retention: {keep: 7d}

sinks:
  stream:
    nats:
      servers: ${env:NATS_URL:-nats://localhost:4222}
      create_stream: {name: OUTBOX, subjects: outbox.event.>, max_age: 7d}   # 3 replicas in a cluster

routes:
  - subject: outbox.event.${aggregate_type}.${event_type}
    headers:
      aggregateId: ${aggregate_id}
