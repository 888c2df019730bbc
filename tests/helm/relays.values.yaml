# A directory of relays, with an entry as a map, one as text and one that is retired.
base:
  source: {postgres: {password: "${file:password}"}}
  sinks: {events: {kafka: {brokers: [kafka.example.com:9092]}}}
  grace_period: 10s
relays:
  acme: {source: {postgres: {url: "postgres://relay@db.example.com/acme", slot: acme}}}
  globex: |
    # Text reaches the relay unchanged.
    source: {postgres: {url: "postgres://relay@db.example.com/globex", slot: globex}}
    grace_period: 40s
  initech: {source: {postgres: {url: "postgres://relay@db.example.com/initech", slot: initech}}}
retired: [initech]
fleet:
  http: {token: "${file:token}"}
filesSecret: pgoutbox
adminSecret: pgoutbox-admin
init: {enabled: true, args: [--existing, send, --url, $(ADMIN_URL)]}
