# yaml-language-server: $schema=../pgoutbox.schema.json
# Logical replication to Kafka, with every message format.
source:
  postgres:
    url: postgres://relay@localhost/shop
    mode: wal
    slot: shop
    origin: none
    large_transactions: stream
    wal_budget: 2GiB
    on_slot_lost: halt
    receipts: on
    window: {bytes: 32MiB, events: "20000"}
    tables:
      - public.outbox
      - table: public.order_events
        columns: &constants
          aggregate_type: {value: order}
          aggregate_id: {value: 1}
          event_type: {value: changed}
        former_columns: {job_id: order_id, tenant: null}
        retention: {keep: 3d, column: written_at}
        schedule: {table: scheduled_a, allow_published: true}
        on_update: warn
        on_delete: ignore
        on_truncate: halt
    messages:
      - {prefix: audit, content: payload, columns: *constants}
sinks:
  events:
    kafka:
      brokers: localhost:9092
      properties: {linger.ms: 5}
      min_producers: 2
      max_producers: 4
      merge_requests: false
      producer_expiry: 1d
      create_topics: {partitions: 6, config: {retention.ms: 86400000}}
  console:
    stdout:
  discard:
    "null": {}
routes:
  - match: {event_type: [ping, pong]}
    drop: yes
  - match: {aggregate_type: {regex: "order.*"}}
    sink: events
    topic: {regex: "(.*)", replace: "shop.$1"}
    headers: {eventType: null, origin: shop}
    timestamp: {column: written_at, unit: ms}
    empty_payload: tombstone
    refused: dead_letter
    dead_letter:
      topic: {regex: "(.*)", replace: "dead.$1"}
    schema:
      registry: {url: "https://localhost:8081", tls: {}}
      subject: orders-value
      message_index: [2, 0]
      ignore_encryption_rules: true
  - match: {aggregate_type: invoice}
    sink: events
    avro: {registry: "http://localhost/apis/registry/v2", framing: apicurio, id_type: content, ignore_encryption_rules: true, key: {version: 1}, value: {}}
    json_schema: {registry: "http://localhost", subject: invoice}
    trace_context: {column: trace, optional: true}
    converters: {raw_bytes: [key]}
  - match: {aggregate_type: payment}
    sink: events
    value: {payload: "${payload}", meta: {id: "${id}"}}
    converters:
      key: string
      value: json_with_schema
      headers: simple
      expand_payload: true
      keep_nulls: true
      keep_empty_arrays: false
      time_precision: connect
      decimals: double
  - sink: console
    key: null
    timestamp: broker
    cloudevents: {mode: structured, source: /shop, extensions: {tenant: main}}
on_unmatched: halt
on_halt: exit
parking: {max_attempts: 10}
http: off
