# Publishes to RabbitMQ from a table that has no aggregate columns:
#
#   outbox_messages(id uuid, type text, payload jsonb, created_at timestamptz, processed_at timestamptz)
#
# Messages go to the topic exchange `messages`, with `type` as the routing key. The exchange and a queue bound to it
# must exist. The message ID is the row's `id`, which consumers can use to deduplicate (docs/inbox.md). The relay sets
# `processed_at` after RabbitMQ confirms the message; omit `mark` if nothing reads that column.
name: messages

source:
  postgres:
    url: ${env:DATABASE_URL:-postgres://relay@localhost:5432/shop}
    slot: messages
    tables:
      - table: public.outbox_messages
        columns: {aggregate_type: {value: message}}
        mark: processed_at
        order_by: [type]            # order is preserved within each type, but not across types
        # Without `retention`, the relay deletes no rows. See docs/cleaning.md.
        #retention: {keep: 7d}

sinks:
  tasks:
    rabbitmq:
      url: ${env:AMQP_URL:-amqp://guest:guest@localhost:5672/%2f}

routes:
  - exchange: messages
    routing_key: ${event_type}
