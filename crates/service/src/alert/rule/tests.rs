//! Tests how an alerting rule moves between inactive, pending and firing, and what its alerts
//! contain.

use std::borrow::Cow;
use std::time::Duration;

use pgoutbox_config::{AlertMetric, Bound, FleetMember};
use pgoutbox_postgres::monitor::{SlotReport, SlotStatistics};
use pgoutbox_postgres_store::TableGap;
use pgoutbox_relay::ownership::Ownership;
use pgoutbox_relay::status::state::{RelayStatus, SinkStatus, State};
use pgoutbox_report::lag::LagReport;
use proptest::prelude::*;

use super::*;

pub(in crate::alert) fn config() -> Config {
    let text =
        "{name: orders, source: {postgres: {url: postgres://localhost/shop, slot: orders_slot}}}";
    Config::parse(text, /* file */ None, /* env */ &|_| None).unwrap()
}

/// Returns a firing alert with this name, and with arbitrary other fields.
pub(in crate::alert) fn firing_alert(name: &str) -> Alert {
    Alert {
        name: name.to_owned(),
        severity: Severity::Warning,
        metric: AlertMetric::WindowEvents.name(),
        value: 11.0,
        labels: BTreeMap::from([("alertname".to_owned(), name.to_owned())]),
        annotations: BTreeMap::from([("summary", "eleven".to_owned())]),
        starts_at: Timestamp::from_micros(1),
        ends_at: None,
    }
}

/// Returns a rule that fires once the lag has been above 10 s for 2 s, and is resolved once the lag
/// has been at most 5 s for 2 s.
fn lag_rule() -> AlertRule {
    AlertRule {
        name: "Lag".to_owned(),
        metric: AlertMetric::SlotLagSeconds,
        bound: Bound::Above,
        threshold: 10.0,
        clear_threshold: 5.0,
        fire_after: Duration::from_secs(2),
        clear_after: Duration::from_secs(2),
        severity: Severity::Critical,
        labels: BTreeMap::from([("team".to_owned(), "shop".to_owned())]),
        runbook_url: Some("https://runbooks/lag".to_owned()),
    }
}

/// One rule with a simulated clock. Each `second` parameter is the time since `start`.
struct Fixture {
    rule: RuleState,
    start: Moment,
}

impl Fixture {
    fn new(rule: AlertRule) -> Self {
        let mut config = config();
        config.alerts.labels = BTreeMap::from([("env".to_owned(), "test".to_owned())]);
        config.alerts.rules = vec![rule];
        Self { rule: RuleState::all(&config).remove(0), start: Moment::now() }
    }

    fn moment(&self, second: f64) -> Moment {
        let micros = self.start.time.as_micros() + (second * 1e6) as i64;
        let instant = self.start.instant + Duration::from_secs_f64(second);
        Moment { instant, time: Timestamp::from_micros(micros) }
    }

    /// Evaluates the rule with a sample of this lag, where `None` means that the lag is unknown.
    /// Returns the alert if it has just fired or been resolved.
    fn evaluate_lag(&mut self, second: f64, lag_seconds: Option<f64>) -> Option<Alert> {
        // Any sampling time will do, but without one the report's values count as unknown.
        let looked_at = Some(Timestamp::from_micros(1));
        self.evaluate_slot(
            second,
            SlotReport {
                lag: LagReport { looked_at, lag_seconds, ..LagReport::default() },
                ..SlotReport::default()
            },
        )
    }

    /// Evaluates the rule with this report on the slot, for a relay that is halted because it has
    /// no broker.
    fn evaluate_slot(&mut self, second: f64, slot: SlotReport) -> Option<Alert> {
        let fix = Some("start the broker".to_owned());
        let state = State::Halted { reason: "no broker".to_owned(), fix };
        let relay = RelayStatus { state, ..RelayStatus::default() };
        let readings = Readings { relay, monitor: slot, ..Readings::default() };
        self.rule.evaluate(&readings, self.moment(second))
    }

    /// Evaluates the rule with one lag value per second. Returns for each the transition, `fired`
    /// or `resolved`, or else the rule's state.
    fn states_for_lags(&mut self, values: &[f64]) -> Vec<Cow<'static, str>> {
        let step =
            |(second, value): (usize, &f64)| match self.evaluate_lag(second as f64, Some(*value)) {
                None => self.rule.status().state,
                Some(Alert { ends_at: None, .. }) => "fired".into(),
                Some(_) => "resolved".into(),
            };
        values.iter().enumerate().map(step).collect()
    }

    fn summary(&self) -> &str {
        &self.rule.alert.as_ref().unwrap().annotations["summary"]
    }
}

#[test]
fn a_rule_fires_and_is_resolved_only_after_its_delays() {
    // The lag exceeds 10 from second 1, so the rule fires at second 3. It is back at 5 from second
    // 5, so the alert ends at second 7.
    let seen = Fixture::new(lag_rule())
        .states_for_lags(&[9.0, 11.0, 12.0, 13.0, 14.0, 5.0, 5.0, 4.0, 4.0]);
    let expected = [
        "inactive", "pending", "pending", "fired", "firing", "firing", "firing", "resolved",
        "inactive",
    ];
    assert_eq!(seen, expected);
}

#[test]
fn a_breach_shorter_than_the_firing_delay_never_fires() {
    let seen = Fixture::new(lag_rule()).states_for_lags(&[11.0, 11.0, 9.0, 11.0, 11.0, 10.0]);
    assert_eq!(seen, ["pending", "pending", "inactive", "pending", "pending", "inactive"]);
}

#[test]
fn a_rule_without_delays_fires_and_is_resolved_immediately() {
    let at_once =
        AlertRule { fire_after: Duration::ZERO, clear_after: Duration::ZERO, ..lag_rule() };
    assert_eq!(
        Fixture::new(at_once).states_for_lags(&[11.0, 6.0, 5.0]),
        ["fired", "firing", "resolved"]
    );
}

#[test]
fn a_below_rule_fires_under_its_threshold() {
    let below = AlertRule {
        bound: Bound::Below,
        threshold: 5.0,
        clear_threshold: 10.0,
        fire_after: Duration::ZERO,
        clear_after: Duration::ZERO,
        ..lag_rule()
    };
    let seen = Fixture::new(below).states_for_lags(&[5.0, 4.0, 9.0, 10.0]);
    assert_eq!(seen, ["inactive", "fired", "firing", "resolved"]);
}

#[test]
fn an_alert_has_its_labels_cause_and_fix() {
    let mut fixture = Fixture::new(lag_rule());
    fixture.evaluate_lag(0.0, Some(11.0));
    let alert = fixture.evaluate_lag(2.0, Some(12.0)).unwrap();
    let label = |name: &str| alert.labels[name].as_str();
    let labels = ["alertname", "severity", "relay", "slot", "team", "env"].map(label);
    assert_eq!(labels, ["Lag", "critical", "orders", "orders_slot", "shop", "test"]);
    let annotation = |name: &str| alert.annotations[name].as_str();
    assert_eq!(
        annotation("summary"),
        "No broker: the slot is 12s behind the server (relay `orders`)"
    );
    assert_eq!(
        annotation("description"),
        "no broker: the slot is 12s behind the server (rule: slot_lag_seconds \
         above 10s for 2s, clear at 5s)"
    );
    assert_eq!(annotation("fix"), "start the broker");
    assert_eq!(annotation("runbook_url"), "https://runbooks/lag");
    assert_eq!((alert.starts_at, alert.ends_at), (fixture.moment(2.0).time, None));
}

#[test]
fn an_alert_shows_the_latest_breaching_value_even_when_resolved() {
    let mut fixture = Fixture::new(AlertRule { fire_after: Duration::ZERO, ..lag_rule() });
    fixture.evaluate_lag(0.0, Some(11.0));
    fixture.evaluate_lag(1.0, Some(20.0));
    assert_eq!(fixture.summary(), "No broker: the slot is 20s behind the server (relay `orders`)");
    fixture.evaluate_lag(2.0, Some(1.0));
    let alert = fixture.evaluate_lag(4.0, Some(1.0)).unwrap();
    assert_eq!(
        alert.annotations["summary"],
        "No broker: the slot is 20s behind the server (relay `orders`)"
    );
    assert_eq!(alert.ends_at, Some(fixture.moment(4.0).time));
}

#[test]
fn an_unknown_metric_resets_a_pending_rule_and_keeps_an_alert_firing() {
    let mut fixture = Fixture::new(lag_rule());
    fixture.evaluate_lag(0.0, Some(11.0));
    assert_eq!(fixture.evaluate_lag(2.0, None), None);
    assert_eq!(fixture.rule.status().state, "inactive");
    fixture.evaluate_lag(3.0, Some(11.0));
    assert!(fixture.evaluate_lag(5.0, Some(11.0)).is_some());
    fixture.evaluate_lag(6.0, Some(1.0));
    // The unknown sample restarts `clear_after`, so the alert is resolved at second 10 instead
    // of 8.
    assert_eq!(fixture.evaluate_lag(7.0, None), None);
    assert_eq!(fixture.evaluate_lag(8.0, Some(1.0)), None);
    assert!(fixture.evaluate_lag(10.0, Some(1.0)).is_some());
}

#[test]
fn an_exhaustion_alert_is_resolved_when_the_slot_stops_approaching_the_wal_limit() {
    let rule = AlertRule {
        metric: AlertMetric::SlotSecondsToExhaustion,
        bound: Bound::Below,
        threshold: 5.0,
        clear_threshold: 10.0,
        fire_after: Duration::ZERO,
        ..lag_rule()
    };
    let mut fixture = Fixture::new(rule);
    // A sample without a forecast means that the time left is infinite, not that it is unknown.
    let with_seconds_left = |seconds_to_exhaustion| SlotReport {
        lag: LagReport { looked_at: Some(Timestamp::from_micros(1)), ..LagReport::default() },
        seconds_to_exhaustion,
        ..SlotReport::default()
    };
    assert!(fixture.evaluate_slot(0.0, with_seconds_left(Some(4.0))).is_some());
    fixture.evaluate_slot(1.0, with_seconds_left(None));
    assert!(fixture.evaluate_slot(3.0, with_seconds_left(None)).unwrap().ends_at.is_some());
    // The status omits an infinite value.
    assert_eq!(fixture.rule.status().value, None);
}

#[test]
fn a_reload_keeps_a_firing_alert_unless_its_rule_was_removed() {
    let mut before = Fixture::new(AlertRule { fire_after: Duration::ZERO, ..lag_rule() });
    let firing = before.evaluate_lag(0.0, Some(11.0)).unwrap();
    let mut after = Fixture::new(AlertRule { fire_after: Duration::from_secs(100), ..lag_rule() });
    let now = after.start;
    let mut alerts = [firing.clone(), firing_alert("Gone")];
    // The new rule takes over the alert that has the same labels. No rule matches the alert `Gone`,
    // so that is resolved.
    inherit_firing_alerts(std::slice::from_mut(&mut after.rule), alerts.iter_mut(), now);
    assert_eq!(alerts, [firing.clone(), Alert { ends_at: Some(now.time), ..firing_alert("Gone") }]);
    // The inherited alert does not fire a second time, and keeps its start time.
    assert_eq!(after.evaluate_lag(1.0, Some(12.0)), None);
    assert_eq!(after.rule.alert.as_ref().unwrap().starts_at, firing.starts_at);
    after.evaluate_lag(2.0, Some(1.0));
    assert!(after.evaluate_lag(4.0, Some(1.0)).unwrap().ends_at.is_some());
}

/// The default rules with a simulated clock.
struct DefaultRules {
    rules: Vec<RuleState>,
    now: Moment,
}

impl DefaultRules {
    /// `overrides` is the value of `alerts.rules`.
    fn with(overrides: &str) -> Self {
        let text = format!(
            "source: {{postgres: {{url: postgres://localhost/shop}}}}\nalerts: {{rules: {overrides}}}"
        );
        let config = Config::parse(&text, /* file */ None, /* env */ &|_| None).unwrap();
        Self { rules: RuleState::all(&config), now: Moment::now() }
    }

    /// Evaluates the rules for ten minutes. Returns the critical alerts that have begun to fire.
    fn pages(&mut self, readings: &Readings) -> Vec<String> {
        let mut changed = Vec::new();
        for _ in 0..60 {
            changed.extend(evaluate_all(&mut self.rules, readings, self.now));
            self.now.instant += Duration::from_secs(10);
        }
        changed.retain(|alert| alert.ends_at.is_none() && alert.severity == Severity::Critical);
        changed.into_iter().map(|alert| alert.name).collect()
    }
}

/// Returns the readings of a halted relay that has delivered nothing for an hour.
fn halted(ownership: Ownership) -> Readings {
    let state = State::Halted { reason: "a fault".to_owned(), fix: None };
    let lag = LagReport { looked_at: Some(Timestamp::from_micros(1)), ..LagReport::default() };
    Readings {
        relay: RelayStatus { state, ownership, ..RelayStatus::default() },
        monitor: SlotReport { lag, ..SlotReport::default() },
        seconds_since_delivery: 3600.0,
        ..Readings::default()
    }
}

/// Returns the readings of a relay whose only table was replaced. The slot omits that table's
/// events, so none of them waits in the window.
fn replaced_table() -> Readings {
    let mut readings = halted(Ownership::Owner);
    readings.seconds_since_delivery = 0.0;
    let reason = "the table is not published";
    readings.relay.state = State::Halted { reason: reason.to_owned(), fix: None };
    let gap = serde_json::json!({"reason": reason, "fix": "publish it"});
    readings.relay.publication_gap = Some(serde_json::from_value(gap).unwrap());
    readings.monitor.gaps = vec![TableGap { fix: Some("init".to_owned()), ..TableGap::default() }];
    readings
}

fn halted_with_wal_status(ownership: Ownership, status: &str) -> Readings {
    let mut readings = halted(ownership);
    let wal_status = Some(status.to_owned());
    readings.monitor.slot = Some(SlotStatistics { wal_status, ..SlotStatistics::default() });
    readings
}

#[test]
fn a_replaced_table_pages_once_and_what_outlasts_its_repair_pages_then() {
    let mut rules = DefaultRules::with("[]");
    let mut readings = replaced_table();
    assert_eq!(rules.pages(&readings), ["PgoutboxPublicationGap"]);

    readings.relay.publication_gap = None;
    readings.relay.state = State::Streaming;
    assert_eq!(rules.pages(&readings), ["PgoutboxTableGap"]);
}

#[test]
fn another_incident_pages_during_a_publication_gap() {
    let mut rules = DefaultRules::with("[]");
    let mut readings = replaced_table();
    assert_eq!(rules.pages(&readings), ["PgoutboxPublicationGap"]);

    readings.seconds_since_delivery = 3600.0;
    assert_eq!(rules.pages(&readings), ["PgoutboxNothingDelivered"]);

    readings.relay.state = State::Halted { reason: "a wrong password".to_owned(), fix: None };
    assert_eq!(rules.pages(&readings), ["PgoutboxHalted"]);
}

/// Returns the readings of a relay in `state`, whose monitor has seen that the slot is lost.
fn lost_slot(state: State) -> Readings {
    let mut readings = halted_with_wal_status(Ownership::Unowned, "lost");
    readings.relay.state = state;
    readings
}

#[test]
fn a_lost_slot_pages_once_whether_the_relay_or_the_monitor_sees_it_first() {
    let seen_by_relay = halted_with_wal_status(Ownership::Unowned, "reserved");
    let seen_by_monitor = lost_slot(State::default());
    let seen_by_both = halted_with_wal_status(Ownership::Unowned, "lost");

    // Either of them can also be the last to see the recovery.
    for first in [&seen_by_relay, &seen_by_monitor] {
        for last in [&seen_by_relay, &seen_by_monitor] {
            let mut rules = DefaultRules::with("[]");
            let pages = [first, &seen_by_both, last].map(|readings| rules.pages(readings));
            assert_eq!(pages.concat(), ["PgoutboxHalted"]);
        }
    }
}

#[test]
fn a_lost_slot_pages_once_with_its_fix_although_the_relay_does_not_halt() {
    let standby = State::Standby { holder: "another".to_owned() };
    for state in [State::default(), standby] {
        let mut readings = lost_slot(state);
        // The state is newer than the monitor's sample.
        readings.relay.state_since = Timestamp::from_micros(2);
        assert_eq!(DefaultRules::with("[]").pages(&readings), ["PgoutboxHalted"]);
        let fix = readings.explain(AlertMetric::Halted).fix.unwrap();
        assert!(fix.contains("recover"), "{fix}");
    }
}

#[test]
fn a_slot_that_is_lost_during_a_publication_gap_pages_once() {
    let mut rules = DefaultRules::with("[]");
    let mut readings = replaced_table();
    assert_eq!(rules.pages(&readings), ["PgoutboxPublicationGap"]);

    readings.monitor.slot = lost_slot(State::default()).monitor.slot;
    assert_eq!(rules.pages(&readings), ["PgoutboxHalted"]);
}

#[test]
fn a_lost_slot_that_has_been_replaced_since_the_sample_does_not_page_again() {
    let mut rules = DefaultRules::with("[]");
    let mut readings = lost_slot(State::default());
    assert_eq!(rules.pages(&readings), ["PgoutboxHalted"]);

    readings.relay.state = State::Streaming;
    readings.relay.state_since = Timestamp::from_micros(2);
    assert_eq!(readings.rule_value(AlertMetric::Halted), None);
    assert_eq!(rules.pages(&readings), Vec::<String>::new());
}

#[test]
fn a_slot_that_can_still_be_saved_pages_during_a_halt() {
    let readings = halted_with_wal_status(Ownership::Owner, "unreserved");
    let pages = DefaultRules::with("[]").pages(&readings);
    assert_eq!(pages, ["PgoutboxHalted", "PgoutboxWalStatusUnreserved"]);
}

#[test]
fn a_cause_that_may_not_page_holds_nothing_back() {
    for change in ["enabled: false", "for: 1h", "severity: warning", "labels: {team: dba}"] {
        let mut rules = DefaultRules::with(&format!("[{{publication_gap: {{{change}}}}}]"));
        let pages = rules.pages(&replaced_table());
        assert!(pages.iter().any(|name| name == "PgoutboxHalted"), "{change}: {pages:?}");
    }
}

#[test]
fn a_custom_rule_is_never_held_back() {
    let mut rules = DefaultRules::with("[{halted: {name: Mine, above: 0, severity: critical}}]");
    assert_eq!(rules.pages(&replaced_table()), ["PgoutboxPublicationGap", "Mine"]);
}

#[test]
fn an_unreachable_broker_holds_alerts_back_only_while_no_sink_is_connected() {
    let sink = |connected| SinkStatus { connected, ..SinkStatus::default() };
    let mut readings = Readings::default();
    readings.relay.sinks = vec![sink(false), sink(false)];
    let mut rules = DefaultRules::with("[]");
    assert_eq!(rules.pages(&readings), ["PgoutboxBrokerUnreachable"]);

    readings.relay.sinks = vec![sink(false), sink(true)];
    assert_eq!(rules.pages(&readings), ["PgoutboxNoRelayActive"]);
}

fn random_lag_seconds() -> impl Strategy<Value = Option<f64>> {
    // Nine in ten samples are whole numbers around the thresholds 5 and 10, and the others are
    // unknown.
    prop_oneof![9 => (0_u8..16).prop_map(|value| Some(f64::from(value))), 1 => Just(None)]
}

proptest! {
    #[test]
    fn an_alert_is_resolved_exactly_once_for_each_time_it_fired(
        readings in prop::collection::vec((random_lag_seconds(), 0_u8..4), 0..300),
        (fire_after, clear_after) in (0_u64..4, 0_u64..4),
    ) {
        let fire_after = Duration::from_secs(fire_after);
        let clear_after = Duration::from_secs(clear_after);
        let mut fixture = Fixture::new(AlertRule { fire_after, clear_after, ..lag_rule() });
        let mut second = 0.0;
        let mut is_firing = false;
        for (reading, elapsed_seconds) in readings {
            second += f64::from(elapsed_seconds);
            if let Some(change) = fixture.evaluate_lag(second, reading) {
                let fired = change.ends_at.is_none();
                prop_assert_ne!(fired, is_firing, "the same change twice");
                is_firing = fired;
                // An alert fires only above the threshold of 10, and is resolved only at 5 or below.
                let value = reading.unwrap();
                let is_past = if fired { value > 10.0 } else { value <= 5.0 };
                prop_assert!(is_past, "at {}", value);
            }
            prop_assert_eq!(fixture.rule.alert.is_some(), is_firing);
        }
    }

    #[test]
    fn a_value_between_clear_and_threshold_neither_fires_nor_resolves(
        is_firing in any::<bool>(),
        values in prop::collection::vec(6_u8..=10, 1..100),
    ) {
        let mut fixture = Fixture::new(AlertRule { fire_after: Duration::ZERO, ..lag_rule() });
        if is_firing {
            fixture.evaluate_lag(0.0, Some(11.0));
        }
        for (second, value) in values.into_iter().enumerate() {
            prop_assert_eq!(fixture.evaluate_lag(second as f64 + 1.0, Some(f64::from(value))), None);
        }
    }
}

#[test]
fn replicas_have_their_own_instance_label_unless_one_is_configured() {
    let instance = |config: &Config| {
        common_labels(config, /* rule name */ "a", Severity::Info)["instance"].clone()
    };
    let mut config = config();
    // The label includes the HTTP port, which is 7432 by default.
    assert_eq!(instance(&config), format!("{}:7432", host::name()));
    config.http_listen = None;
    assert_eq!(instance(&config), host::name());
    config.alerts.labels.insert("instance".to_owned(), "shared".to_owned());
    assert_eq!(instance(&config), "shared");
}

#[test]
fn the_generator_url_never_has_a_wildcard_address() {
    // The generator URL is Alertmanager's link back to the alert's sender. The pod's IP, or else
    // the host name, replaces 0.0.0.0 in it.
    let mut config = Config { http_listen: "0.0.0.0:80".parse().ok(), ..config() };
    assert_eq!(generator_url(&config).unwrap(), format!("http://{}:80/alerts", host::name()));
    config.pod_ip = "fd00::7".parse().ok();
    assert_eq!(generator_url(&config).unwrap(), "http://[fd00::7]:80/alerts");
}

#[test]
fn the_generator_url_of_a_member_leads_through_its_fleet() {
    let member = FleetMember { directory: "/relays".into(), name: "orders".to_owned() };
    let config = Config { member: Some(member), ..config() };
    assert_eq!(generator_url(&config).unwrap(), "http://127.0.0.1:7432/relays/orders/alerts");
}
