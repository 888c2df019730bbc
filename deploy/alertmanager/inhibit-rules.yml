# Optional: append to alertmanager.yml, or merge with its `inhibit_rules` (docs/alerts.md).
# Only critical alerts inhibit. Nothing inhibits disk or slot exhaustion, WAL status, full parking, gaps or unaccounted rows.
inhibit_rules:
  # The rules that compare `instance` leave out `namespace`, because the built-in alerts lack that label.

  # The consequences of an unreachable broker or a halt.
  - source_matchers:
      - alertname =~ "Pgoutbox(BrokerUnreachable|Halted|SynchronousWalsender)"
      - severity = "critical"
    target_matchers:
      - alertname =~ "Pgoutbox(NothingDelivered|NoRelayActive|WindowFull|SlotInactive)"
    equal: [relay, shard, instance]
  # A relay that starts without its only broker does not open its slot.
  - source_matchers:
      - alertname = "PgoutboxBrokerUnreachable"
      - severity = "critical"
    target_matchers:
      - alertname = "PgoutboxShardInactive"
    equal: [relay, shard, instance]
  # A reachable broker that accepts nothing.
  - source_matchers:
      - alertname = "PgoutboxNothingDelivered"
      - severity = "critical"
    target_matchers:
      - alertname =~ "Pgoutbox(WindowFull|BrokerBlocked)"
    equal: [relay, shard, instance]
  # Every measure of the same delay.
  - source_matchers:
      - alertname =~ "Pgoutbox(BrokerUnreachable|Halted|PublicationGap|SynchronousWalsender|NothingDelivered|NoRelayActive|WindowFull)"
      - severity = "critical"
    target_matchers:
      - alertname =~ "Pgoutbox(Backlog|Lag|SlotLagBytes|SlotLagSeconds|PositionStuck|PublishErrors|Parked|ScheduleOverdue)"
    equal: [relay, shard, instance]

  # The Prometheus rules raise PgoutboxNoRelayActive and PgoutboxShardInactive once for a whole relay, without `shard` and
  # `instance`. The following rules repeat those above for that case. `instance = ""` excludes the built-in alerts.
  - source_matchers:
      - alertname =~ "Pgoutbox(BrokerUnreachable|Halted|SynchronousWalsender)"
      - severity = "critical"
    target_matchers:
      - alertname = "PgoutboxNoRelayActive"
      - instance = ""
    equal: [namespace, job, relay]
  - source_matchers:
      - alertname = "PgoutboxBrokerUnreachable"
      - severity = "critical"
    target_matchers:
      - alertname = "PgoutboxShardInactive"
      - instance = ""
    equal: [namespace, job, relay]
  - source_matchers:
      - alertname = "PgoutboxNoRelayActive"
      - severity = "critical"
      - instance = ""
    target_matchers:
      - alertname =~ "Pgoutbox(Backlog|Lag|SlotLagBytes|SlotLagSeconds|PositionStuck|PublishErrors|Parked|ScheduleOverdue)"
    equal: [namespace, job, relay]

  # A built-in alert can get a `job` from `alerts.labels` and still have no `namespace`. The following rules repeat the last three
  # for such an alert, which matches its relay in any namespace.
  - source_matchers:
      - alertname =~ "Pgoutbox(BrokerUnreachable|Halted|SynchronousWalsender)"
      - severity = "critical"
      - namespace = ""
    target_matchers:
      - alertname = "PgoutboxNoRelayActive"
      - instance = ""
    equal: [job, relay]
  - source_matchers:
      - alertname = "PgoutboxBrokerUnreachable"
      - severity = "critical"
      - namespace = ""
    target_matchers:
      - alertname = "PgoutboxShardInactive"
      - instance = ""
    equal: [job, relay]
  - source_matchers:
      - alertname = "PgoutboxNoRelayActive"
      - severity = "critical"
      - instance = ""
    target_matchers:
      - alertname =~ "Pgoutbox(Backlog|Lag|SlotLagBytes|SlotLagSeconds|PositionStuck|PublishErrors|Parked|ScheduleOverdue)"
      - namespace = ""
    equal: [job, relay]
