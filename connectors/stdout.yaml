# Prints each new event in public.outbox to standard output as one line of JSON. Because `slot` is not set, the relay
# uses a temporary replication slot. PostgreSQL drops that slot when the relay stops, so no WAL is retained afterwards.
#
#   pgoutbox init -c connectors/stdout.yaml     # run once: creates the publication
#   pgoutbox run  -c connectors/stdout.yaml | jq -r .payload
source:
  postgres:
    url: ${env:DATABASE_URL:-postgres://relay@localhost:5432/shop}
http: off
