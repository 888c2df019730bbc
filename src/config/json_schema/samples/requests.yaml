source:
  postgres: {url: "postgres://relay@db/shop", slot: orders}
sinks:
  hooks:
    http: {url: "https://example.com/hooks", headers: {x-team: shop}}
  stream:
    nats: {servers: "nats://nats:4222", tls: {handshake_first: true}, create_stream: {max_age: 7d}}
routes:
  - {match: {aggregate_type: order}, sink: hooks, path: "/${event_type}", dead_letter: {path: /dead}}
  - {sink: stream, subject: "outbox.event.${aggregate_type}", dead_letter: {subject: outbox.event.dead}}
