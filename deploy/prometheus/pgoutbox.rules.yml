# Prometheus alerting rules for pgoutbox, with the same names, thresholds and severities as the relay's built-in alerts.
# Use one or the other to avoid duplicate notifications. Scrape all instances of a relay under one `job`.
# Relays with the same name and job are told apart by `namespace`, if their series have that label.
#
# `runbook_url` is a path in this repository. To link to your own copy:
#   sed 's|: docs/|: https://wiki.example.com/pgoutbox/|' pgoutbox.rules.yml
#
# PgoutboxPublicationGap and PgoutboxPositionStuck report conditions that the relay itself detects.
#
# The rules ignore a paused sink and its events. The rules about delays are also silent while every sink is paused, and for one
# more minute. A relay that lacks the pause gauges counts as not paused, so use them only after `unless`, or with an `or` fallback.
#
# Tests: promtool test rules pgoutbox.rules.test.yml
groups:
  # One incident pages once: a rule of this group is silent while the critical alert for its cause is firing, and for one more minute.
  # A cause that is removed or still pending silences nothing. Keep the order, so that each rule sees the alerts of those above it.
  - name: pgoutbox-stoppage
    rules:
      - alert: PgoutboxPublicationGap
        expr: pgoutbox_publication_gap == 1
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.relay }}: the publication is incomplete"
          description: "Events written now may never be readable from the WAL. Nothing is confirmed until the publication is repaired."
          runbook_url: docs/runbooks/publication-gap.md
      - alert: PgoutboxSynchronousWalsender
        expr: pgoutbox_walsender_synchronous == 1
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.relay }}: the relay counts as a synchronous standby"
          description: "synchronous_standby_names matches the relay, so it disconnects and delivers nothing until the setting changes."
          runbook_url: docs/runbooks/synchronous-walsender.md
      - alert: PgoutboxBrokerUnreachable
        expr: |
          pgoutbox_sink_connected == 0
          unless
          pgoutbox_sink_paused == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.relay }} cannot reach the broker of sink {{ $labels.sink }}"
          description: "Delivery to this sink has stopped. Its events are parked if another sink is connected; otherwise they wait and WAL accumulates."
          runbook_url: docs/runbooks/broker-unreachable.md
      # A lost slot counts as a halt, so that it raises the same alert whether the monitor or the relay is the first to notice.
      - alert: PgoutboxHalted
        expr: |
          (
            pgoutbox_state{state="halted"} == 1
            or
            pgoutbox_state{state="halted"}
            and on (namespace, job, instance, relay, shard)
            pgoutbox_slot_wal_status{status="lost"} == 1
          )
          unless on (namespace, job, instance, relay, shard)
          max_over_time(ALERTS{alertname=~"Pgoutbox(PublicationGap|SynchronousWalsender)", alertstate="firing", severity="critical"}[1m])
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.relay }} is halted"
          description: "Operator action is required, and `pgoutbox status` shows the cause and the fix. Nothing past the error is confirmed."
          runbook_url: docs/runbooks/halted.md
      - alert: PgoutboxTableGap
        expr: |
          pgoutbox_manual_table_gaps > 0
          unless on (namespace, job, instance, relay, shard)
          max_over_time(ALERTS{alertname="PgoutboxPublicationGap", alertstate="firing", severity="critical"}[1m])
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.relay }}: table gaps that need an operator: {{ $value }}"
          description: "Rows of these tables wait for an operator, or may have been missed. `pgoutbox status` names the tables, the row counts and the commands to run."
          runbook_url: docs/runbooks/table-gap.md
      - alert: PgoutboxWalStatusExtended
        expr: |
          pgoutbox_slot_wal_status{status=~"extended|unreserved|lost"} == 1
          unless
          (
            pgoutbox_slot_wal_status{status="lost"}
            and on (namespace, job, instance, relay, shard)
            max_over_time(ALERTS{alertname="PgoutboxHalted", alertstate="firing", severity="critical"}[1m])
          )
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: the slot's wal_status is {{ $labels.status }}"
          description: "The slot needs more WAL than max_wal_size. PostgreSQL retains it up to max_slot_wal_keep_size."
          runbook_url: docs/runbooks/wal-status.md
      - alert: PgoutboxWalStatusUnreserved
        expr: |
          pgoutbox_slot_wal_status{status=~"unreserved|lost"} == 1
          unless
          (
            pgoutbox_slot_wal_status{status="lost"}
            and on (namespace, job, instance, relay, shard)
            max_over_time(ALERTS{alertname="PgoutboxHalted", alertstate="firing", severity="critical"}[1m])
          )
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.relay }}: the slot's wal_status is {{ $labels.status }}"
          description: "An unreserved slot is invalidated at the next checkpoint unless the relay catches up. A lost slot requires pgoutbox recover."
          runbook_url: docs/runbooks/wal-status.md
      # The first ALERTS term keeps the alert firing until the relay returns. Its `unless` matches only an alert without a namespace, which
      # would otherwise fire forever if the relay returned with one. The next `unless` ends the alert for a relay of a directory
      # once its supervisor no longer lists it, or has stopped it for `pgoutbox drop`.
      - alert: PgoutboxNoRelayActive
        expr: |
          (
            max by (namespace, job, relay) (pgoutbox_active)
            or
            0 * max by (namespace, job, relay) (last_over_time(pgoutbox_active[6h]))
            or
            0 * max by (namespace, job, relay) (ALERTS{alertname="PgoutboxNoRelayActive", alertstate="firing"})
            unless
            max by (job, relay) (pgoutbox_active)
          ) == 0
          unless on (namespace, job, relay)
          (
            last_over_time(pgoutbox_fleet_relay_state[6h])
            and on (namespace, job)
            pgoutbox_fleet_directory_problem
            unless on (namespace, job, relay)
            pgoutbox_fleet_relay_state{state!="stopped"}
          )
          unless on (namespace, job, relay)
          max_over_time(ALERTS{alertname=~"Pgoutbox(SynchronousWalsender|Halted)", alertstate="firing", severity="critical"}[1m])
          unless on (namespace, job, relay)
          (
            max_over_time(ALERTS{alertname="PgoutboxBrokerUnreachable", alertstate="firing", severity="critical"}[1m])
            unless on (namespace, job, relay)
            pgoutbox_sink_connected == 1
          )
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "No instance of relay {{ $labels.relay }} is active"
          description: "No running instance holds the slot. Nothing is delivered, and WAL accumulates."
          runbook_url: docs/runbooks/no-relay-active.md
      - alert: PgoutboxWindowFull
        expr: |
          pgoutbox_window_full == 1
          unless
          min without (sink) (max_over_time(pgoutbox_sink_paused[1m])) == 1
          unless on (namespace, job, instance, relay, shard)
          max_over_time(ALERTS{alertname="PgoutboxHalted", alertstate="firing", severity="critical"}[1m])
          unless on (namespace, job, instance, relay, shard)
          (
            max_over_time(ALERTS{alertname="PgoutboxBrokerUnreachable", alertstate="firing", severity="critical"}[1m])
            unless on (namespace, job, instance, relay, shard)
            pgoutbox_sink_connected == 1
          )
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.relay }}: the window is full of undeliverable events"
          description: "Reading has stopped until the oldest event is settled or parked. Run pgoutbox status to identify it."
          runbook_url: docs/runbooks/window-full.md
      - alert: PgoutboxNothingDelivered
        expr: |
          (pgoutbox_window_events + (pgoutbox_parked_events + pgoutbox_incomplete_events or pgoutbox_parked_events) or pgoutbox_window_events)
          - (sum without (sink) (pgoutbox_paused_events) or 0 * pgoutbox_window_events) > 0
          and on (namespace, job, instance, relay, shard)
          sum by (namespace, job, instance, relay, shard) (increase(pgoutbox_events_delivered_total[2m])) == 0
          unless
          min without (sink) (pgoutbox_sink_paused) == 1
          unless on (namespace, job, instance, relay, shard)
          max_over_time(ALERTS{alertname=~"Pgoutbox(SynchronousWalsender|Halted|WindowFull)", alertstate="firing", severity="critical"}[1m])
          unless on (namespace, job, instance, relay, shard)
          (
            max_over_time(ALERTS{alertname="PgoutboxBrokerUnreachable", alertstate="firing", severity="critical"}[1m])
            unless on (namespace, job, instance, relay, shard)
            pgoutbox_sink_connected == 1
          )
          unless on (namespace, job, relay)
          max_over_time(ALERTS{alertname="PgoutboxNoRelayActive", alertstate="firing", severity="critical"}[1m])
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.relay }} has delivered nothing for five minutes, and {{ $value }} events are waiting"
          description: "Events were read, but no broker has acknowledged any. Run pgoutbox status to find the cause."
          runbook_url: docs/runbooks/nothing-delivered.md
  - name: pgoutbox-delivery
    rules:
      - alert: PgoutboxBacklog
        expr: |
          pgoutbox_window_events > 10000
          unless
          min without (sink) (max_over_time(pgoutbox_sink_paused[1m])) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }} holds {{ $value }} unsettled events"
          description: "Events are written faster than the brokers acknowledge them. Check broker health and throughput."
          runbook_url: docs/runbooks/backlog.md
      - alert: PgoutboxBrokerBlocked
        expr: |
          pgoutbox_sink_blocked == 1
          and
          pgoutbox_sink_connected == 1
          unless
          pgoutbox_sink_paused == 1
        for: 15s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: sink {{ $labels.sink }} or one of its destinations is blocked"
          description: "The broker is connected but is not accepting events. Check for a full queue, too few replicas, a resource alarm or a missing topic."
          runbook_url: docs/runbooks/broker-blocked.md
      - alert: PgoutboxPublishErrors
        expr: 60 * sum by (namespace, job, instance, relay, shard) (rate(pgoutbox_events_failed_total[2m]) unless ignoring (reason) pgoutbox_sink_paused == 1) > 10
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: {{ $value | humanize }} failed deliveries per minute"
          description: "Failed deliveries are retried in order. See pgoutbox_events_failed_total for the sink and error code."
          runbook_url: docs/runbooks/publish-errors.md
      - alert: PgoutboxLag
        expr: pgoutbox_lag_seconds > 300
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: the Cassandra group is {{ $value | humanizeDuration }} behind"
          description: "The lag excludes the configured delay. Run pgoutbox status to see the cause."
          runbook_url: docs/runbooks/lag.md
      - alert: PgoutboxParked
        expr: (pgoutbox_parked_events - pgoutbox_paused_parked_events or pgoutbox_parked_events) > 0
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: {{ $value }} events are parked"
          description: "Undeliverable events are blocking their ordering keys; other keys continue. Run pgoutbox parked list to see the causes."
          runbook_url: docs/runbooks/parked.md
      - alert: PgoutboxParkingFull
        expr: pgoutbox_parked_share > 0.8
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.relay }}: the parked events table is {{ $value | humanizePercentage }} full"
          description: "At the limit, undeliverable events wait in memory and WAL accumulates."
          runbook_url: docs/runbooks/parking-full.md
      - alert: PgoutboxDeadEvents
        expr: pgoutbox_dead_events > 0
        for: 15s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: {{ $value }} rejected events are dead in the table"
          description: "Consumers do not get these events, and later events of their keys pass them."
          runbook_url: docs/runbooks/dead-events.md
      - alert: PgoutboxPartitionsChanged
        expr: pgoutbox_partitions_changed == 1
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: a topic of sink {{ $labels.sink }} changed its partition count"
          description: "Keys now map to different partitions, and Kafka does not order records across partitions."
          runbook_url: docs/runbooks/partitions-changed.md
      - alert: PgoutboxTopicRecreated
        expr: pgoutbox_topics_recreated == 1
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: a topic or exchange of sink {{ $labels.sink }} was recreated or truncated"
          description: "Consumers may miss delivered events. Run pgoutbox status for the name and the resend command."
          runbook_url: docs/runbooks/topic-recreated.md
      - alert: PgoutboxPartitionMissing
        expr: pgoutbox_missing_partitions > 0
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: {{ $value }} outbox tables have no partition for tomorrow"
          description: "The relay failed to create partitions in advance. Tomorrow's rows will go to the default partition."
          runbook_url: docs/runbooks/partition-missing.md
      - alert: PgoutboxUnaccountedRows
        expr: pgoutbox_unaccounted_rows > 0
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.relay }}: processed rows without a receipt: {{ $value }}"
          description: "These rows count as processed but may never have been sent. `pgoutbox audit` lists them, and resends or accepts them."
          runbook_url: docs/runbooks/unaccounted-rows.md
      - alert: PgoutboxIncompleteKeys
        expr: pgoutbox_incomplete_keys > 0
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: keys that may end on an old event: {{ $value }}"
          description: "`pgoutbox status` names the keys and the cause, and `pgoutbox resend --incomplete` repairs them."
          runbook_url: docs/runbooks/incomplete-keys.md
      - alert: PgoutboxAuditOverdue
        expr: pgoutbox_audit_lag_seconds > 86400
        for: 60m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: the audit is more than a day behind"
          description: "Receipts do not expire until their rows are audited. `pgoutbox audit` names a table that cannot be read."
          runbook_url: docs/runbooks/audit-overdue.md
      - alert: PgoutboxScheduleOverdue
        expr: |
          pgoutbox_schedule_overdue_seconds > 300
          unless
          min without (sink) (max_over_time(pgoutbox_sink_paused[1m])) == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: scheduled events are overdue"
          description: "The events wait in their schedule table. `pgoutbox status` names the table and the cause."
          runbook_url: docs/runbooks/schedule.md
      - alert: PgoutboxScheduleFailed
        expr: pgoutbox_schedule_errors > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: scheduled events cannot enter the outbox"
          description: "The events wait in their schedule table. `pgoutbox status` names the table and the cause."
          runbook_url: docs/runbooks/schedule.md
      - alert: PgoutboxUnreadBuckets
        expr: pgoutbox_unread_buckets > 0
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.relay }}: Cassandra buckets with unread rows: {{ $value }}"
          description: "The partition or bucket of these rows does not follow the configuration. `pgoutbox audit` lists them, and resends or accepts them."
          runbook_url: docs/runbooks/unread-buckets.md
      - alert: PgoutboxPauseForgotten
        expr: max by (namespace, job, relay) (pgoutbox_indefinite_pause_seconds) > 3600
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: a sink has been paused for over an hour, with no expiry"
          description: "Its events accumulate. `pgoutbox status` shows who paused it and why, and `pgoutbox resume` ends the pause."
          runbook_url: docs/runbooks/pause-forgotten.md
      - alert: PgoutboxReloadRefused
        expr: pgoutbox_reload_refused == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: a reload of the configuration was refused"
          description: "The relay keeps its previous configuration, and its next start may fail. `pgoutbox reload` shows the error."
          runbook_url: docs/runbooks/reload-refused.md
  - name: pgoutbox-slot
    rules:
      - alert: PgoutboxSlotLagBytes
        expr: pgoutbox_slot_confirmed_lag_bytes > 1073741824
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }} is {{ $value | humanize1024 }}B of WAL behind"
          description: "The confirmed position is lagging behind the end of the WAL."
          runbook_url: docs/runbooks/slot-lag-bytes.md
      - alert: PgoutboxSlotLagSeconds
        expr: |
          pgoutbox_slot_lag_seconds > 300
          unless
          min without (sink) (max_over_time(pgoutbox_sink_paused[1m])) == 1
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }} is {{ $value | humanizeDuration }} behind"
          description: "Lag is the age of the oldest unconfirmed commit, including commits that the relay has not read."
          runbook_url: docs/runbooks/slot-lag-seconds.md
      - alert: PgoutboxSlotExhaustion
        expr: pgoutbox_slot_seconds_to_exhaustion < 21600 unless ignoring (status) pgoutbox_slot_wal_status{status="lost"} == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: the slot may be lost in {{ $value | humanizeDuration }}"
          description: "At the current WAL growth rate, the slot will exceed max_slot_wal_keep_size and be invalidated."
          runbook_url: docs/runbooks/slot-exhaustion.md
      - alert: PgoutboxSlotExhaustionImminent
        expr: pgoutbox_slot_seconds_to_exhaustion < 3600 unless ignoring (status) pgoutbox_slot_wal_status{status="lost"} == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.relay }}: the slot may be lost in {{ $value | humanizeDuration }}"
          description: "At the current WAL growth rate, the slot will exceed max_slot_wal_keep_size. Raise the limit now, then find the cause."
          runbook_url: docs/runbooks/slot-exhaustion.md
      - alert: PgoutboxDiskExhaustion
        expr: pgoutbox_slot_seconds_to_full_disk < 21600
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: the WAL will fill its volume in {{ $value | humanizeDuration }}"
          description: "PostgreSQL shuts down when it cannot write WAL."
          runbook_url: docs/runbooks/disk-exhaustion.md
      - alert: PgoutboxDiskExhaustionImminent
        expr: pgoutbox_slot_seconds_to_full_disk < 3600
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.relay }}: the WAL will fill its volume in {{ $value | humanizeDuration }}"
          description: "PostgreSQL shuts down when it cannot write WAL. Add disk space now, then find the cause."
          runbook_url: docs/runbooks/disk-exhaustion.md
      - alert: PgoutboxWalUnlimited
        expr: |
          pgoutbox_slot_retained_wal_bytes > 10737418240
          unless
          pgoutbox_slot_safe_wal_bytes
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: the slot retains {{ $value | humanize1024 }}B of WAL with no limit set"
          description: "max_slot_wal_keep_size is not set, so WAL can fill the disk and shut down PostgreSQL."
          runbook_url: docs/runbooks/wal-unlimited.md
      - alert: PgoutboxSlotHoldsVacuum
        expr: pgoutbox_slot_catalog_xmin_age > 100000000
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: the slot has held back catalog vacuum for {{ $value | humanize }} transactions"
          description: "The system catalogs bloat, and PostgreSQL eventually rejects writes to prevent transaction ID wraparound."
          runbook_url: docs/runbooks/slot-holds-vacuum.md
      - alert: PgoutboxSlotInactive
        expr: |
          pgoutbox_slot_active == 0
          and on (namespace, job, instance, relay, shard)
          pgoutbox_monitor_up == 1
          unless on (namespace, job, instance, relay, shard)
          pgoutbox_backfilling == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: the slot is inactive"
          description: "No client is reading the slot, so WAL accumulates."
          runbook_url: docs/runbooks/slot-inactive.md
      - alert: PgoutboxPositionStuck
        expr: |
          pgoutbox_seconds_since_confirm > 600
          unless
          min without (sink) (max_over_time(pgoutbox_sink_paused[1m])) == 1
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: the confirmed position has stalled while WAL is growing"
          description: "PostgreSQL retains all WAL after the confirmed position, even if the relay reports ready."
          runbook_url: docs/runbooks/position-stuck.md
      - alert: PgoutboxTransactionHoldsSlot
        expr: pgoutbox_holding_transaction_seconds > 1800
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: a transaction open for {{ $value | humanizeDuration }} is holding back the slot"
          description: "PostgreSQL retains all WAL written since the transaction began, regardless of the relay's progress."
          runbook_url: docs/runbooks/transaction-holds-slot.md
      - alert: PgoutboxMonitorDown
        expr: pgoutbox_monitor_up == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }} cannot monitor its slot"
          description: "Slot metrics and alerts are stale or missing."
          runbook_url: docs/runbooks/monitor-down.md
  # Every relay of a set reports the same value, so these rules aggregate them into one alert.
  - name: pgoutbox-shards
    rules:
      - alert: PgoutboxShardInactive
        expr: max by (namespace, job, relay) (pgoutbox_inactive_shards) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.relay }}: shards without a running relay: {{ $value }}"
          description: "The events of these shards are not delivered, and their slots retain WAL. Run pgoutbox status to identify them."
          runbook_url: docs/runbooks/shard-inactive.md
      - alert: PgoutboxReshardUnfinished
        expr: max by (namespace, job, relay) (pgoutbox_resharding) == 1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: a reshard is unfinished"
          description: "Its unused slots retain WAL. Run pgoutbox reshard again to finish or cancel it."
          runbook_url: docs/runbooks/reshard-unfinished.md
      - alert: PgoutboxMultiplePrimaries
        expr: pgoutbox_other_primaries > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.relay }}: the URL lists more than one primary"
          description: "Events committed on the other primary are not delivered. Run pgoutbox check to name it."
          runbook_url: docs/runbooks/multiple-primaries.md
      - alert: PgoutboxSlotNotSynchronized
        expr: pgoutbox_slot_unsynchronized_standbys > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: standbys without a valid copy of the slot: {{ $value }}"
          description: "Promoting such a standby loses the slot. Run pgoutbox check for the cause."
          runbook_url: docs/runbooks/slot-not-synchronized.md
  # The supervisor of a directory of relays exports these metrics.
  - name: pgoutbox-fleet
    rules:
      - alert: PgoutboxRelayRefused
        expr: pgoutbox_fleet_relay_state{state="refused"} == 1
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.relay }} is not running, because its file was refused"
          description: "Nothing is delivered, and an existing slot retains WAL. `pgoutbox config validate` shows the error."
          runbook_url: docs/many-relays.md#a-relay-is-refused
      - alert: PgoutboxRelayRefused
        expr: |
          pgoutbox_fleet_relay_file_refused == 1
          unless ignoring (state)
          pgoutbox_fleet_relay_state{state="refused"} == 1
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: its changed file was refused"
          description: "The relay keeps its previous configuration, but will not start after a restart of the supervisor. `pgoutbox config validate` shows the error."
          runbook_url: docs/many-relays.md#a-relay-is-refused
      - alert: PgoutboxRelayRestarting
        expr: |
          increase(pgoutbox_fleet_relay_restarts_total[10m]) >= 3
          and ignoring (state)
          pgoutbox_fleet_relay_state{state=~"starting|running|restarting"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.relay }} keeps restarting"
          description: "It has exited at least three times in ten minutes. The supervisor's log has the cause, and `pgoutbox check` tests the relay."
          runbook_url: docs/many-relays.md#a-relay-keeps-restarting
      - alert: PgoutboxRelayRemoved
        expr: pgoutbox_fleet_relay_state{state="removed"} == 1
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.relay }}: its file was removed, but the relay was not dropped"
          description: "Its slot still retains WAL. Put the file back, run `pgoutbox drop`, and remove the file again."
          runbook_url: docs/many-relays.md#a-relay-was-removed
      - alert: PgoutboxFleetUnreadable
        expr: pgoutbox_fleet_directory_problem == 1
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot apply its directory of relays"
          description: "The directory is unreadable or empty, or `_fleet.yaml` was refused. The relays keep running, but no change is applied."
          runbook_url: docs/many-relays.md#the-directory-cannot-be-applied
