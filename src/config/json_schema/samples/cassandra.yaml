# yaml-language-server: $schema=../pgoutbox.schema.json
# Needs the Cargo feature `cassandra`.
source:
  cassandra:
    contact_points: localhost
    tls: {}
    verify_address: no
    keyspace: shop
    columns: {value: body, payload_version: null}
    lock_columns: {locked_till: expires_at}
    group: relay
    topics: [orders, payments]
    partitions: 8
    shard: {index: 1, of: 2}
    buckets: {minutes: "%Y%m%d%H%M", time_zone: "+03:00"}
    sweeps: 5m
    consistency: local_quorum
    retention: {keep: 7d}
    window: {events: 5000}
routes:
  - headers_from: null
