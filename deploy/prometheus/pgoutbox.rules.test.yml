# promtool test rules pgoutbox.rules.test.yml
#
# Each rule is tested pending, firing and resolved for relay `orders`. Relay `payments` stays just within the threshold.
# Only the cases about pauses have the pause gauges, so the others show that the rules work without them.
rule_files: [pgoutbox.rules.yml]
evaluation_interval: 15s
tests:
  - name: PgoutboxBacklog
    interval: 15s
    input_series:
      - series: 'pgoutbox_window_events{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "10 12000x40 10x20"
      - series: 'pgoutbox_window_events{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "9999x60"
    alert_rule_test:
      - eval_time: 4m
        alertname: PgoutboxBacklog
        exp_alerts: []
      - eval_time: 6m
        alertname: PgoutboxBacklog
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders holds 12000 unsettled events"
              description: "Events are written faster than the brokers acknowledge them. Check broker health and throughput."
              runbook_url: docs/runbooks/backlog.md
      - eval_time: 12m
        alertname: PgoutboxBacklog
        exp_alerts: []
  - name: PgoutboxNothingDelivered
    interval: 15s
    input_series:
      - series: 'pgoutbox_window_events{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "5x60"
      - series: 'pgoutbox_window_events{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "0x60"
      - series: 'pgoutbox_events_delivered_total{job="pgoutbox", instance="a:7432", relay="orders", sink="events"}'
        values: "0+1x12 12x28 13+1x20"
      - series: 'pgoutbox_events_delivered_total{job="pgoutbox", instance="b:7432", relay="payments", sink="events"}'
        values: "100x60"
    alert_rule_test:
      - eval_time: 7m
        alertname: PgoutboxNothingDelivered
        exp_alerts: []
      - eval_time: 9m
        alertname: PgoutboxNothingDelivered
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders has delivered nothing for five minutes, and 5 events are waiting"
              description: "Events were read, but no broker has acknowledged any. Run pgoutbox status to find the cause."
              runbook_url: docs/runbooks/nothing-delivered.md
      - eval_time: 14m
        alertname: PgoutboxNothingDelivered
        exp_alerts: []
  - name: PgoutboxNothingDelivered with parked events
    interval: 15s
    input_series:
      - series: 'pgoutbox_window_events{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "5x4 0x56"
      - series: 'pgoutbox_parked_events{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0x4 5x56"
      - series: 'pgoutbox_events_delivered_total{job="pgoutbox", instance="a:7432", relay="orders", sink="events"}'
        values: "12x60"
    alert_rule_test:
      - eval_time: 6m
        alertname: PgoutboxNothingDelivered
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders has delivered nothing for five minutes, and 5 events are waiting"
              description: "Events were read, but no broker has acknowledged any. Run pgoutbox status to find the cause."
              runbook_url: docs/runbooks/nothing-delivered.md
  - name: PgoutboxBrokerUnreachable
    interval: 15s
    input_series:
      - series: 'pgoutbox_sink_connected{job="pgoutbox", instance="a:7432", relay="orders", sink="events"}'
        values: "1 0x40 1x20"
      - series: 'pgoutbox_sink_connected{job="pgoutbox", instance="b:7432", relay="payments", sink="events"}'
        values: "1x60"
    alert_rule_test:
      - eval_time: 30s
        alertname: PgoutboxBrokerUnreachable
        exp_alerts: []
      - eval_time: 1m
        alertname: PgoutboxBrokerUnreachable
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              instance: a:7432
              relay: orders
              sink: events
            exp_annotations:
              summary: "orders cannot reach the broker of sink events"
              description: "Delivery to this sink has stopped. Its events are parked if another sink is connected; otherwise they wait and WAL accumulates."
              runbook_url: docs/runbooks/broker-unreachable.md
      - eval_time: 12m
        alertname: PgoutboxBrokerUnreachable
        exp_alerts: []
  - name: PgoutboxBrokerBlocked
    interval: 15s
    input_series:
      - series: 'pgoutbox_sink_blocked{job="pgoutbox", instance="a:7432", relay="orders", sink="events"}'
        values: "0 1x40 0x20"
      - series: 'pgoutbox_sink_blocked{job="pgoutbox", instance="b:7432", relay="payments", sink="events"}'
        values: "1x60"
      - series: 'pgoutbox_sink_connected{job="pgoutbox", instance="a:7432", relay="orders", sink="events"}'
        values: "1x60"
      - series: 'pgoutbox_sink_connected{job="pgoutbox", instance="b:7432", relay="payments", sink="events"}'
        values: "0x60"
    alert_rule_test:
      - eval_time: 15s
        alertname: PgoutboxBrokerBlocked
        exp_alerts: []
      - eval_time: 1m
        alertname: PgoutboxBrokerBlocked
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
              sink: events
            exp_annotations:
              summary: "orders: sink events or one of its destinations is blocked"
              description: "The broker is connected but is not accepting events. Check for a full queue, too few replicas, a resource alarm or a missing topic."
              runbook_url: docs/runbooks/broker-blocked.md
      - eval_time: 12m
        alertname: PgoutboxBrokerBlocked
        exp_alerts: []
  - name: PgoutboxPublishErrors
    interval: 15s
    input_series:
      - series: 'pgoutbox_events_failed_total{job="pgoutbox", instance="a:7432", relay="orders", sink="events", reason="312"}'
        values: "0+5x40 205x20"
      - series: 'pgoutbox_events_failed_total{job="pgoutbox", instance="b:7432", relay="payments", sink="events", reason="312"}'
        values: "0+2x60"
      - series: 'pgoutbox_events_failed_total{job="pgoutbox", instance="a:7432", relay="orders", sink="tasks", reason="404"}'
        values: "0x60"
      - series: 'pgoutbox_events_failed_total{job="pgoutbox", instance="b:7432", relay="payments", sink="tasks", reason="404"}'
        values: "0x60"
    alert_rule_test:
      - eval_time: 45s
        alertname: PgoutboxPublishErrors
        exp_alerts: []
      - eval_time: 6m
        alertname: PgoutboxPublishErrors
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: 20 failed deliveries per minute"
              description: "Failed deliveries are retried in order. See pgoutbox_events_failed_total for the sink and error code."
              runbook_url: docs/runbooks/publish-errors.md
      - eval_time: 14m
        alertname: PgoutboxPublishErrors
        exp_alerts: []
  - name: PgoutboxLag
    interval: 15s
    input_series:
      - series: 'pgoutbox_lag_seconds{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1 600x20 1x20"
    alert_rule_test:
      - eval_time: 2m
        alertname: PgoutboxLag
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: the Cassandra group is 10m 0s behind"
              description: "The lag excludes the configured delay. Run pgoutbox status to see the cause."
              runbook_url: docs/runbooks/lag.md
      - eval_time: 7m
        alertname: PgoutboxLag
        exp_alerts: []
  - name: PgoutboxParked
    interval: 15s
    input_series:
      - series: 'pgoutbox_parked_events{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0 43x40 0x20"
      - series: 'pgoutbox_parked_events{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "0x60"
    alert_rule_test:
      - eval_time: 0s
        alertname: PgoutboxParked
        exp_alerts: []
      - eval_time: 1m
        alertname: PgoutboxParked
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: 43 events are parked"
              description: "Undeliverable events are blocking their ordering keys; other keys continue. Run pgoutbox parked list to see the causes."
              runbook_url: docs/runbooks/parked.md
      - eval_time: 12m
        alertname: PgoutboxParked
        exp_alerts: []
  - name: PgoutboxParkingFull
    interval: 15s
    input_series:
      - series: 'pgoutbox_parked_share{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0.5 0.85x40 0.5x20"
      - series: 'pgoutbox_parked_share{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "0.8x60"
    alert_rule_test:
      - eval_time: 0s
        alertname: PgoutboxParkingFull
        exp_alerts: []
      - eval_time: 1m
        alertname: PgoutboxParkingFull
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: the parked events table is 85% full"
              description: "At the limit, undeliverable events wait in memory and WAL accumulates."
              runbook_url: docs/runbooks/parking-full.md
      - eval_time: 12m
        alertname: PgoutboxParkingFull
        exp_alerts: []
  - name: PgoutboxDeadEvents
    interval: 15s
    input_series:
      - series: 'pgoutbox_dead_events{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0 2x40 0x20"
      - series: 'pgoutbox_dead_events{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "0x60"
    alert_rule_test:
      - eval_time: 0s
        alertname: PgoutboxDeadEvents
        exp_alerts: []
      - eval_time: 2m
        alertname: PgoutboxDeadEvents
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: 2 rejected events are dead in the table"
              description: "Consumers do not get these events, and later events of their keys pass them."
              runbook_url: docs/runbooks/dead-events.md
      - eval_time: 12m
        alertname: PgoutboxDeadEvents
        exp_alerts: []
  - name: PgoutboxWindowFull
    interval: 15s
    input_series:
      - series: 'pgoutbox_window_full{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0 1x40 0x20"
      - series: 'pgoutbox_window_full{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "0x60"
    alert_rule_test:
      - eval_time: 0s
        alertname: PgoutboxWindowFull
        exp_alerts: []
      - eval_time: 1m
        alertname: PgoutboxWindowFull
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: the window is full of undeliverable events"
              description: "Reading has stopped until the oldest event is settled or parked. Run pgoutbox status to identify it."
              runbook_url: docs/runbooks/window-full.md
      - eval_time: 12m
        alertname: PgoutboxWindowFull
        exp_alerts: []
  - name: PgoutboxPartitionsChanged
    interval: 15s
    input_series:
      - series: 'pgoutbox_partitions_changed{job="pgoutbox", instance="a:7432", relay="orders", sink="events"}'
        values: "0 1x40 0x20"
      - series: 'pgoutbox_partitions_changed{job="pgoutbox", instance="b:7432", relay="payments", sink="events"}'
        values: "0x60"
    alert_rule_test:
      - eval_time: 0m
        alertname: PgoutboxPartitionsChanged
        exp_alerts: []
      - eval_time: 15s
        alertname: PgoutboxPartitionsChanged
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
              sink: events
            exp_annotations:
              summary: "orders: a topic of sink events changed its partition count"
              description: "Keys now map to different partitions, and Kafka does not order records across partitions."
              runbook_url: docs/runbooks/partitions-changed.md
      - eval_time: 12m
        alertname: PgoutboxPartitionsChanged
        exp_alerts: []
  - name: PgoutboxTopicRecreated
    interval: 15s
    input_series:
      - series: 'pgoutbox_topics_recreated{job="pgoutbox", instance="a:7432", relay="orders", sink="events"}'
        values: "0 1x40 0x20"
      - series: 'pgoutbox_topics_recreated{job="pgoutbox", instance="b:7432", relay="payments", sink="events"}'
        values: "0x60"
    alert_rule_test:
      - eval_time: 0m
        alertname: PgoutboxTopicRecreated
        exp_alerts: []
      - eval_time: 15s
        alertname: PgoutboxTopicRecreated
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
              sink: events
            exp_annotations:
              summary: "orders: a topic or exchange of sink events was recreated or truncated"
              description: "Consumers may miss delivered events. Run pgoutbox status for the name and the resend command."
              runbook_url: docs/runbooks/topic-recreated.md
      - eval_time: 12m
        alertname: PgoutboxTopicRecreated
        exp_alerts: []
  - name: PgoutboxPartitionMissing
    interval: 15s
    input_series:
      - series: 'pgoutbox_missing_partitions{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0 1x40 0x20"
      - series: 'pgoutbox_missing_partitions{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "0x60"
    alert_rule_test:
      - eval_time: 0m
        alertname: PgoutboxPartitionMissing
        exp_alerts: []
      - eval_time: 15s
        alertname: PgoutboxPartitionMissing
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: 1 outbox tables have no partition for tomorrow"
              description: "The relay failed to create partitions in advance. Tomorrow's rows will go to the default partition."
              runbook_url: docs/runbooks/partition-missing.md
      - eval_time: 12m
        alertname: PgoutboxPartitionMissing
        exp_alerts: []
  - name: PgoutboxHalted
    interval: 15s
    input_series:
      - series: 'pgoutbox_state{job="pgoutbox", instance="a:7432", relay="orders", state="halted"}'
        values: "0 1x40 0x20"
      - series: 'pgoutbox_state{job="pgoutbox", instance="b:7432", relay="payments", state="halted"}'
        values: "0x60"
      - series: 'pgoutbox_state{job="pgoutbox", instance="a:7432", relay="orders", state="streaming"}'
        values: "1 0x40 1x20"
      - series: 'pgoutbox_state{job="pgoutbox", instance="b:7432", relay="payments", state="streaming"}'
        values: "1x60"
    alert_rule_test:
      - eval_time: 0m
        alertname: PgoutboxHalted
        exp_alerts: []
      - eval_time: 15s
        alertname: PgoutboxHalted
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              instance: a:7432
              relay: orders
              state: halted
            exp_annotations:
              summary: "orders is halted"
              description: "Operator action is required, and `pgoutbox status` shows the cause and the fix. Nothing past the error is confirmed."
              runbook_url: docs/runbooks/halted.md
      - eval_time: 12m
        alertname: PgoutboxHalted
        exp_alerts: []
  - name: PgoutboxPublicationGap
    interval: 15s
    input_series:
      - series: 'pgoutbox_publication_gap{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0 1x40 0x20"
      - series: 'pgoutbox_publication_gap{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "0x60"
    alert_rule_test:
      - eval_time: 0m
        alertname: PgoutboxPublicationGap
        exp_alerts: []
      - eval_time: 15s
        alertname: PgoutboxPublicationGap
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: the publication is incomplete"
              description: "Events written now may never be readable from the WAL. Nothing is confirmed until the publication is repaired."
              runbook_url: docs/runbooks/publication-gap.md
      - eval_time: 12m
        alertname: PgoutboxPublicationGap
        exp_alerts: []
  - name: PgoutboxTableGap
    interval: 15s
    input_series:
      - series: 'pgoutbox_manual_table_gaps{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0 2x40 0x20"
      - series: 'pgoutbox_manual_table_gaps{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "0x60"
    alert_rule_test:
      - eval_time: 15s
        alertname: PgoutboxTableGap
        exp_alerts: []
      - eval_time: 30s
        alertname: PgoutboxTableGap
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: table gaps that need an operator: 2"
              description: "Rows of these tables wait for an operator, or may have been missed. `pgoutbox status` names the tables, the row counts and the commands to run."
              runbook_url: docs/runbooks/table-gap.md
      - eval_time: 12m
        alertname: PgoutboxTableGap
        exp_alerts: []
  - name: PgoutboxUnaccountedRows
    interval: 15s
    input_series:
      - series: 'pgoutbox_unaccounted_rows{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0 2x4 0x4"
    alert_rule_test:
      - eval_time: 15s
        alertname: PgoutboxUnaccountedRows
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: processed rows without a receipt: 2"
              description: "These rows count as processed but may never have been sent. `pgoutbox audit` lists them, and resends or accepts them."
              runbook_url: docs/runbooks/unaccounted-rows.md
      - eval_time: 2m
        alertname: PgoutboxUnaccountedRows
        exp_alerts: []
  - name: PgoutboxIncompleteKeys
    interval: 15s
    input_series:
      - series: 'pgoutbox_incomplete_keys{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0 2x4 0x4"
    alert_rule_test:
      - eval_time: 15s
        alertname: PgoutboxIncompleteKeys
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: keys that may end on an old event: 2"
              description: "`pgoutbox status` names the keys and the cause, and `pgoutbox resend --incomplete` repairs them."
              runbook_url: docs/runbooks/incomplete-keys.md
      - eval_time: 2m
        alertname: PgoutboxIncompleteKeys
        exp_alerts: []
  - name: PgoutboxAuditOverdue
    interval: 1m
    input_series:
      - series: 'pgoutbox_audit_lag_seconds{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "90000x70"
    alert_rule_test:
      - eval_time: 65m
        alertname: PgoutboxAuditOverdue
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: the audit is more than a day behind"
              description: "Receipts do not expire until their rows are audited. `pgoutbox audit` names a table that cannot be read."
              runbook_url: docs/runbooks/audit-overdue.md
      - eval_time: 30m
        alertname: PgoutboxAuditOverdue
        exp_alerts: []
  - name: PgoutboxScheduleOverdue
    interval: 1m
    input_series:
      - series: 'pgoutbox_schedule_overdue_seconds{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "400x5"
    alert_rule_test:
      - eval_time: 3m
        alertname: PgoutboxScheduleOverdue
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: scheduled events are overdue"
              description: "The events wait in their schedule table. `pgoutbox status` names the table and the cause."
              runbook_url: docs/runbooks/schedule.md
      - eval_time: 1m
        alertname: PgoutboxScheduleOverdue
        exp_alerts: []
  - name: PgoutboxScheduleFailed
    interval: 1m
    input_series:
      - series: 'pgoutbox_schedule_errors{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1x5"
    alert_rule_test:
      - eval_time: 3m
        alertname: PgoutboxScheduleFailed
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: scheduled events cannot enter the outbox"
              description: "The events wait in their schedule table. `pgoutbox status` names the table and the cause."
              runbook_url: docs/runbooks/schedule.md
      - eval_time: 1m
        alertname: PgoutboxScheduleFailed
        exp_alerts: []
  - name: PgoutboxUnreadBuckets
    interval: 15s
    input_series:
      - series: 'pgoutbox_unread_buckets{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0 2x4 0x4"
    alert_rule_test:
      - eval_time: 15s
        alertname: PgoutboxUnreadBuckets
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: Cassandra buckets with unread rows: 2"
              description: "The partition or bucket of these rows does not follow the configuration. `pgoutbox audit` lists them, and resends or accepts them."
              runbook_url: docs/runbooks/unread-buckets.md
      - eval_time: 2m
        alertname: PgoutboxUnreadBuckets
        exp_alerts: []
  - name: PgoutboxSlotLagBytes
    interval: 15s
    input_series:
      - series: 'pgoutbox_slot_confirmed_lag_bytes{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0 1610612736x40 0x20"
      - series: 'pgoutbox_slot_confirmed_lag_bytes{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "1073741824x60"
    alert_rule_test:
      - eval_time: 5m
        alertname: PgoutboxSlotLagBytes
        exp_alerts: []
      - eval_time: 6m
        alertname: PgoutboxSlotLagBytes
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders is 1.5GiB of WAL behind"
              description: "The confirmed position is lagging behind the end of the WAL."
              runbook_url: docs/runbooks/slot-lag-bytes.md
      - eval_time: 12m
        alertname: PgoutboxSlotLagBytes
        exp_alerts: []
  - name: PgoutboxSlotLagSeconds
    interval: 15s
    input_series:
      - series: 'pgoutbox_slot_lag_seconds{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0 360x40 0x20"
      - series: 'pgoutbox_slot_lag_seconds{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "300x60"
    alert_rule_test:
      - eval_time: 30s
        alertname: PgoutboxSlotLagSeconds
        exp_alerts: []
      - eval_time: 1m
        alertname: PgoutboxSlotLagSeconds
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders is 6m 0s behind"
              description: "Lag is the age of the oldest unconfirmed commit, including commits that the relay has not read."
              runbook_url: docs/runbooks/slot-lag-seconds.md
      - eval_time: 12m
        alertname: PgoutboxSlotLagSeconds
        exp_alerts: []
  - name: PgoutboxSlotExhaustion
    interval: 15s
    input_series:
      - series: 'pgoutbox_slot_seconds_to_exhaustion{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "30000 18000x40 30000x20"
      - series: 'pgoutbox_slot_seconds_to_exhaustion{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "21600x60"
    alert_rule_test:
      - eval_time: 2m
        alertname: PgoutboxSlotExhaustion
        exp_alerts: []
      - eval_time: 3m
        alertname: PgoutboxSlotExhaustion
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: the slot may be lost in 5h 0m 0s"
              description: "At the current WAL growth rate, the slot will exceed max_slot_wal_keep_size and be invalidated."
              runbook_url: docs/runbooks/slot-exhaustion.md
      - eval_time: 12m
        alertname: PgoutboxSlotExhaustion
        exp_alerts: []
  - name: PgoutboxSlotExhaustionImminent
    interval: 15s
    input_series:
      - series: 'pgoutbox_slot_seconds_to_exhaustion{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "30000 1800x40 30000x20"
      - series: 'pgoutbox_slot_seconds_to_exhaustion{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "3600x60"
    alert_rule_test:
      - eval_time: 30s
        alertname: PgoutboxSlotExhaustionImminent
        exp_alerts: []
      - eval_time: 1m
        alertname: PgoutboxSlotExhaustionImminent
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: the slot may be lost in 30m 0s"
              description: "At the current WAL growth rate, the slot will exceed max_slot_wal_keep_size. Raise the limit now, then find the cause."
              runbook_url: docs/runbooks/slot-exhaustion.md
      - eval_time: 12m
        alertname: PgoutboxSlotExhaustionImminent
        exp_alerts: []
  - name: PgoutboxDiskExhaustion
    interval: 15s
    input_series:
      - series: 'pgoutbox_slot_seconds_to_full_disk{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "30000 18000x40 30000x20"
      - series: 'pgoutbox_slot_seconds_to_full_disk{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "21600x60"
    alert_rule_test:
      - eval_time: 2m
        alertname: PgoutboxDiskExhaustion
        exp_alerts: []
      - eval_time: 3m
        alertname: PgoutboxDiskExhaustion
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: the WAL will fill its volume in 5h 0m 0s"
              description: "PostgreSQL shuts down when it cannot write WAL."
              runbook_url: docs/runbooks/disk-exhaustion.md
      - eval_time: 12m
        alertname: PgoutboxDiskExhaustion
        exp_alerts: []
  - name: PgoutboxDiskExhaustionImminent
    interval: 15s
    input_series:
      - series: 'pgoutbox_slot_seconds_to_full_disk{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "30000 1800x40 30000x20"
      - series: 'pgoutbox_slot_seconds_to_full_disk{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "3600x60"
    alert_rule_test:
      - eval_time: 30s
        alertname: PgoutboxDiskExhaustionImminent
        exp_alerts: []
      - eval_time: 1m
        alertname: PgoutboxDiskExhaustionImminent
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: the WAL will fill its volume in 30m 0s"
              description: "PostgreSQL shuts down when it cannot write WAL. Add disk space now, then find the cause."
              runbook_url: docs/runbooks/disk-exhaustion.md
      - eval_time: 12m
        alertname: PgoutboxDiskExhaustionImminent
        exp_alerts: []
  - name: PgoutboxWalStatusExtended
    interval: 15s
    input_series:
      - series: 'pgoutbox_slot_wal_status{job="pgoutbox", instance="a:7432", relay="orders", status="extended"}'
        values: "0 1x40 0x20"
      - series: 'pgoutbox_slot_wal_status{job="pgoutbox", instance="b:7432", relay="payments", status="extended"}'
        values: "0x60"
      - series: 'pgoutbox_slot_wal_status{job="pgoutbox", instance="a:7432", relay="orders", status="reserved"}'
        values: "1 0x40 1x20"
      - series: 'pgoutbox_slot_wal_status{job="pgoutbox", instance="b:7432", relay="payments", status="reserved"}'
        values: "1x60"
    alert_rule_test:
      - eval_time: 0m
        alertname: PgoutboxWalStatusExtended
        exp_alerts: []
      - eval_time: 15s
        alertname: PgoutboxWalStatusExtended
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
              status: extended
            exp_annotations:
              summary: "orders: the slot's wal_status is extended"
              description: "The slot needs more WAL than max_wal_size. PostgreSQL retains it up to max_slot_wal_keep_size."
              runbook_url: docs/runbooks/wal-status.md
      - eval_time: 12m
        alertname: PgoutboxWalStatusExtended
        exp_alerts: []
  - name: PgoutboxWalStatusUnreserved
    interval: 15s
    input_series:
      - series: 'pgoutbox_slot_wal_status{job="pgoutbox", instance="a:7432", relay="orders", status="unreserved"}'
        values: "0 1x40 0x20"
      - series: 'pgoutbox_slot_wal_status{job="pgoutbox", instance="b:7432", relay="payments", status="unreserved"}'
        values: "0x60"
      - series: 'pgoutbox_slot_wal_status{job="pgoutbox", instance="a:7432", relay="orders", status="extended"}'
        values: "1 0x40 1x20"
      - series: 'pgoutbox_slot_wal_status{job="pgoutbox", instance="b:7432", relay="payments", status="extended"}'
        values: "1x60"
    alert_rule_test:
      - eval_time: 0m
        alertname: PgoutboxWalStatusUnreserved
        exp_alerts: []
      - eval_time: 15s
        alertname: PgoutboxWalStatusUnreserved
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              instance: a:7432
              relay: orders
              status: unreserved
            exp_annotations:
              summary: "orders: the slot's wal_status is unreserved"
              description: "An unreserved slot is invalidated at the next checkpoint unless the relay catches up. A lost slot requires pgoutbox recover."
              runbook_url: docs/runbooks/wal-status.md
      - eval_time: 12m
        alertname: PgoutboxWalStatusUnreserved
        exp_alerts: []
  - name: PgoutboxWalUnlimited
    interval: 15s
    input_series:
      - series: 'pgoutbox_slot_retained_wal_bytes{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0 21474836480x40 0x20"
      - series: 'pgoutbox_slot_retained_wal_bytes{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "21474836480x60"
      - series: 'pgoutbox_slot_safe_wal_bytes{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "1073741824x60"
    alert_rule_test:
      - eval_time: 5m
        alertname: PgoutboxWalUnlimited
        exp_alerts: []
      - eval_time: 6m
        alertname: PgoutboxWalUnlimited
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: the slot retains 20GiB of WAL with no limit set"
              description: "max_slot_wal_keep_size is not set, so WAL can fill the disk and shut down PostgreSQL."
              runbook_url: docs/runbooks/wal-unlimited.md
      - eval_time: 12m
        alertname: PgoutboxWalUnlimited
        exp_alerts: []
  - name: PgoutboxSlotHoldsVacuum
    interval: 15s
    input_series:
      - series: 'pgoutbox_slot_catalog_xmin_age{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "10 120000000x40 10x20"
      - series: 'pgoutbox_slot_catalog_xmin_age{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "100000000x60"
    alert_rule_test:
      - eval_time: 0m
        alertname: PgoutboxSlotHoldsVacuum
        exp_alerts: []
      - eval_time: 15s
        alertname: PgoutboxSlotHoldsVacuum
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: the slot has held back catalog vacuum for 120M transactions"
              description: "The system catalogs bloat, and PostgreSQL eventually rejects writes to prevent transaction ID wraparound."
              runbook_url: docs/runbooks/slot-holds-vacuum.md
      - eval_time: 12m
        alertname: PgoutboxSlotHoldsVacuum
        exp_alerts: []
  - name: PgoutboxSlotInactive
    interval: 15s
    input_series:
      - series: 'pgoutbox_slot_active{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1 0x40 1x20"
      - series: 'pgoutbox_slot_active{job="pgoutbox", instance="c:7432", relay="users"}'
        values: "0x60"
      - series: 'pgoutbox_monitor_up{job="pgoutbox", instance="c:7432", relay="users"}'
        values: "1x60"
      - series: 'pgoutbox_backfilling{job="pgoutbox", instance="c:7432", relay="users"}'
        values: "1x60"
      - series: 'pgoutbox_slot_active{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "0x60"
      - series: 'pgoutbox_monitor_up{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1x60"
      - series: 'pgoutbox_monitor_up{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "0x60"
    alert_rule_test:
      - eval_time: 2m
        alertname: PgoutboxSlotInactive
        exp_alerts: []
      - eval_time: 3m
        alertname: PgoutboxSlotInactive
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: the slot is inactive"
              description: "No client is reading the slot, so WAL accumulates."
              runbook_url: docs/runbooks/slot-inactive.md
      - eval_time: 12m
        alertname: PgoutboxSlotInactive
        exp_alerts: []
  - name: PgoutboxPositionStuck
    interval: 15s
    input_series:
      - series: 'pgoutbox_seconds_since_confirm{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0 601x40 0x20"
      - series: 'pgoutbox_seconds_since_confirm{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "600x60"
    alert_rule_test:
      - eval_time: 0m
        alertname: PgoutboxPositionStuck
        exp_alerts: []
      - eval_time: 15s
        alertname: PgoutboxPositionStuck
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: the confirmed position has stalled while WAL is growing"
              description: "PostgreSQL retains all WAL after the confirmed position, even if the relay reports ready."
              runbook_url: docs/runbooks/position-stuck.md
      - eval_time: 12m
        alertname: PgoutboxPositionStuck
        exp_alerts: []
  - name: PgoutboxSynchronousWalsender
    interval: 15s
    input_series:
      - series: 'pgoutbox_walsender_synchronous{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0 1x40 0x20"
      - series: 'pgoutbox_walsender_synchronous{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "0x60"
    alert_rule_test:
      - eval_time: 0m
        alertname: PgoutboxSynchronousWalsender
        exp_alerts: []
      - eval_time: 15s
        alertname: PgoutboxSynchronousWalsender
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: the relay counts as a synchronous standby"
              description: "synchronous_standby_names matches the relay, so it disconnects and delivers nothing until the setting changes."
              runbook_url: docs/runbooks/synchronous-walsender.md
      - eval_time: 12m
        alertname: PgoutboxSynchronousWalsender
        exp_alerts: []
  - name: PgoutboxTransactionHoldsSlot
    interval: 15s
    input_series:
      - series: 'pgoutbox_holding_transaction_seconds{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0 2400x40 0x20"
      - series: 'pgoutbox_holding_transaction_seconds{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "1800x60"
    alert_rule_test:
      - eval_time: 0m
        alertname: PgoutboxTransactionHoldsSlot
        exp_alerts: []
      - eval_time: 15s
        alertname: PgoutboxTransactionHoldsSlot
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: a transaction open for 40m 0s is holding back the slot"
              description: "PostgreSQL retains all WAL written since the transaction began, regardless of the relay's progress."
              runbook_url: docs/runbooks/transaction-holds-slot.md
      - eval_time: 12m
        alertname: PgoutboxTransactionHoldsSlot
        exp_alerts: []
  - name: PgoutboxMonitorDown
    interval: 15s
    input_series:
      - series: 'pgoutbox_monitor_up{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1 0x40 1x20"
      - series: 'pgoutbox_monitor_up{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "1x60"
    alert_rule_test:
      - eval_time: 2m
        alertname: PgoutboxMonitorDown
        exp_alerts: []
      - eval_time: 3m
        alertname: PgoutboxMonitorDown
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders cannot monitor its slot"
              description: "Slot metrics and alerts are stale or missing."
              runbook_url: docs/runbooks/monitor-down.md
      - eval_time: 12m
        alertname: PgoutboxMonitorDown
        exp_alerts: []
  - name: PgoutboxNoRelayActive, all instances stand by
    interval: 15s
    input_series:
      - series: 'pgoutbox_active{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1 0x40 1x20"
      - series: 'pgoutbox_active{job="pgoutbox", instance="b:7432", relay="orders"}'
        values: "0x60"
    alert_rule_test:
      - eval_time: 2m
        alertname: PgoutboxNoRelayActive
        exp_alerts: []
      - eval_time: 3m
        alertname: PgoutboxNoRelayActive
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              relay: orders
            exp_annotations:
              summary: "No instance of relay orders is active"
              description: "No running instance holds the slot. Nothing is delivered, and WAL accumulates."
              runbook_url: docs/runbooks/no-relay-active.md
      - eval_time: 12m
        alertname: PgoutboxNoRelayActive
        exp_alerts: []
  - name: PgoutboxNoRelayActive, the only instance is gone
    interval: 15s
    input_series:
      - series: 'pgoutbox_active{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1x20 stale"
    alert_rule_test:
      - eval_time: 5m
        alertname: PgoutboxNoRelayActive
        exp_alerts: []
      - eval_time: 8m
        alertname: PgoutboxNoRelayActive
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              relay: orders
            exp_annotations:
              summary: "No instance of relay orders is active"
              description: "No running instance holds the slot. Nothing is delivered, and WAL accumulates."
              runbook_url: docs/runbooks/no-relay-active.md
  - name: PgoutboxNoRelayActive, the only instance returns after seven hours
    interval: 1m
    input_series:
      - series: 'pgoutbox_active{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1x5 stale _x420 1x10"
    alert_rule_test:
      - eval_time: 7h
        alertname: PgoutboxNoRelayActive
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              relay: orders
            exp_annotations:
              summary: "No instance of relay orders is active"
              description: "No running instance holds the slot. Nothing is delivered, and WAL accumulates."
              runbook_url: docs/runbooks/no-relay-active.md
      - eval_time: 7h10m
        alertname: PgoutboxNoRelayActive
        exp_alerts: []
  - name: PgoutboxNoRelayActive, another instance takes over
    interval: 15s
    input_series:
      - series: 'pgoutbox_active{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1x20 stale"
      - series: 'pgoutbox_active{job="pgoutbox", instance="b:7432", relay="orders"}'
        values: "0x20 1x40"
    alert_rule_test:
      - eval_time: 8m
        alertname: PgoutboxNoRelayActive
        exp_alerts: []
  - name: PgoutboxShardInactive
    interval: 15s
    input_series:
      - series: 'pgoutbox_inactive_shards{job="pgoutbox", instance="a:7432", relay="orders", shard="0"}'
        values: "0 1x40 0x20"
      - series: 'pgoutbox_inactive_shards{job="pgoutbox", instance="a:7433", relay="orders", shard="1"}'
        values: "0 1x40 0x20"
      - series: 'pgoutbox_inactive_shards{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "0x160"
    alert_rule_test:
      - eval_time: 2m
        alertname: PgoutboxShardInactive
        exp_alerts: []
      - eval_time: 3m
        alertname: PgoutboxShardInactive
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              relay: orders
            exp_annotations:
              summary: "orders: shards without a running relay: 1"
              description: "The events of these shards are not delivered, and their slots retain WAL. Run pgoutbox status to identify them."
              runbook_url: docs/runbooks/shard-inactive.md
      - eval_time: 12m
        alertname: PgoutboxShardInactive
        exp_alerts: []
  - name: PgoutboxReshardUnfinished
    interval: 15s
    input_series:
      - series: 'pgoutbox_resharding{job="pgoutbox", instance="a:7432", relay="orders", shard="0"}'
        values: "0 1x140 0x20"
      - series: 'pgoutbox_resharding{job="pgoutbox", instance="a:7433", relay="orders", shard="1"}'
        values: "0 1x140 0x20"
      - series: 'pgoutbox_resharding{job="pgoutbox", instance="b:7432", relay="payments"}'
        values: "0x160"
    alert_rule_test:
      - eval_time: 29m
        alertname: PgoutboxReshardUnfinished
        exp_alerts: []
      - eval_time: 31m
        alertname: PgoutboxReshardUnfinished
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              relay: orders
            exp_annotations:
              summary: "orders: a reshard is unfinished"
              description: "Its unused slots retain WAL. Run pgoutbox reshard again to finish or cancel it."
              runbook_url: docs/runbooks/reshard-unfinished.md
      - eval_time: 37m
        alertname: PgoutboxReshardUnfinished
        exp_alerts: []
  - name: PgoutboxMultiplePrimaries
    interval: 15s
    input_series:
      - series: 'pgoutbox_other_primaries{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0 1x16 0x20"
    alert_rule_test:
      - eval_time: 1m
        alertname: PgoutboxMultiplePrimaries
        exp_alerts: []
      - eval_time: 3m
        alertname: PgoutboxMultiplePrimaries
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: the URL lists more than one primary"
              description: "Events committed on the other primary are not delivered. Run pgoutbox check to name it."
              runbook_url: docs/runbooks/multiple-primaries.md
      - eval_time: 6m
        alertname: PgoutboxMultiplePrimaries
        exp_alerts: []
  - name: PgoutboxSlotNotSynchronized
    interval: 15s
    input_series:
      - series: 'pgoutbox_slot_unsynchronized_standbys{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0 1x28 0x20"
    alert_rule_test:
      - eval_time: 4m
        alertname: PgoutboxSlotNotSynchronized
        exp_alerts: []
      - eval_time: 6m
        alertname: PgoutboxSlotNotSynchronized
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: standbys without a valid copy of the slot: 1"
              description: "Promoting such a standby loses the slot. Run pgoutbox check for the cause."
              runbook_url: docs/runbooks/slot-not-synchronized.md
      - eval_time: 9m
        alertname: PgoutboxSlotNotSynchronized
        exp_alerts: []
  - name: PgoutboxPauseForgotten
    interval: 15s
    input_series:
      - series: 'pgoutbox_indefinite_pause_seconds{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "3500+15x12 0x8"
    alert_rule_test:
      - eval_time: 1m
        alertname: PgoutboxPauseForgotten
        exp_alerts: []
      - eval_time: 2m
        alertname: PgoutboxPauseForgotten
        exp_alerts:
          - exp_labels: {severity: warning, job: pgoutbox, relay: orders}
            exp_annotations:
              summary: "orders: a sink has been paused for over an hour, with no expiry"
              description: "Its events accumulate. `pgoutbox status` shows who paused it and why, and `pgoutbox resume` ends the pause."
              runbook_url: docs/runbooks/pause-forgotten.md
      - eval_time: 4m
        alertname: PgoutboxPauseForgotten
        exp_alerts: []
  - name: PgoutboxReloadRefused
    interval: 15s
    input_series:
      - series: 'pgoutbox_reload_refused{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1x12 0x8"
    alert_rule_test:
      - eval_time: 1m
        alertname: PgoutboxReloadRefused
        exp_alerts: []
      - eval_time: 3m
        alertname: PgoutboxReloadRefused
        exp_alerts:
          - exp_labels: {severity: warning, job: pgoutbox, relay: orders, instance: "a:7432"}
            exp_annotations:
              summary: "orders: a reload of the configuration was refused"
              description: "The relay keeps its previous configuration, and its next start may fail. `pgoutbox reload` shows the error."
              runbook_url: docs/runbooks/reload-refused.md
      - eval_time: 4m
        alertname: PgoutboxReloadRefused
        exp_alerts: []
  - name: A paused sink is ignored, while the other sink, which fails after 5 minutes, is not
    interval: 15s
    input_series:
      - series: 'pgoutbox_sink_paused{job="pgoutbox", instance="a:7432", relay="orders", sink="billing"}'
        values: "1x40"
      - series: 'pgoutbox_sink_paused{job="pgoutbox", instance="a:7432", relay="orders", sink="events"}'
        values: "0x40"
      - series: 'pgoutbox_sink_connected{job="pgoutbox", instance="a:7432", relay="orders", sink="billing"}'
        values: "1x8 0x11 1x19"
      - series: 'pgoutbox_sink_connected{job="pgoutbox", instance="a:7432", relay="orders", sink="events"}'
        values: "1x20 0x19"
      - series: 'pgoutbox_sink_blocked{job="pgoutbox", instance="a:7432", relay="orders", sink="billing"}'
        values: "1x40"
      - series: 'pgoutbox_events_failed_total{job="pgoutbox", instance="a:7432", relay="orders", sink="billing", reason="timeout"}'
        values: "0+100x40"
      - series: 'pgoutbox_events_delivered_total{job="pgoutbox", instance="a:7432", relay="orders", sink="events"}'
        values: "7x40"
      - series: 'pgoutbox_window_events{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0x40"
      - series: 'pgoutbox_window_full{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0x37 1x2"
      - series: 'pgoutbox_parked_events{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "90x20 92x19"
      - series: 'pgoutbox_paused_events{job="pgoutbox", instance="a:7432", relay="orders", sink="billing"}'
        values: "90x40"
      - series: 'pgoutbox_paused_parked_events{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "90x40"
    alert_rule_test:
      - eval_time: 1m
        alertname: PgoutboxBrokerBlocked
        exp_alerts: []
      - eval_time: 5m
        alertname: PgoutboxBrokerUnreachable
        exp_alerts: []
      - eval_time: 5m
        alertname: PgoutboxPublishErrors
        exp_alerts: []
      - eval_time: 5m
        alertname: PgoutboxParked
        exp_alerts: []
      - eval_time: 5m
        alertname: PgoutboxNothingDelivered
        exp_alerts: []
      - eval_time: 9m
        alertname: PgoutboxBrokerUnreachable
        exp_alerts:
          - exp_labels: {severity: critical, job: pgoutbox, relay: orders, instance: "a:7432", sink: events}
            exp_annotations:
              summary: "orders cannot reach the broker of sink events"
              description: "Delivery to this sink has stopped. Its events are parked if another sink is connected; otherwise they wait and WAL accumulates."
              runbook_url: docs/runbooks/broker-unreachable.md
      - eval_time: 9m
        alertname: PgoutboxParked
        exp_alerts:
          - exp_labels: {severity: warning, job: pgoutbox, relay: orders, instance: "a:7432"}
            exp_annotations:
              summary: "orders: 2 events are parked"
              description: "Undeliverable events are blocking their ordering keys; other keys continue. Run pgoutbox parked list to see the causes."
              runbook_url: docs/runbooks/parked.md
      - eval_time: 9m
        alertname: PgoutboxNothingDelivered
        exp_alerts:
          - exp_labels: {severity: critical, job: pgoutbox, relay: orders, instance: "a:7432"}
            exp_annotations:
              summary: "orders has delivered nothing for five minutes, and 2 events are waiting"
              description: "Events were read, but no broker has acknowledged any. Run pgoutbox status to find the cause."
              runbook_url: docs/runbooks/nothing-delivered.md
      - eval_time: 10m
        alertname: PgoutboxWindowFull
        exp_alerts:
          - exp_labels: {severity: critical, job: pgoutbox, relay: orders, instance: "a:7432"}
            exp_annotations:
              summary: "orders: the window is full of undeliverable events"
              description: "Reading has stopped until the oldest event is settled or parked. Run pgoutbox status to identify it."
              runbook_url: docs/runbooks/window-full.md
  - name: Pausing every sink for 6 minutes silences delays, but not WAL, disk, full parking or halts
    interval: 15s
    input_series:
      - series: 'pgoutbox_sink_paused{job="pgoutbox", instance="a:7432", relay="orders", sink="billing"}'
        values: "1x24 0x11"
      - series: 'pgoutbox_events_delivered_total{job="pgoutbox", instance="a:7432", relay="orders", sink="billing"}'
        values: "7x36"
      - series: 'pgoutbox_state{job="pgoutbox", instance="a:7432", relay="orders", state="halted"}'
        values: "1x36"
      - series: 'pgoutbox_window_events{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "12000x36"
      - series: 'pgoutbox_window_full{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1x36"
      - series: 'pgoutbox_slot_lag_seconds{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "900x36"
      - series: 'pgoutbox_seconds_since_confirm{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "900x36"
      - series: 'pgoutbox_schedule_overdue_seconds{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "900x36"
      - series: 'pgoutbox_slot_confirmed_lag_bytes{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "2147483648x36"
      - series: 'pgoutbox_slot_seconds_to_full_disk{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "600x36"
      - series: 'pgoutbox_parked_share{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0.9x36"
    alert_rule_test:
      - eval_time: 6m
        alertname: PgoutboxBacklog
        exp_alerts: []
      - eval_time: 6m
        alertname: PgoutboxWindowFull
        exp_alerts: []
      - eval_time: 6m
        alertname: PgoutboxSlotLagSeconds
        exp_alerts: []
      - eval_time: 6m
        alertname: PgoutboxScheduleOverdue
        exp_alerts: []
      - eval_time: 6m
        alertname: PgoutboxNothingDelivered
        exp_alerts: []
      - eval_time: 6m
        alertname: PgoutboxSlotLagBytes
        exp_alerts:
          - exp_labels: {severity: warning, job: pgoutbox, relay: orders, instance: "a:7432"}
            exp_annotations:
              summary: "orders is 2GiB of WAL behind"
              description: "The confirmed position is lagging behind the end of the WAL."
              runbook_url: docs/runbooks/slot-lag-bytes.md
      - eval_time: 6m
        alertname: PgoutboxDiskExhaustionImminent
        exp_alerts:
          - exp_labels: {severity: critical, job: pgoutbox, relay: orders, instance: "a:7432"}
            exp_annotations:
              summary: "orders: the WAL will fill its volume in 10m 0s"
              description: "PostgreSQL shuts down when it cannot write WAL. Add disk space now, then find the cause."
              runbook_url: docs/runbooks/disk-exhaustion.md
      - eval_time: 6m
        alertname: PgoutboxParkingFull
        exp_alerts:
          - exp_labels: {severity: critical, job: pgoutbox, relay: orders, instance: "a:7432"}
            exp_annotations:
              summary: "orders: the parked events table is 90% full"
              description: "At the limit, undeliverable events wait in memory and WAL accumulates."
              runbook_url: docs/runbooks/parking-full.md
      - eval_time: 6m
        alertname: PgoutboxHalted
        exp_alerts:
          - exp_labels: {severity: critical, job: pgoutbox, relay: orders, instance: "a:7432", state: halted}
            exp_annotations:
              summary: "orders is halted"
              description: "Operator action is required, and `pgoutbox status` shows the cause and the fix. Nothing past the error is confirmed."
              runbook_url: docs/runbooks/halted.md
      - eval_time: 6m30s
        alertname: PgoutboxPositionStuck
        exp_alerts: []
      - eval_time: 8m
        alertname: PgoutboxPositionStuck
        exp_alerts:
          - exp_labels: {severity: warning, job: pgoutbox, relay: orders, instance: "a:7432"}
            exp_annotations:
              summary: "orders: the confirmed position has stalled while WAL is growing"
              description: "PostgreSQL retains all WAL after the confirmed position, even if the relay reports ready."
              runbook_url: docs/runbooks/position-stuck.md
  - name: PgoutboxNoRelayActive, a healthy relay of the same name runs in another namespace
    interval: 1m
    input_series:
      - series: 'pgoutbox_active{namespace="production", job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1x5 0x10 stale _x410 1x10"
      - series: 'pgoutbox_active{namespace="staging", job="pgoutbox", instance="b:7432", relay="orders"}'
        values: "1x440"
    alert_rule_test:
      - eval_time: 10m
        alertname: PgoutboxNoRelayActive
        exp_alerts:
          - exp_labels: {severity: critical, namespace: production, job: pgoutbox, relay: orders}
            exp_annotations:
              summary: "No instance of relay orders is active"
              description: "No running instance holds the slot. Nothing is delivered, and WAL accumulates."
              runbook_url: docs/runbooks/no-relay-active.md
      - eval_time: 30m
        alertname: PgoutboxNoRelayActive
        exp_alerts:
          - exp_labels: {severity: critical, namespace: production, job: pgoutbox, relay: orders}
            exp_annotations:
              summary: "No instance of relay orders is active"
              description: "No running instance holds the slot. Nothing is delivered, and WAL accumulates."
              runbook_url: docs/runbooks/no-relay-active.md
      - eval_time: 7h
        alertname: PgoutboxNoRelayActive
        exp_alerts:
          - exp_labels: {severity: critical, namespace: production, job: pgoutbox, relay: orders}
            exp_annotations:
              summary: "No instance of relay orders is active"
              description: "No running instance holds the slot. Nothing is delivered, and WAL accumulates."
              runbook_url: docs/runbooks/no-relay-active.md
      - eval_time: 7h15m
        alertname: PgoutboxNoRelayActive
        exp_alerts: []
  - name: PgoutboxNoRelayActive, an alert without a namespace resolves when the relay returns with one
    interval: 15s
    input_series:
      - series: 'ALERTS{alertname="PgoutboxNoRelayActive", alertstate="firing", job="pgoutbox", relay="orders"}'
        values: "1x16 stale"
      - series: 'pgoutbox_active{namespace="production", job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "_x24 1x40"
    alert_rule_test:
      - eval_time: 5m30s
        alertname: PgoutboxNoRelayActive
        exp_alerts:
          - exp_labels: {severity: critical, job: pgoutbox, relay: orders}
            exp_annotations:
              summary: "No instance of relay orders is active"
              description: "No running instance holds the slot. Nothing is delivered, and WAL accumulates."
              runbook_url: docs/runbooks/no-relay-active.md
      - eval_time: 7m
        alertname: PgoutboxNoRelayActive
        exp_alerts: []
  - name: The alerts about a whole relay name its namespace
    interval: 1m
    input_series:
      - series: 'pgoutbox_indefinite_pause_seconds{namespace="production", job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "4000x35"
      - series: 'pgoutbox_indefinite_pause_seconds{namespace="staging", job="pgoutbox", instance="b:7432", relay="orders"}'
        values: "0x35"
      - series: 'pgoutbox_inactive_shards{namespace="production", job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1x35"
      - series: 'pgoutbox_inactive_shards{namespace="staging", job="pgoutbox", instance="b:7432", relay="orders"}'
        values: "0x35"
      - series: 'pgoutbox_resharding{namespace="production", job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1x35"
      - series: 'pgoutbox_resharding{namespace="staging", job="pgoutbox", instance="b:7432", relay="orders"}'
        values: "0x35"
    alert_rule_test:
      - eval_time: 32m
        alertname: PgoutboxPauseForgotten
        exp_alerts:
          - exp_labels: {severity: warning, namespace: production, job: pgoutbox, relay: orders}
            exp_annotations:
              summary: "orders: a sink has been paused for over an hour, with no expiry"
              description: "Its events accumulate. `pgoutbox status` shows who paused it and why, and `pgoutbox resume` ends the pause."
              runbook_url: docs/runbooks/pause-forgotten.md
      - eval_time: 32m
        alertname: PgoutboxShardInactive
        exp_alerts:
          - exp_labels: {severity: critical, namespace: production, job: pgoutbox, relay: orders}
            exp_annotations:
              summary: "orders: shards without a running relay: 1"
              description: "The events of these shards are not delivered, and their slots retain WAL. Run pgoutbox status to identify them."
              runbook_url: docs/runbooks/shard-inactive.md
      - eval_time: 32m
        alertname: PgoutboxReshardUnfinished
        exp_alerts:
          - exp_labels: {severity: warning, namespace: production, job: pgoutbox, relay: orders}
            exp_annotations:
              summary: "orders: a reshard is unfinished"
              description: "Its unused slots retain WAL. Run pgoutbox reshard again to finish or cancel it."
              runbook_url: docs/runbooks/reshard-unfinished.md
  - name: Instances of the same name in two namespaces are kept apart
    interval: 15s
    input_series:
      - series: 'pgoutbox_window_events{namespace="production", job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "5x30"
      - series: 'pgoutbox_window_events{namespace="staging", job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "5x30"
      - series: 'pgoutbox_events_delivered_total{namespace="production", job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "7x30"
      - series: 'pgoutbox_events_delivered_total{namespace="staging", job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0+5x30"
      - series: 'pgoutbox_events_failed_total{namespace="production", job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0+15x30"
      - series: 'pgoutbox_events_failed_total{namespace="staging", job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0x30"
      - series: 'pgoutbox_slot_active{namespace="production", job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0x30"
      - series: 'pgoutbox_slot_active{namespace="staging", job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0x30"
      - series: 'pgoutbox_monitor_up{namespace="production", job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1x30"
      - series: 'pgoutbox_monitor_up{namespace="staging", job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1x30"
      - series: 'pgoutbox_backfilling{namespace="production", job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0x30"
      - series: 'pgoutbox_backfilling{namespace="staging", job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1x30"
    alert_rule_test:
      - eval_time: 6m
        alertname: PgoutboxNothingDelivered
        exp_alerts:
          - exp_labels: {severity: critical, namespace: production, job: pgoutbox, relay: orders, instance: "a:7432"}
            exp_annotations:
              summary: "orders has delivered nothing for five minutes, and 5 events are waiting"
              description: "Events were read, but no broker has acknowledged any. Run pgoutbox status to find the cause."
              runbook_url: docs/runbooks/nothing-delivered.md
      - eval_time: 6m
        alertname: PgoutboxPublishErrors
        exp_alerts:
          - exp_labels: {severity: warning, namespace: production, job: pgoutbox, relay: orders, instance: "a:7432"}
            exp_annotations:
              summary: "orders: 60 failed deliveries per minute"
              description: "Failed deliveries are retried in order. See pgoutbox_events_failed_total for the sink and error code."
              runbook_url: docs/runbooks/publish-errors.md
      - eval_time: 6m
        alertname: PgoutboxSlotInactive
        exp_alerts:
          - exp_labels: {severity: warning, namespace: production, job: pgoutbox, relay: orders, instance: "a:7432"}
            exp_annotations:
              summary: "orders: the slot is inactive"
              description: "No client is reading the slot, so WAL accumulates."
              runbook_url: docs/runbooks/slot-inactive.md
  - name: PgoutboxRelayRefused
    interval: 15s
    input_series:
      - series: 'pgoutbox_fleet_relay_state{job="pgoutbox", instance="a:7432", relay="orders", state="running"}'
        values: "1x7 stale _x7 1x8"
      - series: 'pgoutbox_fleet_relay_state{job="pgoutbox", instance="a:7432", relay="orders", state="refused"}'
        values: "_x8 1x7 stale"
      - series: 'pgoutbox_fleet_relay_file_refused{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0x3 1x11 0x8"
      - series: 'pgoutbox_fleet_relay_state{job="pgoutbox", instance="a:7432", relay="payments", state="running"}'
        values: "1x24"
      - series: 'pgoutbox_fleet_relay_file_refused{job="pgoutbox", instance="a:7432", relay="payments"}'
        values: "0x24"
    alert_rule_test:
      - eval_time: 30s
        alertname: PgoutboxRelayRefused
        exp_alerts: []
      - eval_time: 90s
        alertname: PgoutboxRelayRefused
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders: its changed file was refused"
              description: "The relay keeps its previous configuration, but will not start after a restart of the supervisor. `pgoutbox config validate` shows the error."
              runbook_url: docs/many-relays.md#a-relay-is-refused
      - eval_time: 3m
        alertname: PgoutboxRelayRefused
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              instance: a:7432
              relay: orders
              state: refused
            exp_annotations:
              summary: "orders is not running, because its file was refused"
              description: "Nothing is delivered, and an existing slot retains WAL. `pgoutbox config validate` shows the error."
              runbook_url: docs/many-relays.md#a-relay-is-refused
      - eval_time: 5m
        alertname: PgoutboxRelayRefused
        exp_alerts: []
  - name: PgoutboxRelayRestarting
    interval: 15s
    input_series:
      - series: 'pgoutbox_fleet_relay_state{job="pgoutbox", instance="a:7432", relay="orders", state="running"}'
        values: "1x80"
      - series: 'pgoutbox_fleet_relay_restarts_total{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0x7 1+1x4 5x67"
      - series: 'pgoutbox_fleet_relay_state{job="pgoutbox", instance="a:7432", relay="payments", state="running"}'
        values: "1x80"
      - series: 'pgoutbox_fleet_relay_restarts_total{job="pgoutbox", instance="a:7432", relay="payments"}'
        values: "0x7 1 2x71"
      - series: 'pgoutbox_fleet_relay_state{job="pgoutbox", instance="a:7432", relay="dropped", state="stopped"}'
        values: "1x80"
      - series: 'pgoutbox_fleet_relay_restarts_total{job="pgoutbox", instance="a:7432", relay="dropped"}'
        values: "0x7 1+1x4 5x67"
    alert_rule_test:
      - eval_time: 3m
        alertname: PgoutboxRelayRestarting
        exp_alerts: []
      - eval_time: 5m
        alertname: PgoutboxRelayRestarting
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              instance: a:7432
              relay: orders
            exp_annotations:
              summary: "orders keeps restarting"
              description: "It has exited at least three times in ten minutes. The supervisor's log has the cause, and `pgoutbox check` tests the relay."
              runbook_url: docs/many-relays.md#a-relay-keeps-restarting
      - eval_time: 15m
        alertname: PgoutboxRelayRestarting
        exp_alerts: []
  - name: PgoutboxRelayRemoved
    interval: 15s
    input_series:
      - series: 'pgoutbox_fleet_relay_state{job="pgoutbox", instance="a:7432", relay="orders", state="running"}'
        values: "1x3 stale"
      - series: 'pgoutbox_fleet_relay_state{job="pgoutbox", instance="a:7432", relay="orders", state="removed"}'
        values: "_x4 1x7 stale"
      - series: 'pgoutbox_fleet_relay_state{job="pgoutbox", instance="a:7432", relay="payments", state="stopped"}'
        values: "1x20"
    alert_rule_test:
      - eval_time: 30s
        alertname: PgoutboxRelayRemoved
        exp_alerts: []
      - eval_time: 2m
        alertname: PgoutboxRelayRemoved
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
              relay: orders
              state: removed
            exp_annotations:
              summary: "orders: its file was removed, but the relay was not dropped"
              description: "Its slot still retains WAL. Put the file back, run `pgoutbox drop`, and remove the file again."
              runbook_url: docs/many-relays.md#a-relay-was-removed
      - eval_time: 4m
        alertname: PgoutboxRelayRemoved
        exp_alerts: []
  - name: PgoutboxFleetUnreadable
    interval: 15s
    input_series:
      - series: 'pgoutbox_fleet_directory_problem{job="pgoutbox", instance="a:7432"}'
        values: "0x3 1x7 0x8"
    alert_rule_test:
      - eval_time: 30s
        alertname: PgoutboxFleetUnreadable
        exp_alerts: []
      - eval_time: 2m
        alertname: PgoutboxFleetUnreadable
        exp_alerts:
          - exp_labels:
              severity: warning
              job: pgoutbox
              instance: a:7432
            exp_annotations:
              summary: "a:7432 cannot apply its directory of relays"
              description: "The directory is unreadable or empty, or `_fleet.yaml` was refused. The relays keep running, but no change is applied."
              runbook_url: docs/many-relays.md#the-directory-cannot-be-applied
      - eval_time: 4m
        alertname: PgoutboxFleetUnreadable
        exp_alerts: []
  - name: PgoutboxNoRelayActive ends when a relay of a directory is dropped
    interval: 15s
    input_series:
      - series: 'pgoutbox_fleet_directory_problem{job="pgoutbox", instance="a:7432"}'
        values: "0x40"
      - series: 'pgoutbox_active{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1x3 stale"
      - series: 'pgoutbox_fleet_relay_state{job="pgoutbox", instance="a:7432", relay="orders", state="running"}'
        values: "1x3 stale"
      - series: 'pgoutbox_fleet_relay_state{job="pgoutbox", instance="a:7432", relay="orders", state="removed"}'
        values: "_x4 1x19 stale"
      - series: 'pgoutbox_active{job="pgoutbox", instance="a:7432", relay="payments"}'
        values: "1x3 stale"
      - series: 'pgoutbox_fleet_relay_state{job="pgoutbox", instance="a:7432", relay="payments", state="running"}'
        values: "1x3 stale"
      - series: 'pgoutbox_fleet_relay_state{job="pgoutbox", instance="a:7432", relay="payments", state="stopped"}'
        values: "_x4 1x36"
    alert_rule_test:
      - eval_time: 5m
        alertname: PgoutboxNoRelayActive
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              relay: orders
            exp_annotations:
              summary: "No instance of relay orders is active"
              description: "No running instance holds the slot. Nothing is delivered, and WAL accumulates."
              runbook_url: docs/runbooks/no-relay-active.md
      - eval_time: 8m
        alertname: PgoutboxNoRelayActive
        exp_alerts: []
  - name: PgoutboxNoRelayActive fires when the supervisor is down
    interval: 15s
    input_series:
      - series: 'pgoutbox_fleet_directory_problem{job="pgoutbox", instance="a:7432"}'
        values: "0x3 stale"
      - series: 'pgoutbox_active{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1x3 stale"
      - series: 'pgoutbox_fleet_relay_state{job="pgoutbox", instance="a:7432", relay="orders", state="running"}'
        values: "1x3 stale"
    alert_rule_test:
      - eval_time: 8m
        alertname: PgoutboxNoRelayActive
        exp_alerts:
          - exp_labels:
              severity: critical
              job: pgoutbox
              relay: orders
            exp_annotations:
              summary: "No instance of relay orders is active"
              description: "No running instance holds the slot. Nothing is delivered, and WAL accumulates."
              runbook_url: docs/runbooks/no-relay-active.md
  - name: a replaced table pages once, and a gap that outlasts the repair pages then
    interval: 15s
    input_series:
      - series: 'pgoutbox_publication_gap{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0 1x39 0x20"
      - series: 'pgoutbox_state{job="pgoutbox", instance="a:7432", relay="orders", state="halted"}'
        values: "0 1x39 0x20"
      - series: 'pgoutbox_manual_table_gaps{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0 0 1x59"
      # The slot omits the events of the only table, so none of them waits in the window.
      - series: 'pgoutbox_window_full{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0x60"
      - series: 'pgoutbox_window_events{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0x60"
      - series: 'pgoutbox_events_delivered_total{job="pgoutbox", instance="a:7432", relay="orders", sink="events"}'
        values: "7x60"
    alert_rule_test:
      - eval_time: 15s
        alertname: PgoutboxPublicationGap
        exp_alerts:
          - exp_labels: {severity: critical, job: pgoutbox, instance: "a:7432", relay: orders}
            exp_annotations:
              summary: "orders: the publication is incomplete"
              description: "Events written now may never be readable from the WAL. Nothing is confirmed until the publication is repaired."
              runbook_url: docs/runbooks/publication-gap.md
      - {eval_time: 15s, alertname: PgoutboxHalted, exp_alerts: []}
      - {eval_time: 15s, alertname: PgoutboxWindowFull, exp_alerts: []}
      - {eval_time: 9m, alertname: PgoutboxHalted, exp_alerts: []}
      - {eval_time: 9m, alertname: PgoutboxTableGap, exp_alerts: []}
      - {eval_time: 9m, alertname: PgoutboxWindowFull, exp_alerts: []}
      - {eval_time: 9m, alertname: PgoutboxNothingDelivered, exp_alerts: []}
      - eval_time: 12m
        alertname: PgoutboxTableGap
        exp_alerts:
          - exp_labels: {severity: critical, job: pgoutbox, instance: "a:7432", relay: orders}
            exp_annotations:
              summary: "orders: table gaps that need an operator: 1"
              description: "Rows of these tables wait for an operator, or may have been missed. `pgoutbox status` names the tables, the row counts and the commands to run."
              runbook_url: docs/runbooks/table-gap.md
  - name: a stop of all tables pages during a publication gap
    interval: 15s
    input_series:
      - series: 'pgoutbox_publication_gap{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1x60"
      - series: 'pgoutbox_state{job="pgoutbox", instance="a:7432", relay="orders", state="halted"}'
        values: "1x60"
      - series: 'pgoutbox_window_full{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0x40 1x19"
      - series: 'pgoutbox_window_events{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "5x60"
      - series: 'pgoutbox_events_delivered_total{job="pgoutbox", instance="a:7432", relay="orders", sink="events"}'
        values: "7x60"
    alert_rule_test:
      - eval_time: 9m
        alertname: PgoutboxNothingDelivered
        exp_alerts:
          - exp_labels: {severity: critical, job: pgoutbox, instance: "a:7432", relay: orders}
            exp_annotations:
              summary: "orders has delivered nothing for five minutes, and 5 events are waiting"
              description: "Events were read, but no broker has acknowledged any. Run pgoutbox status to find the cause."
              runbook_url: docs/runbooks/nothing-delivered.md
      - eval_time: 12m
        alertname: PgoutboxWindowFull
        exp_alerts:
          - exp_labels: {severity: critical, job: pgoutbox, instance: "a:7432", relay: orders}
            exp_annotations:
              summary: "orders: the window is full of undeliverable events"
              description: "Reading has stopped until the oldest event is settled or parked. Run pgoutbox status to identify it."
              runbook_url: docs/runbooks/window-full.md
  - name: a lost slot pages once, also while the monitor lags behind the recovery
    interval: 15s
    input_series:
      - series: 'pgoutbox_state{job="pgoutbox", instance="a:7432", relay="orders", state="halted"}'
        values: "0 1x39 0x20"
      - series: 'pgoutbox_slot_wal_status{job="pgoutbox", instance="a:7432", relay="orders", status="lost"}'
        values: "0 1x40 0x19"
      - series: 'pgoutbox_active{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1 0x39 1x20"
      - series: 'pgoutbox_window_events{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "5x60"
      - series: 'pgoutbox_events_delivered_total{job="pgoutbox", instance="a:7432", relay="orders", sink="events"}'
        values: "7x60"
    alert_rule_test:
      - eval_time: 15s
        alertname: PgoutboxHalted
        exp_alerts:
          - exp_labels: {severity: critical, job: pgoutbox, instance: "a:7432", relay: orders, state: halted}
            exp_annotations:
              summary: "orders is halted"
              description: "Operator action is required, and `pgoutbox status` shows the cause and the fix. Nothing past the error is confirmed."
              runbook_url: docs/runbooks/halted.md
      - {eval_time: 15s, alertname: PgoutboxWalStatusExtended, exp_alerts: []}
      - {eval_time: 15s, alertname: PgoutboxWalStatusUnreserved, exp_alerts: []}
      - {eval_time: 9m, alertname: PgoutboxWalStatusUnreserved, exp_alerts: []}
      - {eval_time: 9m, alertname: PgoutboxNoRelayActive, exp_alerts: []}
      - {eval_time: 9m, alertname: PgoutboxNothingDelivered, exp_alerts: []}
      - {eval_time: 10m15s, alertname: PgoutboxWalStatusUnreserved, exp_alerts: []}
      - {eval_time: 10m30s, alertname: PgoutboxHalted, exp_alerts: []}
      - {eval_time: 10m30s, alertname: PgoutboxWalStatusUnreserved, exp_alerts: []}
  - name: a lost slot pages once if the monitor sees it before the relay halts
    interval: 15s
    input_series:
      - series: 'pgoutbox_state{job="pgoutbox", instance="a:7432", relay="orders", state="halted"}'
        values: "0x19 1x20"
      - series: 'pgoutbox_slot_wal_status{job="pgoutbox", instance="a:7432", relay="orders", status="lost"}'
        values: "0 1x39"
    alert_rule_test:
      - {eval_time: 0m, alertname: PgoutboxHalted, exp_alerts: []}
      - eval_time: 15s
        alertname: PgoutboxHalted
        exp_alerts:
          - exp_labels: {severity: critical, job: pgoutbox, instance: "a:7432", relay: orders, state: halted}
            exp_annotations:
              summary: "orders is halted"
              description: "Operator action is required, and `pgoutbox status` shows the cause and the fix. Nothing past the error is confirmed."
              runbook_url: docs/runbooks/halted.md
      - {eval_time: 15s, alertname: PgoutboxWalStatusExtended, exp_alerts: []}
      - {eval_time: 15s, alertname: PgoutboxWalStatusUnreserved, exp_alerts: []}
      - eval_time: 9m
        alertname: PgoutboxHalted
        exp_alerts:
          - exp_labels: {severity: critical, job: pgoutbox, instance: "a:7432", relay: orders, state: halted}
            exp_annotations:
              summary: "orders is halted"
              description: "Operator action is required, and `pgoutbox status` shows the cause and the fix. Nothing past the error is confirmed."
              runbook_url: docs/runbooks/halted.md
  - name: a slot that can still be saved pages during a halt
    interval: 15s
    input_series:
      - series: 'pgoutbox_state{job="pgoutbox", instance="a:7432", relay="orders", state="halted"}'
        values: "1x20"
      - series: 'pgoutbox_slot_wal_status{job="pgoutbox", instance="a:7432", relay="orders", status="unreserved"}'
        values: "1x20"
    alert_rule_test:
      - eval_time: 1m
        alertname: PgoutboxHalted
        exp_alerts:
          - exp_labels: {severity: critical, job: pgoutbox, instance: "a:7432", relay: orders, state: halted}
            exp_annotations:
              summary: "orders is halted"
              description: "Operator action is required, and `pgoutbox status` shows the cause and the fix. Nothing past the error is confirmed."
              runbook_url: docs/runbooks/halted.md
      - eval_time: 1m
        alertname: PgoutboxWalStatusUnreserved
        exp_alerts:
          - exp_labels: {severity: critical, job: pgoutbox, instance: "a:7432", relay: orders, status: unreserved}
            exp_annotations:
              summary: "orders: the slot's wal_status is unreserved"
              description: "An unreserved slot is invalidated at the next checkpoint unless the relay catches up. A lost slot requires pgoutbox recover."
              runbook_url: docs/runbooks/wal-status.md
  - name: a cause that is still pending silences nothing
    interval: 15s
    input_series:
      - series: 'pgoutbox_sink_connected{job="pgoutbox", instance="a:7432", relay="orders", sink="events"}'
        values: "0x20"
      - series: 'pgoutbox_window_full{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "1x20"
    alert_rule_test:
      - {eval_time: 15s, alertname: PgoutboxBrokerUnreachable, exp_alerts: []}
      - eval_time: 15s
        alertname: PgoutboxWindowFull
        exp_alerts:
          - exp_labels: {severity: critical, job: pgoutbox, instance: "a:7432", relay: orders}
            exp_annotations:
              summary: "orders: the window is full of undeliverable events"
              description: "Reading has stopped until the oldest event is settled or parked. Run pgoutbox status to identify it."
              runbook_url: docs/runbooks/window-full.md
  - name: an unreachable broker silences other alerts only while no sink is connected
    interval: 15s
    input_series:
      - series: 'pgoutbox_sink_connected{job="pgoutbox", instance="a:7432", relay="orders", sink="events"}'
        values: "0x60"
      - series: 'pgoutbox_sink_connected{job="pgoutbox", instance="a:7432", relay="orders", sink="tasks"}'
        values: "0x20 1x39"
      - series: 'pgoutbox_active{job="pgoutbox", instance="a:7432", relay="orders"}'
        values: "0x60"
    alert_rule_test:
      - {eval_time: 4m, alertname: PgoutboxNoRelayActive, exp_alerts: []}
      - eval_time: 10m
        alertname: PgoutboxBrokerUnreachable
        exp_alerts:
          - exp_labels: {severity: critical, job: pgoutbox, instance: "a:7432", relay: orders, sink: events}
            exp_annotations:
              summary: "orders cannot reach the broker of sink events"
              description: "Delivery to this sink has stopped. Its events are parked if another sink is connected; otherwise they wait and WAL accumulates."
              runbook_url: docs/runbooks/broker-unreachable.md
      - eval_time: 10m
        alertname: PgoutboxNoRelayActive
        exp_alerts:
          - exp_labels: {severity: critical, job: pgoutbox, relay: orders}
            exp_annotations:
              summary: "No instance of relay orders is active"
              description: "No running instance holds the slot. Nothing is delivered, and WAL accumulates."
              runbook_url: docs/runbooks/no-relay-active.md
  - name: the cause in another relay silences nothing
    interval: 15s
    input_series:
      - series: 'pgoutbox_publication_gap{job="pgoutbox", instance="a:7432", relay="payments"}'
        values: "1x4 0x4"
      - series: 'pgoutbox_state{job="pgoutbox", instance="a:7432", relay="orders", state="halted"}'
        values: "1x8"
    alert_rule_test:
      - eval_time: 30s
        alertname: PgoutboxHalted
        exp_alerts:
          - exp_labels: {severity: critical, job: pgoutbox, instance: "a:7432", relay: orders, state: halted}
            exp_annotations:
              summary: "orders is halted"
              description: "Operator action is required, and `pgoutbox status` shows the cause and the fix. Nothing past the error is confirmed."
              runbook_url: docs/runbooks/halted.md
      - {eval_time: 2m, alertname: PgoutboxPublicationGap, exp_alerts: []}
