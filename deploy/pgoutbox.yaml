# Configuration of the `pgoutbox` service. For additional relays, pgoutbox@NAME reads NAME.yaml.
#
# cd /etc/pgoutbox
# pgoutbox init --url postgres://postgres:PASSWORD@localhost/shop --create-table   # once
# pgoutbox check
# systemctl enable --now pgoutbox
#
# Reference: /usr/share/doc/pgoutbox/docs/configuration.md. Effective settings: `pgoutbox config show`.
name: pgoutbox

source:
  postgres:
    url: postgres://relay@localhost:5432/shop
    # Files in `secrets` can be readable by root only: systemd passes `postgres`, `kafka` and `rabbitmq`
    # to the service as credentials.
    #password: ${file:secrets/postgres}
    slot: pgoutbox
    tables:
      - table: public.outbox
        # Without `retention`, the relay deletes no rows.
        #retention: {keep: 7d}

sinks:
  events:
    kafka:
      brokers: [localhost:9092]
      #properties:
      #  security.protocol: sasl_ssl
      #  sasl.mechanism: SCRAM-SHA-512
      #  sasl.username: relay
      #  sasl.password: ${file:secrets/kafka}

  # RabbitMQ sink. With more than one sink, `routes` selects the sink for each event.
  #tasks:
  #  rabbitmq:
  #    url: amqp://relay@localhost:5672/%2f
  #    password: ${file:secrets/rabbitmq}

#routes:
#  - match: {aggregate_type: payment}
#    sink: tasks
#    exchange: payments
#    routing_key: ${event_type}
#  - sink: events

# Exit on errors that need an operator, such as a changed password. systemd restarts the service
# until the error is fixed.
on_halt: exit

# Serves the web UI, health probes, metrics and `pgoutbox status`.
http: {listen: '127.0.0.1:7432'}
