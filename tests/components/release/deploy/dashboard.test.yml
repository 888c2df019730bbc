# The test cases of the dashboard's table of relays, in the format of `promtool test rules`.
#
# Each `expr` is the `refId` of one of the table's queries, which dashboard.rs puts in its place:
#   A  state: 0 streaming, 1 sink paused, 2 starting or stopping, 3 blocked, 4 shard inactive,
#      5 no active instance, 6 halted, 7 down
#   B  lag in seconds, or -1 if it is unknown
#   C  parked events, or -1 if their number is unknown
#   D  worst problem: 0 none, 1 info, 2 warning, 3 critical, 4 a critical cause of other alerts, 5 down
#
# The queries run after one hour. A series such as "1x1" is present then, and "1" has disappeared.
evaluation_interval: 1h
tests:
  - name: an active instance and its standby are one row
    interval: 1h
    input_series:
      - {series: 'pgoutbox_active{relay="orders", instance="a"}', values: "1x1"}
      - {series: 'pgoutbox_active{relay="orders", instance="b"}', values: "0x1"}
      - {series: 'pgoutbox_state{relay="orders", instance="a", state="halted"}', values: "0x1"}
      - {series: 'pgoutbox_state{relay="orders", instance="b", state="blocked"}', values: "1x1"}
      - {series: 'pgoutbox_slot_lag_seconds{relay="orders", instance="a"}', values: "2x1"}
      - {series: 'pgoutbox_slot_lag_seconds{relay="orders", instance="b"}', values: "3x1"}
      - {series: 'pgoutbox_parked_events{relay="orders", instance="a"}', values: "0x1"}
      - {series: 'pgoutbox_alert_firing{relay="orders", instance="a", alert="PgoutboxParked", severity="warning"}', values: "0x1"}
    promql_expr_test:
      - {expr: A, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: 0}]}
      - {expr: B, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: 3}]}
      - {expr: C, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: 0}]}
      - {expr: D, eval_time: 1h, exp_samples: [{labels: '{relay="orders", alert="no alert"}', value: 0}]}
  - name: a paused sink
    interval: 1h
    input_series:
      - {series: 'pgoutbox_active{relay="orders", instance="a"}', values: "1x1"}
      - {series: 'pgoutbox_sink_paused{relay="orders", instance="a", sink="events"}', values: "1x1"}
    promql_expr_test:
      - {expr: A, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: 1}]}
  - name: an active instance that is stopping
    interval: 1h
    input_series:
      - {series: 'pgoutbox_active{relay="orders", instance="a"}', values: "1x1"}
      - {series: 'pgoutbox_state{relay="orders", instance="a", state="stopping"}', values: "1x1"}
    promql_expr_test:
      - {expr: A, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: 2}]}
  - name: an unreachable broker outranks its consequences
    interval: 1h
    input_series:
      - {series: 'pgoutbox_active{relay="orders", instance="a"}', values: "1x1"}
      - {series: 'pgoutbox_state{relay="orders", instance="a", state="blocked"}', values: "1x1"}
      - {series: 'pgoutbox_alert_firing{relay="orders", instance="a", alert="PgoutboxNothingDelivered", severity="critical"}', values: "1x1"}
      - {series: 'pgoutbox_alert_firing{relay="orders", instance="a", alert="PgoutboxBrokerUnreachable", severity="critical"}', values: "1x1"}
      - {series: 'pgoutbox_alert_firing{relay="orders", instance="b", alert="PgoutboxBrokerUnreachable", severity="critical"}', values: "1x1"}
      - {series: 'pgoutbox_alert_firing{relay="orders", instance="a", alert="PgoutboxBacklog", severity="warning"}', values: "1x1"}
    promql_expr_test:
      - {expr: A, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: 3}]}
      - {expr: D, eval_time: 1h, exp_samples: [{labels: '{relay="orders", alert="PgoutboxBrokerUnreachable"}', value: 4}]}
  - name: the most severe alert is the worst problem
    interval: 1h
    input_series:
      - {series: 'pgoutbox_active{relay="orders", instance="a"}', values: "1x1"}
      - {series: 'pgoutbox_alert_firing{relay="orders", instance="a", alert="PgoutboxBacklog", severity="warning"}', values: "1x1"}
      - {series: 'pgoutbox_alert_firing{relay="orders", instance="a", alert="PgoutboxTableGap", severity="critical"}', values: "1x1"}
      - {series: 'pgoutbox_alert_firing{relay="orders", instance="a", alert="PgoutboxCustom", severity="info"}', values: "1x1"}
    promql_expr_test:
      - {expr: D, eval_time: 1h, exp_samples: [{labels: '{relay="orders", alert="PgoutboxTableGap"}', value: 3}]}
  - name: the Prometheus rules count too, once they fire
    interval: 1h
    input_series:
      - {series: 'pgoutbox_active{relay="orders", instance="a"}', values: "1x1"}
      - {series: 'ALERTS{relay="orders", instance="a", alertname="PgoutboxParked", severity="warning", alertstate="firing"}', values: "1x1"}
      - {series: 'ALERTS{relay="orders", instance="a", alertname="PgoutboxTableGap", severity="critical", alertstate="pending"}', values: "1x1"}
      - {series: 'ALERTS{relay="orders", instance="a", alertname="HostDown", severity="critical", alertstate="firing"}', values: "1x1"}
    promql_expr_test:
      - {expr: D, eval_time: 1h, exp_samples: [{labels: '{relay="orders", alert="PgoutboxParked"}', value: 2}]}
  - name: only a standby is left
    interval: 1h
    input_series:
      - {series: 'pgoutbox_active{relay="orders", instance="a"}', values: "1"}
      - {series: 'pgoutbox_active{relay="orders", instance="b"}', values: "0x1"}
      - {series: 'pgoutbox_parked_events{relay="orders", instance="a"}', values: "7"}
    promql_expr_test:
      - {expr: A, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: 5}]}
      - {expr: C, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: -1}]}
  - name: a halted relay
    interval: 1h
    input_series:
      - {series: 'pgoutbox_active{relay="orders", instance="a"}', values: "0x1"}
      - {series: 'pgoutbox_state{relay="orders", instance="a", state="halted"}', values: "1x1"}
      - {series: 'pgoutbox_alert_firing{relay="orders", instance="a", alert="PgoutboxNoRelayActive", severity="critical"}', values: "1x1"}
      - {series: 'pgoutbox_alert_firing{relay="orders", instance="a", alert="PgoutboxHalted", severity="critical"}', values: "1x1"}
    promql_expr_test:
      - {expr: A, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: 6}]}
      - {expr: B, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: -1}]}
      - {expr: C, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: -1}]}
      - {expr: D, eval_time: 1h, exp_samples: [{labels: '{relay="orders", alert="PgoutboxHalted"}', value: 4}]}
  - name: every instance is down
    interval: 1h
    input_series:
      - {series: 'pgoutbox_active{relay="orders", instance="a"}', values: "1"}
      - {series: 'pgoutbox_slot_lag_seconds{relay="orders", instance="a"}', values: "0"}
      - {series: 'ALERTS{relay="orders", alertname="PgoutboxNoRelayActive", severity="critical", alertstate="firing"}', values: "1x1"}
    promql_expr_test:
      - {expr: A, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: 7}]}
      - {expr: B, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: -1}]}
      - {expr: C, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: -1}]}
      - {expr: D, eval_time: 1h, exp_samples: [{labels: '{relay="orders", alert="no instance answers"}', value: 5}]}
  - name: a removed relay leaves the table after a day
    interval: 1h
    input_series:
      - {series: 'pgoutbox_active{relay="orders", instance="a"}', values: "1"}
    promql_expr_test:
      - {expr: A, eval_time: 25h, exp_samples: []}
      - {expr: B, eval_time: 25h, exp_samples: []}
      - {expr: C, eval_time: 25h, exp_samples: []}
      - {expr: D, eval_time: 25h, exp_samples: []}
  - name: shards add up their parked events, and show their worst lag and state
    interval: 1h
    input_series:
      - {series: 'pgoutbox_active{relay="orders", instance="a", shard="0"}', values: "1x1"}
      - {series: 'pgoutbox_active{relay="orders", instance="b", shard="1"}', values: "1x1"}
      - {series: 'pgoutbox_state{relay="orders", instance="b", shard="1", state="blocked"}', values: "1x1"}
      - {series: 'pgoutbox_slot_lag_seconds{relay="orders", instance="a", shard="0"}', values: "1x1"}
      - {series: 'pgoutbox_slot_lag_seconds{relay="orders", instance="b", shard="1"}', values: "40x1"}
      - {series: 'pgoutbox_parked_events{relay="orders", instance="a", shard="0"}', values: "3x1"}
      - {series: 'pgoutbox_parked_events{relay="orders", instance="b", shard="1"}', values: "4x1"}
      - {series: 'pgoutbox_parked_events{relay="orders", instance="c", shard="1"}', values: "4x1"}
    promql_expr_test:
      - {expr: A, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: 3}]}
      - {expr: B, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: 40}]}
      - {expr: C, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: 7}]}
  - name: a PostgreSQL shard without a relay
    interval: 1h
    input_series:
      - {series: 'pgoutbox_active{relay="orders", instance="a", shard="0"}', values: "1x1"}
      - {series: 'pgoutbox_inactive_shards{relay="orders", instance="a", shard="0"}', values: "1x1"}
    promql_expr_test:
      - {expr: A, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: 4}]}
  - name: a PostgreSQL shard that a reshard has removed
    interval: 1h
    input_series:
      - {series: 'pgoutbox_active{relay="orders", instance="a", shard="0"}', values: "1x1"}
      - {series: 'pgoutbox_inactive_shards{relay="orders", instance="a", shard="0"}', values: "0x1"}
      - {series: 'pgoutbox_active{relay="orders", instance="b", shard="1"}', values: "1"}
    promql_expr_test:
      - {expr: A, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: 0}]}
  - name: a Cassandra relay
    interval: 1h
    input_series:
      - {series: 'pgoutbox_active{relay="orders", instance="a"}', values: "1x1"}
      - {series: 'pgoutbox_active{relay="orders", instance="b"}', values: "0x1"}
      - {series: 'pgoutbox_lag_seconds{relay="orders", instance="a"}', values: "12x1"}
    promql_expr_test:
      - {expr: A, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: 0}]}
      - {expr: B, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: 12}]}
  - name: a Cassandra shard without a relay
    interval: 1h
    input_series:
      - {series: 'pgoutbox_active{relay="orders", instance="a", shard="0"}', values: "1x1"}
      - {series: 'pgoutbox_lag_seconds{relay="orders", instance="a", shard="0"}', values: "1x1"}
      - {series: 'pgoutbox_active{relay="orders", instance="b", shard="1"}', values: "1"}
      - {series: 'pgoutbox_lag_seconds{relay="orders", instance="b", shard="1"}', values: "1"}
    promql_expr_test:
      - {expr: A, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: 4}]}
  - name: a Cassandra relay that is down
    interval: 1h
    input_series:
      - {series: 'pgoutbox_active{relay="orders", instance="a"}', values: "1"}
      - {series: 'pgoutbox_lag_seconds{relay="orders", instance="a"}', values: "1"}
    promql_expr_test:
      - {expr: A, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: 7}]}
      - {expr: B, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: -1}]}
  - name: relays of one name in different namespaces or jobs stay apart
    interval: 1h
    input_series:
      - {series: 'pgoutbox_active{relay="orders", instance="a", namespace="shop", job="one"}', values: "1x1"}
      - {series: 'pgoutbox_active{relay="orders", instance="b", namespace="staging", job="one"}', values: "1"}
      - {series: 'pgoutbox_active{relay="orders", instance="c", namespace="shop", job="two"}', values: "0x1"}
      - {series: 'pgoutbox_slot_lag_seconds{relay="orders", instance="a", namespace="shop", job="one"}', values: "9x1"}
      - {series: 'pgoutbox_parked_events{relay="orders", instance="a", namespace="shop", job="one"}', values: "2x1"}
      - {series: 'pgoutbox_alert_firing{relay="orders", instance="a", alert="PgoutboxParked", severity="warning", namespace="shop", job="one"}', values: "1x1"}
    promql_expr_test:
      - expr: A
        eval_time: 1h
        exp_samples:
          - {labels: '{relay="orders", namespace="shop", job="one"}', value: 0}
          - {labels: '{relay="orders", namespace="staging", job="one"}', value: 7}
          - {labels: '{relay="orders", namespace="shop", job="two"}', value: 5}
      - expr: B
        eval_time: 1h
        exp_samples:
          - {labels: '{relay="orders", namespace="shop", job="one"}', value: 9}
          - {labels: '{relay="orders", namespace="staging", job="one"}', value: -1}
          - {labels: '{relay="orders", namespace="shop", job="two"}', value: -1}
      - expr: C
        eval_time: 1h
        exp_samples:
          - {labels: '{relay="orders", namespace="shop", job="one"}', value: 2}
          - {labels: '{relay="orders", namespace="staging", job="one"}', value: -1}
          - {labels: '{relay="orders", namespace="shop", job="two"}', value: -1}
      - expr: D
        eval_time: 1h
        exp_samples:
          - {labels: '{relay="orders", namespace="shop", job="one", alert="PgoutboxParked"}', value: 2}
          - {labels: '{relay="orders", namespace="staging", job="one", alert="no instance answers"}', value: 5}
          - {labels: '{relay="orders", namespace="shop", job="two", alert="no alert"}', value: 0}
  - name: a relay of a directory that has never started
    interval: 1h
    input_series:
      - {series: 'pgoutbox_fleet_relay_state{relay="orders", instance="a", state="refused"}', values: "1x1"}
    promql_expr_test:
      - {expr: A, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: 7}]}
      - {expr: B, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: -1}]}
      - {expr: C, eval_time: 1h, exp_samples: [{labels: '{relay="orders"}', value: -1}]}
      - {expr: D, eval_time: 1h, exp_samples: [{labels: '{relay="orders", alert="no instance answers"}', value: 5}]}
