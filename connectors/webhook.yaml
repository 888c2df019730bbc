# Posts each event of public.outbox to a webhook, such as /hooks/order?type=OrderPaid. See docs/http.md.
#
#   pgoutbox init -c connectors/webhook.yaml
#   pgoutbox run  -c connectors/webhook.yaml
name: webhook

source:
  postgres:
    url: ${env:DATABASE_URL:-postgres://relay@localhost:5432/shop}
    slot: webhook
    tables:
      - table: public.outbox
        # Without `retention`, the relay deletes no rows. See docs/cleaning.md.
        #retention: {keep: 7d}

sinks:
  hooks:
    http:
      url: ${env:WEBHOOK_URL:-http://localhost:8080/hooks}
      # signing_secrets: ${file:/run/secrets/webhook}

routes:
  - path: /${aggregate_type}?type=${event_type}
