//! What a relay reports to those who ask: put together here, published by its parts.
//!
//! Ages are computed when they are asked for. A relay that is stuck publishes nothing new, and its ages
//! must grow all the same.

mod alert_status;
mod gaps;
mod readings;
mod figures;
mod explanation;
mod gauges;
mod headline;
mod line;
mod lines;
mod problem;
mod source;

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::certificate::ServerCertificate;
use crate::config::Config;
use crate::postgres::monitor::SlotReport;
use crate::primitives::lsn::Lsn;
use crate::primitives::metrics::Metrics;
use crate::primitives::timestamp::Timestamp;
use crate::relay::control::Desk;
use crate::relay::report::journal::Journal;
use crate::relay::report::liveness::Liveness;
use crate::relay::report::state::{RelayStatus, State};

pub use crate::relay::report::journal::Tone;
pub use alert_status::AlertStatus;
pub use explanation::Explanation;
pub use gaps::{GapSummary, RankedGaps};
pub use headline::{Headline, WalRoom};
pub use line::StatusLine;
pub use lines::{lines, set_lines, slot_summary};
pub use problem::{Problem, ProblemKind, ProblemTracker};
pub use readings::{History, Moment, Readings};
pub use source::SourceIdentity;

/// A consumer group's status omits these fields, and its `monitor` has only those.
const POSTGRES_FIELDS: [&str; 5] =
    ["slot", "confirmed", "received", "confirmed_lag_bytes", "publication_gap"];
const GROUP_MONITOR_FIELDS: [&str; 4] = ["unread", "looked_at", "failure", "lag_seconds"];

/// Everything that can be asked about one relay.
#[derive(Clone, Debug)]
pub struct Status {
    /// The one in force.
    pub config: Arc<Config>,
    pub relay: watch::Receiver<RelayStatus>,
    pub slots: watch::Receiver<SlotReport>,
    pub metrics: Arc<Metrics>,
    pub liveness: Liveness,
    pub alerts: Arc<watch::Sender<Vec<AlertStatus>>>,
    /// Takes an operator's requests to the relay.
    pub desk: Desk,
    pub journal: Journal,
    pub problems: ProblemTracker,
    /// `None` for plain HTTP.
    pub certificate: Option<Arc<ServerCertificate>>,
}

impl Status {
    /// Whether the relay's loop turns.
    pub fn is_alive(&self) -> bool {
        self.liveness.is_alive()
    }

    pub fn relay(&self) -> RelayStatus {
        self.relay.borrow().clone()
    }

    pub fn slots(&self) -> SlotReport {
        self.slots.borrow().clone()
    }

    /// Takes the current states of the alert rules.
    pub fn show_alerts(&self, alerts: Vec<AlertStatus>) {
        self.alerts.send_replace(alerts);
    }

    /// The alert rules with their states, as a JSON object.
    pub fn alerts(&self) -> serde_json::Result<String> {
        let alerts = self.alerts.borrow().clone();
        serde_json::to_string_pretty(&AlertsAnswer { relay: self.config.name.clone(), alerts })
    }

    /// The metrics in Prometheus' text format.
    pub fn metrics(&self) -> Result<String, prometheus::Error> {
        self.metrics_at(Timestamp::now())
    }

    fn metrics_at(&self, now: Timestamp) -> Result<String, prometheus::Error> {
        // No gauge needs the readings that come from a `History`.
        let readings =
            Readings { relay: self.relay(), slot: self.slots(), time: now, ..Readings::default() };
        self.metrics.render(gauges::gauges(&readings)?)
    }

    fn pgoutput(&self) -> Option<PgoutputStatus> {
        let protocol = self.metrics.pgoutput_protocol.get();
        let is_shown = protocol > 0 && self.config.source.postgres()?.streams_large_transactions;
        is_shown
            .then(|| PgoutputStatus { protocol, fallbacks: self.metrics.protocol_fallbacks.get() })
    }

    /// The relay's status as a JSON object.
    pub fn json(&self) -> serde_json::Result<String> {
        let answer = self.answer();
        if answer.relay.group.is_none() {
            let source = SourceIdentity::of(&self.config);
            return serde_json::to_string_pretty(&PostgresStatus { answer, source });
        }
        let mut json = serde_json::to_value(answer)?;
        if let Some(fields) = json.as_object_mut() {
            fields.retain(|name, _| !POSTGRES_FIELDS.contains(&name.as_str()));
        }
        if let Some(fields) = json.get_mut("monitor").and_then(serde_json::Value::as_object_mut) {
            fields.retain(|name, _| GROUP_MONITOR_FIELDS.contains(&name.as_str()));
        }
        serde_json::to_string_pretty(&json)
    }

    pub fn answer(&self) -> StatusAnswer {
        let relay = self.relay();
        let monitor = self.slots();
        let now = Timestamp::now();
        let alerts = self.alerts.borrow();
        let answer = StatusAnswer {
            problems: Vec::new(),
            name: self.config.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_seconds: now.seconds_since(relay.started_at),
            events_received: self.metrics.events_received.get(),
            late_events: relay.group.as_ref().map(|_| self.metrics.late_events.get()),
            pgoutput: self.pgoutput(),
            overdue_rows: self.metrics.cleaning.overdue_rows.get().unsigned_abs(),
            confirmed_lag_bytes: confirmed_lag(&relay, &monitor),
            oldest_unacknowledged_seconds: oldest_age(&relay, now),
            monitor_age_seconds: monitor.lag.looked_at.map(|at| now.seconds_since(at)),
            alerts: alerts.iter().filter(|alert| alert.state == "firing").cloned().collect(),
            hint: match &relay.state {
                State::Halted { fix, .. } => fix.clone(),
                _ => None,
            },
            relay,
            monitor,
        };
        StatusAnswer { problems: self.problems.update(&answer), ..answer }
    }
}

/// The object that `/status` gives. What a relay of another version leaves out has its default.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct StatusAnswer {
    pub name: String,
    pub version: String,
    #[serde(flatten)]
    pub relay: RelayStatus,
    /// Deprecated alias of `fix`.
    pub hint: Option<String>,
    /// Since it began with the configuration in force.
    pub uptime_seconds: f64,
    /// Events that it has read in that time.
    pub events_received: u64,
    /// Rows that sweeps have found in that time; only with Cassandra.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub late_events: Option<u64>,
    /// Only while a slot is read with `large_transactions: stream`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pgoutput: Option<PgoutputStatus>,
    /// Expired rows that the last retention pass has kept.
    pub overdue_rows: u64,
    /// `None` if there is no slot, or the server has not reported anything yet.
    pub confirmed_lag_bytes: Option<u64>,
    /// `None` if nothing is unsettled.
    pub oldest_unacknowledged_seconds: Option<f64>,
    pub monitor: SlotReport,
    /// Since the monitor's last successful look; `None` before it.
    pub monitor_age_seconds: Option<f64>,
    /// The worst first.
    pub problems: Vec<Problem>,
    /// Those that fire.
    pub alerts: Vec<AlertStatus>,
}

/// The object that `/status` gives for a PostgreSQL source.
#[derive(Serialize)]
struct PostgresStatus {
    #[serde(flatten)]
    answer: StatusAnswer,
    source: Option<SourceIdentity>,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct PgoutputStatus {
    pub protocol: i64,
    /// From protocol 2 to 1, since the start or reload.
    pub fallbacks: u64,
}

/// The object that `/alerts` gives.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct AlertsAnswer {
    /// The relay's name.
    pub relay: String,
    /// Every rule with its state.
    pub alerts: Vec<AlertStatus>,
}

#[cfg(any(test, feature = "internals"))]
impl Status {
    /// For tests: of a relay `orders` with the sink `events`, of which nothing but `relay` is known.
    pub fn example(relay: watch::Receiver<RelayStatus>) -> Result<Self, prometheus::Error> {
        let config = "{name: orders, source: {postgres: {url: postgres://localhost/shop}}}";
        let config = Config::parse(config, None, &|_| None);
        let config = config.map_err(|error| prometheus::Error::Msg(error.to_string()))?;
        Ok(Self {
            config: Arc::new(config),
            relay,
            slots: watch::Sender::new(SlotReport::default()).subscribe(),
            metrics: Arc::new(Metrics::new("orders", ["events"])?),
            liveness: Liveness::new(),
            alerts: Arc::default(),
            desk: Desk::new().0,
            journal: Journal::default(),
            problems: ProblemTracker::default(),
            certificate: None,
        })
    }
}

/// `/metrics` of a relay that has not begun, for the tests of what is documented.
#[cfg(feature = "internals")]
pub fn metrics_at_start() -> String {
    let relay = watch::Sender::new(RelayStatus::default()).subscribe();
    let text = Status::example(relay).and_then(|status| status.metrics());
    text.unwrap_or_else(|error| error.to_string())
}

/// WAL bytes past the confirmed position, from the one that heard from the server last: the relay while it
/// streams, the monitor otherwise. While neither can hear it, nobody knows.
pub(crate) fn confirmed_lag(relay: &RelayStatus, slots: &SlotReport) -> Option<u64> {
    let of_slot = slots.slot.as_ref().and_then(|slot| slot.confirmed_lag_bytes);
    let is_gone = relay.slot.is_some() && slots.lag.looked_at.is_some() && slots.slot.is_none();
    let is_away = slots.lag.failure.is_some() && matches!(relay.state, State::Starting { .. });
    match of_slot {
        _ if is_away => None,
        Some(lag) if slots.wal_position > relay.received.lsn() => {
            Some(lag.min(slots.wal_position.bytes_since(relay.confirmed.lsn())))
        }
        None if is_gone || relay.received.lsn() == Lsn::ZERO => None,
        _ => Some(relay.confirmed_lag_bytes()),
    }
}

/// Seconds since the commit of the oldest unsettled event; `None` where there is none.
fn oldest_age(relay: &RelayStatus, now: Timestamp) -> Option<f64> {
    relay.oldest_unacknowledged.map(|commit| now.seconds_since(commit))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::monitor::SlotFigures;
    use crate::primitives::lsn::Lsn;
    use crate::relay::report::state::{BlockedDestination, SinkStatus, State};
    use crate::report::lag::LagReport;

    fn blocked() -> RelayStatus {
        RelayStatus {
            state: State::Blocked { reason: "topic `a` has no leader".to_owned() },
            confirmed: Lsn::new(1000).into(),
            received: Lsn::new(1500).into(),
            window_events: 3,
            oldest_unacknowledged: Some(Timestamp::from_micros(10_000_000)),
            sinks: vec![SinkStatus {
                name: "events".to_owned(),
                connected: true,
                blocked: vec![BlockedDestination {
                    fix: None,
                    destination: Some("a".to_owned()),
                    reason: "no leader".to_owned(),
                }],
                delivered: 7,
                ..SinkStatus::default()
            }],
            ..RelayStatus::default()
        }
    }

    fn status(relay: RelayStatus) -> (watch::Sender<RelayStatus>, Status) {
        let (sender, relay) = watch::channel(relay);
        (sender, Status::example(relay).unwrap())
    }

    #[tokio::test]
    async fn gauges_follow_the_status_as_it_is_now() {
        let (sender, status) = status(blocked());
        let text = status.metrics_at(Timestamp::from_micros(12_500_000)).unwrap();
        for line in [
            r#"pgoutbox_state{state="blocked",relay="orders"} 1"#,
            r#"pgoutbox_state{state="streaming",relay="orders"} 0"#,
            r#"pgoutbox_publication_gap{relay="orders"} 0"#,
            r#"pgoutbox_window_events{relay="orders"} 3"#,
            r#"pgoutbox_slot_confirmed_lag_bytes{relay="orders"} 500"#,
            r#"pgoutbox_oldest_unacknowledged_seconds{relay="orders"} 2.5"#,
            r#"pgoutbox_sink_connected{sink="events",relay="orders"} 1"#,
            r#"pgoutbox_sink_blocked{sink="events",relay="orders"} 1"#,
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in:\n{text}");
        }

        sender.send_replace(RelayStatus { state: State::Streaming, ..RelayStatus::default() });
        let text = status.metrics().unwrap();
        assert!(text.contains(r#"pgoutbox_state{state="blocked",relay="orders"} 0"#), "{text}");
        assert!(text.contains(r#"seconds{relay="orders"} 0"#), "{text}");
    }

    #[tokio::test]
    async fn the_lag_is_of_whoever_heard_from_the_server_last() {
        let monitor = |position, lag| SlotReport {
            wal_position: Lsn::new(position),
            slot: Some(SlotFigures { confirmed_lag_bytes: Some(lag), ..SlotFigures::default() }),
            ..SlotReport::default()
        };
        // No session yet, a session that hears more, one that was lost while the WAL went on, and one
        // that has confirmed since the monitor's look.
        for (confirmed, received, slots, lag) in [
            (0, 0, monitor(9000, 700), 700),
            (1000, 1500, monitor(1400, 900), 500),
            (1000, 1500, monitor(9000, 8000), 8000),
            (8500, 8500, monitor(9000, 8000), 500),
            (1000, 1500, SlotReport::default(), 500),
        ] {
            let confirmed = Lsn::new(confirmed);
            let received = Lsn::new(received);
            let relay = RelayStatus {
                confirmed: confirmed.into(),
                received: received.into(),
                ..RelayStatus::default()
            };
            assert_eq!(confirmed_lag(&relay, &slots), Some(lag), "{relay:?}");
        }
    }

    #[tokio::test]
    async fn the_age_of_the_oldest_event_grows_while_nothing_is_published() {
        let (_sender, status) = status(blocked());
        let relay = status.relay.borrow().clone();
        let age = |micros| oldest_age(&relay, Timestamp::from_micros(micros)).unwrap();
        assert!(age(30_000_000) > age(20_000_000));
    }

    #[tokio::test]
    async fn the_status_names_relay_version_and_sinks() {
        let (_sender, status) = status(blocked());
        let json: serde_json::Value = serde_json::from_str(&status.json().unwrap()).unwrap();
        assert_eq!(json["name"], "orders");
        assert_eq!(json["version"], env!("CARGO_PKG_VERSION"));
        assert_eq!(json["state"], "blocked");
        assert_eq!(json["confirmed_lag_bytes"], 500);
        assert_eq!(json["sinks"][0]["blocked"][0]["destination"], "a");
    }

    #[tokio::test]
    async fn the_age_of_the_monitors_look_is_of_this_moment() {
        let (_sender, mut status) = status(blocked());
        let age = |status: &Status| {
            let json: serde_json::Value = serde_json::from_str(&status.json().unwrap()).unwrap();
            json["monitor_age_seconds"].as_f64()
        };
        assert_eq!(age(&status), None);
        let a_minute_ago = Timestamp::from_micros(Timestamp::now().as_micros() - 60_000_000);
        let report = SlotReport {
            lag: LagReport { looked_at: Some(a_minute_ago), ..LagReport::default() },
            ..SlotReport::default()
        };
        status.slots = watch::Sender::new(report).subscribe();
        let age = age(&status).unwrap();
        assert!((60.0..90.0).contains(&age), "{age}");
    }
}
