# Publishes payment events from public.outbox to the RabbitMQ topic exchange `payments`, with the event type as the
# routing key. The exchange and a durable queue bound to it with `#` must exist (or see `create` in docs/rabbitmq.md).
#
#   pgoutbox init  -c connectors/payments-rabbitmq.yaml    # run once: creates the publication and the slot
#   pgoutbox check -c connectors/payments-rabbitmq.yaml    # checks the bindings and the queue settings
#   pgoutbox run   -c connectors/payments-rabbitmq.yaml
name: payments

source:
  postgres:
    # To keep the password out of the URL, add `password: ${file:/run/secrets/relay}`.
    url: ${env:DATABASE_URL:-postgres://relay@localhost:5432/shop}
    slot: payments
    publication: pgoutbox
    tables:
      - table: public.outbox        # the table from migrations/, or one with the same columns
        # Without `retention`, the relay deletes no rows. See docs/cleaning.md.
        #retention: {keep: 7d}

sinks:
  tasks:
    rabbitmq:
      # `/%2f` is the virtual host `/`. For a cluster, list one URL per node; the relay tries them in turn.
      # With `amqps://`, you can also set `tls: {ca_file: …, cert_file: …, key_file: …}` and `sasl: external`.
      url: ${env:AMQP_URL:-amqp://guest:guest@localhost:5672/%2f}
      # Each event waits for the publisher confirm of the previous event with the same ordering key. A higher value
      # increases throughput when there are few keys, but can reorder events if the broker rejects or returns one.
      max_unsettled_per_key: 1
      # Only `pgoutbox check` uses the management API. The user needs the `management` tag.
      management: {url: "${env:AMQP_MANAGEMENT_URL:-http://localhost:15672}"}

routes:
  - match: {aggregate_type: payment}
    sink: tasks
    exchange: payments
    routing_key: ${event_type}
    headers:                        # `id` and `eventType` are sent by default
      aggregateId: ${aggregate_id}  # RabbitMQ messages have no equivalent of Kafka's record key

on_unmatched: drop                  # events that match no route are dropped and counted in the metrics

http: {listen: '${env:HTTP_LISTEN:-127.0.0.1:7432}'}   # /metrics, /readyz, /status
