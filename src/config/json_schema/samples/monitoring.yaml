# yaml-language-server: $schema=../pgoutbox.schema.json
# Monitoring, each kind of alert threshold, and the HTTP endpoint.
source:
  postgres:
    url: postgres://relay@localhost/shop
monitor: {all_slots: true, wal_volume_size: 100GiB}
alerts:
  alertmanager:
    - http://localhost:9093
    - {url: "https://localhost:9094", tls: {}}
  webhook: {url: "https://localhost:8443/alerts", tls: {}}
  labels: {team: shop}
  defaults: on
  rules:
    - slot_lag_seconds: {above: 10m, clear: 1m, severity: critical, enabled: true}
    - pgoutbox_parked_share: {above: 0.5}
    - halted: {above: 0, clear: 0, severity: warning, enabled: true}
    - slot_active: {below: 1, for: 5m}
    - slot_wal_status: {above: extended, clear: reserved, severity: critical, enabled: true}
    - slot_wal_status: {name: WalReserved, below: extended, severity: info}
http:
  listen: 127.0.0.1:7432
  show_payloads: true
  tls: {cert_file: tls.crt, key_file: tls.key, ca_file: ca.crt}
