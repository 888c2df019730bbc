# Configurations that together use every key in yaml.txt. They are parsed, never run. `example` stands for a name that the user chooses.
name: example
source:
  postgres:
    url: postgres://relay@127.0.0.1/example
    password: secret
    mode: wal
    slot: example
    publication: example
    previous_slot: {name: debezium, backlog: copy}
    origin: none
    large_transactions: stream
    wal_budget: 2GiB
    on_slot_lost: halt
    window: {bytes: 16MiB, events: 1000}
    max_event_size: 1MiB
    gather: 5ms
    wal_sender_timeout: 30s
    receipts: auto
    receipt_retention: 1d
    audit_budget: 12GiB
    tables:
      - table: public.outbox
        columns: &columns {id: a, aggregate_type: {value: b}, aggregate_id: {value: c}, event_type: {value: d}, payload: e}
        former_columns: {example: f}
        data_columns: [available_at]
        order_by: [a]
        allow_approximate_order: true
        retention: {keep: 3d, column: created_at}
        schedule: {table: scheduled_a, allow_published: true}
        on_update: warn
        on_delete: ignore
        on_truncate: ignore
    messages:
      - {prefix: example, content: columns, columns: *columns, order_by: [a]}
sinks:
  example:
    kafka:
      brokers: ["127.0.0.1:9092"]
      properties: {security.protocol: sasl_ssl, sasl.mechanism: OAUTHBEARER}
      token_command: echo token
      min_producers: 2
      max_producers: 4
      merge_requests: false
      prevent_duplicates: false
      producer_expiry: 1d
      create_topics: {partitions: 1, replication_factor: 1, config: {}}
routes:
  - {match: {example: {regex: "a.*"}}, drop: true}
  - match: {example: b}
    sink: example
    topic: {from: "${aggregate_type}", regex: "(.*)", replace: "$1"}
    key: "${id}"
    headers: {example: a}
    headers_from: a
    value: {example: "${payload}"}
    omit: [payload.a]
    empty_payload: tombstone
    timestamp: {column: a, unit: ms}
    partition: a
    refused: dead_letter
    dead_letter: {topic: dead}
  - match: {example: converted}
    key: null
    payload: ${payload.a}
    converters:
      {key: json, value: json_with_schema, headers: simple, expand_payload: true, keep_nulls: true, keep_empty_arrays: true,
       time_precision: connect, decimals: string, schema_name: a}
  - match: {example: c}
    cloudevents: {mode: binary, source: a, type: b, subject: c, datacontenttype: text/plain, dataschema: d, extensions: {example: e}}
  - match: {example: d}
    schema:
      registry: &basic
        url: https://127.0.0.1
        username: relay
        password: secret
        tls: {ca_file: ca.pem, cert_file: cert.pem, key_file: key.pem}
      subject: a
      version: 1
      message_index: [0]
      ignore_encryption_rules: true
  - match: {example: e}
    avro:
      {registry: "http://127.0.0.1/apis/registry/v2", group: a, framing: apicurio, id_type: content, ignore_encryption_rules: true, key: &subject {shared: true, subject: a, version: 1}, value: *subject}
    json_schema: {registry: "http://127.0.0.1/apis/registry/v2", group: a, subject: a, version: 1}
    trace_context: {column: a, optional: true}
    converters: {raw_bytes: [key]}
  - match: {example: f}
    avro: {key: &local {file: &string "${env:CARGO_MANIFEST_DIR}/tests/schemas/string.json", references: [], id: 1}, value: *local}
    json_schema: {file: *string, references: [], check_formats: false}
  - schema: {registry: &bearer {url: "https://127.0.0.1:2", bearer_token: secret}, subject: a}
on_unmatched: halt
parking: {max_events: 1000, max_bytes: 1GiB}
on_halt: exit
grace_period: 25s
max_rate: 1000
http: {listen: "127.0.0.1:7432", token: secret, show_payloads: true}
monitor: {interval: 5s, all_slots: true, wal_volume_size: 10GiB}
alerts: {alertmanager: [*basic, *bearer], webhook: *basic}
---
source:
  postgres:
    url: postgres://relay@127.0.0.1/example
    password_command: echo secret
    mode: table
    poll_interval: 1s
    slot: example
    tables:
      - {table: public.outbox, mark: {column: status, unsent: new, sent: done}}
sinks:
  example:
    rabbitmq:
      url: amqps://127.0.0.1
      username: relay
      password: secret
      tls: {ca_file: ca.pem, cert_file: cert.pem, key_file: key.pem}
      sasl: plain
      heartbeat: 10s
      confirm_timeout: 30s
      max_unsettled_per_key: 1
      max_message_size: 16MiB
      management: {url: "https://127.0.0.1", username: relay, password: secret}
      create: {exchange_type: topic, queue_type: quorum, queues: {example: "#"}}
routes:
  - exchange: &rewrite {from: "${aggregate_type}", regex: "(.*)", replace: "$1"}
    routing_key: *rewrite
    refused: dead_letter
    dead_letter: {exchange: dead, routing_key: dead}
    unroutable: drop
monitor: {wal_volume_path: /}
alerts: {alertmanager: "https://127.0.0.1", webhook: {url: "https://127.0.0.1", bearer_token: secret}}
---
source: {postgres: {url: "postgres://relay@127.0.0.1/example", slot: example}}
sinks:
  example:
    rabbitmq:
      url: amqp://relay@127.0.0.1
      password_command: echo secret
      management: {url: "http://127.0.0.1", username: relay, password_command: echo secret}
---
source: {postgres: {url: "postgres://relay@127.0.0.1/example"}}
sinks: {example: {stdout: {}}}
alerts:
  repeat: 1m
  labels: {example: a}
  runbooks: docs/runbooks
  defaults: "off"
  rules:
    - window_events:
        {name: Example, below: 1, clear: 2, for: 1m, clear_after: 1m, severity: info, labels: {example: a}, runbook_url: a, enabled: true}
    - window_events: {above: 1}
    - window_bytes: {above: 1MiB}
    - window_full: {above: 0}
    - parked_events: {above: 1}
    - parked_bytes: {above: 1MiB}
    - parked_keys: {above: 1}
    - parked_share: {above: 0.5}
    - dead_events: {above: 0}
    - waiting_events: {above: 1}
    - oldest_unacknowledged_seconds: {above: 1m}
    - slot_confirmed_lag_bytes: {above: 1MiB}
    - slot_retained_wal_bytes: {above: 1MiB}
    - slot_unlimited_wal_bytes: {above: 1MiB}
    - slot_unread_wal_bytes: {above: 1MiB}
    - slot_lag_seconds: {above: 1m}
    - unsent_events: {above: 1}
    - slot_safe_wal_bytes: {above: 1MiB}
    - slot_seconds_to_exhaustion: {above: 1m}
    - slot_seconds_to_full_disk: {above: 1m}
    - slot_catalog_xmin_age: {above: 1}
    - slot_wal_status: {above: reserved}
    - slot_active: {above: 0}
    - relay_active: {above: 0}
    - seconds_since_delivery: {above: 1m}
    - seconds_since_confirm: {above: 1m}
    - sinks_disconnected: {above: 1}
    - sinks_blocked: {above: 1}
    - failures_per_minute: {above: 1}
    - partitions_changed: {above: 1}
    - topics_recreated: {above: 1}
    - missing_partitions: {above: 1}
    - halted: {above: 0}
    - walsender_synchronous: {above: 0}
    - publication_gap: {above: 0}
    - table_gaps: {above: 0}
    - manual_table_gaps: {above: 0}
    - unaccounted_rows: {above: 0}
    - incomplete_keys: {above: 0}
    - audit_lag_seconds: {above: 1d}
    - schedule_errors: {above: 0}
    - indefinite_pause_seconds: {above: 1h}
    - reload_refused: {above: 0}
    - schedule_overdue_seconds: {above: 5m}
    - holding_transaction_seconds: {above: 1m}
    - monitor_up: {above: 0}
---
source:
  cassandra:
    contact_points: ["a:9042"]
    datacenter: dc1
    user: relay
    password: secret
    tls: {}
    verify_address: false
    keyspace: shop
    table: outbox_events
    columns: {topic: topic, partition_id: partition_id, bucket: bucket, offset: offset, key: key, value: value, payload_version: payload_version, headers: headers}
    lock_table: consumer_lock
    lock_columns: {group_id: group_id, topic: topic, partition_id: partition_id, offset: offset, locked_till: locked_till}
    group: billing
    topics: [orders]
    partitions: 4
    shard: {index: 0, of: 2}
    buckets: {minutes: "%Y%m%d%H%M", time_zone: "+03:00"}
    delay: 10s
    sweeps: [1m]
    consistency: quorum
    page_size: 100
    poll_interval: 1s
    lease: 15s
    retention: {keep: 3d}
    window: {bytes: 16MiB, events: 100}
    max_event_size: 1MiB
parking: {max_attempts: 5}
alerts: {rules: [{lag_seconds: {above: 1m}}]}
sinks: {example: {stdout: {}}}
---
source:
  cassandra:
    contact_points: a
    user: relay
    password_command: "cat password"
    keyspace: shop
    group: billing
    topics: orders
    partitions: 1
    buckets: {pool: [a, b]}
sinks: {example: {stdout: {}}}
---
source: {postgres: {url: "postgres://relay@127.0.0.1/example", slot: example, shard: {index: 0, of: 2, column: aggregate_id}}}
sinks: {example: {stdout: {}}}
---
source:
  postgres:
    url: postgres://relay@127.0.0.1/example
    slot: example
    aws_iam: {region: eu-west-1, role_arn: "arn:aws:iam::1:role/a", external_id: secret, session_name: relay}
sinks:
  example:
    kafka:
      brokers: ["127.0.0.1:9092"]
      properties: {security.protocol: sasl_ssl, sasl.mechanism: AWS_MSK_IAM}
      aws_iam: {region: eu-west-1, role_arn: "arn:aws:iam::1:role/a", external_id: secret, session_name: relay}
---
source: {postgres: {url: postgres://relay@db/shop}}
http: {tls: {cert_file: tls.crt, key_file: tls.key, ca_file: ca.crt}}
max_delay: 20ms
extends: /dev/null
headers: {example: a}
---
source: {postgres: {url: postgres://relay@db/shop, slot: example}}
sinks:
  example:
    http:
      url: https://127.0.0.1
      username: relay
      password: secret
      tls: {ca_file: ca.pem, cert_file: cert.pem, key_file: key.pem}
      headers: {example: a}
      signing_secrets: whsec_AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA
      timeout: 1s
      concurrency: 1
routes: [{path: /a, dead_letter: {path: /dead}}]
---
source: {postgres: {url: postgres://relay@db/shop, slot: example}}
sinks: {example: {http: {url: "http://127.0.0.1", bearer_token: secret}}}
---
source: {postgres: {url: postgres://relay@db/shop, slot: example}}
sinks:
  example:
    nats:
      servers: 127.0.0.1
      username: relay
      password: secret
      tls: {ca_file: ca.pem, cert_file: cert.pem, key_file: key.pem}
      timeout: 1s
      concurrency: 1
      create_stream: {name: A, subjects: a.>, replicas: 1, max_age: 1d}
routes: [{subject: {from: "${aggregate_type}", regex: "(.*)", replace: "$1"}, dead_letter: {subject: dead}}]
---
source: {postgres: {url: postgres://relay@db/shop, slot: example}}
sinks: {example: {nats: {servers: 127.0.0.1, username: relay, password_command: echo secret}}}
---
source: {postgres: {url: postgres://relay@db/shop, slot: example}}
sinks: {example: {nats: {servers: 127.0.0.1, token: secret}}}
---
source: {postgres: {url: postgres://relay@db/shop, slot: example}}
sinks: {example: {nats: {servers: 127.0.0.1, nkey: secret}}}
---
source: {postgres: {url: postgres://relay@db/shop, slot: example}}
sinks: {example: {nats: {servers: 127.0.0.1, credentials_file: relay.creds}}}
---
source: {postgres: {url: postgres://relay@db/shop, slot: example}}
sinks:
  example:
    nats: {servers: "nats:4222", inbox_prefix: _relay, tls: {handshake_first: true}, create_stream: {max_bytes: 1GiB}}
---
source: {postgres: {url: postgres://relay@db/shop, slot: example}}
sinks:
  example:
    sqs:
      aws_iam: {region: eu-west-1, role_arn: "arn:aws:iam::1:role/a", external_id: secret, session_name: relay}
      account: "123456789012"
      endpoint: http://127.0.0.1:2
      timeout: 5s
      concurrency: 10
      body: base64
routes: [{queue: {from: "${aggregate_type}", regex: "(.*)", replace: "$1"}, dead_letter: {queue: dead}}]
---
source: {postgres: {url: postgres://relay@db/shop, slot: example}}
sinks:
  example:
    sns:
      aws_iam: {region: eu-west-1, role_arn: "arn:aws:iam::1:role/a", external_id: secret, session_name: relay}
      account: "123456789012"
      endpoint: http://127.0.0.1:2
      timeout: 5s
      concurrency: 10
      body: base64
routes: [{topic: events.fifo}]
---
# The remaining configurations have the other forms that a value can take, so that the JSON Schema must accept those too.
source:
  postgres:
    url: postgres://relay@db/shop
    slot: example
    window: {events: "20000"}
    tables:
      - public.outbox
      - {table: public.other, columns: {aggregate_id: {value: 1}}, former_columns: {example: null}}
sinks:
  example:
    kafka: {brokers: "127.0.0.1:9092", properties: {linger.ms: 5}, create_topics: {config: {retention.ms: 86400000}}}
routes:
  - {match: {example: [a, b]}, drop: yes}
  - headers: {eventType: null}
    value: {example: {example: "${id}"}}
    timestamp: broker
    dead_letter: {topic: {regex: "(.*)", replace: "dead.$1"}}
http: "off"
alerts:
  alertmanager: ["http://127.0.0.1:9093"]
  rules:
    - pgoutbox_slot_lag_seconds: {above: 10m, clear: 1m}
    - slot_active: {below: 1, clear: 1, for: 5m, severity: warning, enabled: true}
    - slot_wal_status: {name: Example, below: extended, clear: extended, severity: info, enabled: true}
---
source:
  postgres:
    url: postgres://relay@db/shop
    mode: table
    slot: example
    tables: [{table: public.outbox, mark: {column: is_sent, unsent: false, sent: true}}]
sinks: {example: {rabbitmq: {url: "amqp://127.0.0.1"}}}
routes: [{dead_letter: {exchange: &rewrite {regex: "(.*)", replace: "dead.$1"}, routing_key: *rewrite}}]
http: 127.0.0.1:9100
---
source:
  cassandra: {contact_points: a, keyspace: shop, group: billing, topics: orders, partitions: 1, buckets: {pool: [a]}, columns: {payload_version: null}, sweeps: 5m}
sinks: {example: {stdout: null}}
routes: [{headers_from: null}]
