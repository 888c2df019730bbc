# The chart must not copy this password into the pods' annotations.
config: |
  source:
    postgres:
      url: postgres://relay:example@db.example.com/shop?sslmode=verify-full
      slot: pgoutbox
  sinks: {kafka: {kafka: {brokers: "kafka.example.com:9092"}}}
