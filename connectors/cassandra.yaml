# An outbox table in Cassandra, to Kafka. See docs/cassandra.md.
#
#   pgoutbox init -c connectors/cassandra.yaml --create-table
#   pgoutbox run -c connectors/cassandra.yaml

name: orders

source:
  cassandra:
    contact_points: ["${env:CASSANDRA_NODES:-localhost:9042}"]
    keyspace: shop
    group: kafka-relay
    topics: [orders]
    # The writers' settings.
    partitions: 4
    buckets: {minutes: "%Y-%m-%dT%H:%M", time_zone: UTC}
    # A row that is inserted within this time of its offset keeps its order. Sweeps deliver later rows.
    delay: 2s
    retention: {keep: 3d}

sinks:
  events:
    kafka:
      brokers: ["${env:KAFKA_BROKERS:-localhost:9092}"]

routes:
  - sink: events
    topic: outbox.event.${topic}

http:
  listen: '${env:HTTP_LISTEN:-127.0.0.1:7432}'
