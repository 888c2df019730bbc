//! Assembles the status, metrics and alert states of a relay for the HTTP endpoint and the alerts.
//! The inputs come from the relay itself and from the [monitor](super).
//!
//! Ages are computed for each request, because they must keep growing while a stuck relay reports
//! nothing new.
//!
//! The submodules share these terms and fields:
//!
//! - A text *states* a failure if it quotes that failure's error. `StatedFailures` lists the
//!   failures that a text has stated, so that no error is repeated.
//! - A `Tone` is a severity, which selects a color. An `Advice` is a cause together with its fix.
//! - `relay.blocked_by` is the oldest unsettled event, and `relay.parked.waiting` counts the held
//!   events. In a sink's list `blocked`, an entry without a destination stands for the whole sink.
//! - A gap has a `fix` only if it needs an operator, and concerns the whole slot if it has no
//!   `table`. `monitor.holding` lists the open transactions that hold the slot back, oldest first.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `alert_status` | Defines how an alert rule and its state are shown |
//! | `reload` | Tracks the attempts to reload the configuration |
//! | `gaps` | Ranks, counts and describes gaps |
//! | `held_tables` | Finds the tables whose events wait under a column hold |
//! | `pauses` | Separates what a pause explains from the rest of the status, for the alert rules |
//! | `readings` | Defines the input of gauges and alert rules, its `History` of earlier values, and the `Moment` at which it is taken |
//! | `figures` | Defines the metrics that alert rules can check |
//! | `explanation` | Composes the text of a firing alert from its symptom and its cause |
//! | `gauges` | Builds the gauges of `/metrics` |
//! | `headline` | Summarizes the relay's condition, and how close its retained WAL is to a limit, for the web UI |
//! | `line`, `lines` | Define one line of a report, and turn a status into such lines |
//! | `problem` | Ranks the relay's current problems, each with its cause, effect and fix |
//! | `attention` | Lists what needs attention, including the problems, so that each failure is stated once |
//! | `instances` | Lists the instances, and defines what the active one tells the others |
//! | `source` | Identifies the relay's source, so that a command can check that it has reached the right relay |
//! | `redaction` | Removes the text from rows, for a client without the token |
//! | `audience` | Decides by its token whether a client is an operator |

mod alert_status;
mod reload;
mod gaps;
mod held_tables;
mod pauses;
mod readings;
mod figures;
mod explanation;
mod gauges;
mod headline;
mod line;
mod lines;
mod problem;
mod attention;
mod instances;
mod source;
mod redaction;
mod audience;

use std::sync::Arc;
use std::time::Duration;

pub use alert_status::{AlertStatus, FailingReceiver, FailingReceivers, FiringAlert};
pub use attention::{Attention, Consequence, MAX_LISTED_GAPS, Section, list_attention};
pub use audience::Audience;
pub use explanation::Explanation;
pub use gaps::{GapSummary, RankedGaps};
pub use headline::{Headline, WalUsage};
pub use instances::{ActiveStatus, InstanceStatus};
pub use line::StatusLine;
pub use lines::{ShortView, shard_set_lines, short_status_lines, slot_summary, status_lines};
use pgoutbox_config::{Config, Secret};
use pgoutbox_postgres::monitor::SlotReport;
use pgoutbox_postgres_store::extra_row::forwarding::RequestForwarder;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::metrics::{Metrics, UpkeepFailure};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::control::RequestSender;
use pgoutbox_relay::instances::{Fitness, InstanceChannel, InstanceEntry, UnsharedFault};
use pgoutbox_relay::ownership::Ownership;
use pgoutbox_relay::status::journal::Journal;
pub use pgoutbox_relay::status::journal::Tone;
use pgoutbox_relay::status::liveness::Liveness;
use pgoutbox_relay::status::state::{RelayStatus, State};
pub use problem::{Problem, ProblemKind, ProblemTracker};
pub use readings::{History, Moment, Readings};
pub use reload::{ReloadAccepted, ReloadCause, ReloadOutcome, ReloadReport, ReloadStatus, Reloads};
use serde::{Deserialize, Serialize};
pub use source::SourceIdentity;
use tokio::sync::watch;

use super::certificate::ServerCertificate;

/// The fields of `/status` that a Cassandra relay omits.
const POSTGRES_FIELDS: [&str; 5] =
    ["slot", "confirmed", "received", "confirmed_lag_bytes", "publication_gap"];

/// The only fields that `monitor` has in the `/status` of a Cassandra relay. `unread` describes the
/// undelivered stray rows.
const CASSANDRA_MONITOR_FIELDS: [&str; 4] = ["unread", "looked_at", "failure", "lag_seconds"];

/// The shared handles through which the current status of one relay is read.
#[derive(Clone, Debug)]
pub struct Status {
    pub config: Arc<Config>,
    /// When this process started its first relay. A reload starts another one.
    pub process_started_at: Timestamp,
    pub relay: watch::Receiver<RelayStatus>,
    pub monitor: watch::Receiver<SlotReport>,
    pub metrics: Arc<Metrics>,
    pub liveness: Liveness,
    /// The current state of every alert rule.
    pub alerts: Arc<watch::Sender<Vec<AlertStatus>>>,
    pub failing_receivers: FailingReceivers,
    /// Sends an operator's requests to the relay.
    pub requests: RequestSender,
    /// Sends an operator's requests to the active instance instead. It is `None` if the backend
    /// cannot do that.
    pub forwarder: Option<Arc<RequestForwarder>>,
    pub instances: InstanceChannel,
    /// The relay's recent history, which the web UI shows.
    pub journal: Journal,
    /// Derives the current problems, such as an unreachable sink, from a snapshot, and remembers
    /// when each began.
    pub problems: ProblemTracker,
    /// Requests a reload, and reports the latest attempt.
    pub reloads: Reloads,
    /// The endpoint's TLS certificate, or `None` for plain HTTP.
    pub certificate: Option<Arc<ServerCertificate>>,
    /// The token that this process keeps in memory.
    pub process_token: Secret,
}

impl Status {
    /// Whether the relay's main loop has run recently.
    pub fn is_alive(&self) -> bool {
        self.liveness.is_alive()
    }

    pub fn relay(&self) -> RelayStatus {
        self.relay.borrow().clone()
    }

    pub fn monitor_report(&self) -> SlotReport {
        self.monitor.borrow().clone()
    }

    pub fn set_alerts(&self, alerts: Vec<AlertStatus>) {
        self.alerts.send_replace(alerts);
    }

    /// Returns the body of `/alerts`: the alert rules with their states.
    pub fn alerts_json(&self, audience: Audience) -> serde_json::Result<String> {
        let mut alerts = self.alerts.borrow().clone();
        if audience == Audience::Public {
            alerts.iter_mut().for_each(redaction::redact_alert);
        }
        serde_json::to_string_pretty(&AlertsResponse { relay: self.config.name.clone(), alerts })
    }

    /// Returns the metrics in Prometheus' text format.
    pub fn metrics(&self) -> Result<String, prometheus::Error> {
        self.metrics_at(Timestamp::now())
    }

    fn metrics_at(&self, now: Timestamp) -> Result<String, prometheus::Error> {
        // `Readings` is the input of both the gauges and the alert rules. Its other fields, such as
        // the time since the last delivery, are used only by the rules, so they keep their
        // defaults here.
        let readings = Readings {
            relay: self.relay(),
            monitor: self.monitor_report(),
            time: now,
            reload: self.reloads.status(),
            ..Readings::default()
        };
        self.metrics.render(gauges::gauges(&readings)?)
    }

    /// Returns the pgoutput protocol in use, if the relay reads a slot with `large_transactions:
    /// stream`.
    fn pgoutput(&self) -> Option<PgoutputStatus> {
        // The gauge is 0 if no slot is being read.
        let protocol = self.metrics.pgoutput_protocol.get();
        let is_shown = protocol > 0 && self.config.source.postgres()?.streams_large_transactions;
        is_shown
            .then(|| PgoutputStatus { protocol, fallbacks: self.metrics.protocol_fallbacks.get() })
    }

    /// Returns the body of `/status`.
    pub fn json(&self, audience: Audience) -> serde_json::Result<String> {
        let snapshot = self.snapshot(audience);
        let is_postgres = snapshot.relay.consumer_group.is_none();
        if is_postgres {
            let source = SourceIdentity::of(&self.config);
            return serde_json::to_string_pretty(&PostgresStatus { answer: snapshot, source });
        }

        let mut json = serde_json::to_value(snapshot)?;
        if let Some(fields) = json.as_object_mut() {
            fields.retain(|name, _| !POSTGRES_FIELDS.contains(&name.as_str()));
        }
        if let Some(fields) = json.get_mut("monitor").and_then(serde_json::Value::as_object_mut) {
            fields.retain(|name, _| CASSANDRA_MONITOR_FIELDS.contains(&name.as_str()));
        }
        serde_json::to_string_pretty(&json)
    }

    /// Returns the status at this moment, with its ranked problems.
    pub fn snapshot(&self, audience: Audience) -> StatusSnapshot {
        let relay = self.relay();
        let monitor = self.monitor_report();
        let now = Timestamp::now();
        let is_cassandra = relay.consumer_group.is_some();
        let own_entry =
            InstanceEntry { state: (&relay.state).into(), ..self.instances.own_entry() };
        let roster = self.instances.roster();
        let fitness = self.instances.fitness_tracker().fitness;
        let awaits_only_holder =
            fitness == Fitness::Fit && relay.ownership == Ownership::Obstructed;
        let silent_holder = if awaits_only_holder { roster.silent() } else { None };
        let alerts = self.alerts.borrow();
        let mut snapshot = StatusSnapshot {
            instance: own_entry.name.clone(),
            instances: InstanceStatus::list(&own_entry, &roster),
            active: ActiveStatus::in_roster(&roster),
            silent_holder: silent_holder.map(|entry| entry.name.clone()),
            unshared_fault: match fitness {
                Fitness::Worse(unshared_fault) => Some(unshared_fault),
                _ => None,
            },
            problems: Vec::new(),
            attention: Vec::new(),
            failing_receivers: self.failing_receivers.list(),
            upkeep_failures: self.metrics.upkeep_failures.list(),
            name: self.config.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            process_started_at: Some(self.process_started_at),
            uptime_seconds: now.seconds_since(relay.started_at),
            events_received: self.metrics.events_received.get(),
            late_events: is_cassandra.then(|| self.metrics.late_events.get()),
            pgoutput: self.pgoutput(),
            overdue_rows: self.metrics.cleaning.overdue_rows.get().unsigned_abs(),
            confirmed_lag_bytes: confirmed_lag(&relay, &monitor),
            oldest_unacknowledged_seconds: oldest_unsettled_seconds(&relay, now),
            monitor_age_seconds: monitor.lag.looked_at.map(|at| now.seconds_since(at)),
            alerts: alerts.iter().filter(|alert| alert.state == "firing").cloned().collect(),
            reload: self.reloads.status(),
            database_fingerprint: self.database_fingerprint(),
            is_redacted: false,
            relay,
            monitor,
        };
        if audience == Audience::Public {
            redaction::redact_inputs(&mut snapshot);
        }
        snapshot.problems = self.problems.update(&snapshot);
        for problem in &mut snapshot.problems {
            problem.link_runbook(&self.config.alerts);
        }
        snapshot.attention = list_attention(&snapshot);
        // If this instance is the active one, use the new snapshot instead of its roster entry.
        if own_entry.is_active {
            snapshot.active = ActiveStatus::of(&snapshot);
        }
        snapshot
    }

    fn database_fingerprint(&self) -> Option<String> {
        let fingerprint = self.instances.stored_token().map_or_default(|it| it.fingerprint);
        self.config.source.has_stored_state().then_some(fingerprint)
    }
}

/// The status at one moment, as `/status` returns it. Commands also parse it from relays of other
/// versions, so a missing field gets its default.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct StatusSnapshot {
    pub name: String,
    pub version: String,
    #[serde(flatten)]
    pub relay: RelayStatus,
    /// When the process started. It is `None` in the status of a release that does not report it.
    pub process_started_at: Option<Timestamp>,
    /// The time since the start or the last reload.
    pub uptime_seconds: f64,
    /// The number of events read since the process started.
    pub events_received: u64,
    /// The number of rows that appeared after their time range was read, and that a later scan
    /// found. Only Cassandra has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub late_events: Option<u64>,
    /// This is set only while a slot is read with `large_transactions: stream`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pgoutput: Option<PgoutputStatus>,
    /// The number of expired rows that the last retention pass has kept.
    pub overdue_rows: u64,
    /// The WAL past the confirmed position. It is `None` without a slot, and until the server has
    /// reported a position.
    pub confirmed_lag_bytes: Option<u64>,
    /// The time since the commit of the oldest unsettled event, or `None` if all events are
    /// settled.
    pub oldest_unacknowledged_seconds: Option<f64>,
    pub monitor: SlotReport,
    /// The time since the monitor's last successful sample, or `None` before the first one.
    pub monitor_age_seconds: Option<f64>,
    /// The latest attempt to reload the configuration.
    pub reload: ReloadStatus,
    /// The current problems, the most severe first.
    pub problems: Vec<Problem>,
    /// The problems and whatever else needs attention, with each failure stated once. On a
    /// standby, this also includes the active instance's problems.
    pub attention: Vec<Attention>,
    /// The alerts that are firing.
    pub alerts: Vec<AlertStatus>,
    /// The [fingerprint](pgoutbox_relay::instances::StoredToken::fingerprint) of the relay's
    /// database. It is empty until the relay has read its token, and `None` without stored state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub database_fingerprint: Option<String>,
    /// Whether the text from rows is left out, because the client has not sent the token.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_redacted: bool,
    /// The name of the instance that answers.
    pub instance: String,
    /// The known instances of this relay, including the one that answers.
    pub instances: Vec<InstanceStatus>,
    /// The report of the active instance, whichever that is. It is `None` if none is known.
    pub active: Option<ActiveStatus>,
    /// The name of the instance that has gone silent, if only its hold on the stream keeps this
    /// one from taking over. The JSON shows this under `problems`.
    #[serde(skip)]
    pub silent_holder: Option<String>,
    /// Why this instance is worse than another, if it is. The JSON shows this under `problems`, or
    /// as the state's `reason`.
    #[serde(skip)]
    pub unshared_fault: Option<UnsharedFault>,
    /// The alert receivers that cannot be notified. The JSON lists them under `problems`.
    #[serde(skip)]
    pub failing_receivers: Vec<FailingReceiver>,
    /// Why rows cannot be marked or deleted. The JSON lists these failures under `problems`.
    #[serde(skip)]
    pub upkeep_failures: Vec<UpkeepFailure>,
}

impl StatusSnapshot {
    /// Returns the time of the status on the relay's clock, which may differ from this machine's.
    fn relay_clock_time(&self) -> Timestamp {
        let uptime = Duration::try_from_secs_f64(self.uptime_seconds).unwrap_or_default();
        let uptime_micros = i64::try_from(uptime.as_micros()).unwrap_or_default();
        Timestamp::from_micros(self.relay.started_at.as_micros().saturating_add(uptime_micros))
    }

    /// Returns the time since the process started, which is the period that the counters cover.
    pub fn process_uptime_seconds(&self) -> f64 {
        let start = self.process_started_at.unwrap_or(self.relay.started_at);
        self.relay_clock_time().seconds_since(start)
    }

    /// Returns the entries of [`Self::attention`] that belong to `section`.
    pub fn attention_in(&self, section: Section) -> impl Iterator<Item = &Attention> {
        self.attention.iter().filter(move |entry| entry.section == section)
    }

    /// Fills in the problems and what needs attention, as the relay does.
    #[cfg(test)]
    fn diagnosed(mut self) -> Self {
        self.problems = ProblemTracker::default().update(&self);
        // A fixed time keeps the expected texts stable.
        for problem in &mut self.problems {
            problem.since = Timestamp::default();
        }
        self.attention = list_attention(&self);
        self
    }
}

/// The body of `/status` for a PostgreSQL source.
#[derive(Serialize)]
struct PostgresStatus {
    #[serde(flatten)]
    answer: StatusSnapshot,
    source: Option<SourceIdentity>,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct PgoutputStatus {
    /// The version of the pgoutput protocol in use.
    pub protocol: i64,
    /// How often the relay has fallen back from protocol 2 to 1 since the process started.
    pub fallbacks: u64,
}

/// The body of `/alerts`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct AlertsResponse {
    /// The relay's name.
    pub relay: String,
    /// Every rule with its state.
    pub alerts: Vec<AlertStatus>,
}

#[cfg(any(test, feature = "internals"))]
impl Status {
    /// Creates a status for tests, of a relay named `orders` with the sink `events`. Everything but
    /// `relay` is empty.
    pub fn example(relay: watch::Receiver<RelayStatus>) -> Result<Self, prometheus::Error> {
        let config = "{name: orders, source: {postgres: {url: postgres://localhost/shop}}}";
        // The configuration has neither a file nor environment variables.
        let config = Config::parse(config, None, &|_| None);
        let config = config.map_err(|error| prometheus::Error::Msg(error.to_string()))?;
        let (request_sender, _) = RequestSender::new();
        Ok(Self {
            config: Arc::new(config),
            process_started_at: Timestamp::now(),
            relay,
            monitor: watch::Sender::new(SlotReport::default()).subscribe(),
            metrics: Arc::new(Metrics::new("orders", ["events"])?),
            liveness: Liveness::new(),
            alerts: Arc::default(),
            failing_receivers: FailingReceivers::default(),
            requests: request_sender,
            forwarder: None,
            instances: InstanceChannel::default(),
            journal: Journal::default(),
            problems: ProblemTracker::default(),
            reloads: Reloads::default(),
            certificate: None,
            process_token: Secret::new("example"),
        })
    }
}

/// Returns `/metrics` of a relay that has not started, for the tests that compare it with the
/// documentation.
#[cfg(feature = "internals")]
pub fn metrics_at_start() -> String {
    let relay = watch::Sender::new(RelayStatus::default()).subscribe();
    let text = Status::example(relay).and_then(|status| status.metrics());
    text.unwrap_or_else(|error| error.to_string())
}

/// Returns the bytes of WAL past the confirmed position. It uses the newer of two views of the
/// server: usually the relay's while that streams, and otherwise the monitor's. Returns `None`
/// without a slot, or while neither can reach the server.
pub(crate) fn confirmed_lag(relay: &RelayStatus, monitor: &SlotReport) -> Option<u64> {
    // A relay that has lost its connection is `Starting` again. If the monitor's queries fail too,
    // both views are outdated.
    let is_server_unavailable =
        monitor.lag.failure.is_some() && matches!(relay.state, State::Starting { .. });
    if is_server_unavailable {
        return None;
    }

    let sampled_lag = monitor.slot.as_ref().and_then(|slot| slot.confirmed_lag_bytes);
    let has_sample = monitor.lag.looked_at.is_some();
    let is_slot_missing = relay.slot.is_some() && has_sample && monitor.slot.is_none();
    let is_sample_newer = monitor.wal_position > relay.received.lsn();
    match sampled_lag {
        Some(lag) if is_sample_newer => {
            // The relay may have confirmed more since the sample.
            Some(lag.min(monitor.wal_position.bytes_since(relay.confirmed.lsn())))
        }
        // A received position of zero means that the relay has not heard from the server yet.
        None if is_slot_missing || relay.received.lsn() == Lsn::ZERO => None,
        _ => Some(relay.confirmed_lag_bytes()),
    }
}

/// Returns the seconds since the commit of the oldest unsettled event, if there is one.
fn oldest_unsettled_seconds(relay: &RelayStatus, now: Timestamp) -> Option<f64> {
    relay.oldest_unacknowledged.map(|commit| now.seconds_since(commit))
}

#[cfg(test)]
mod tests {
    use pgoutbox_postgres::monitor::SlotStatistics;
    use pgoutbox_primitives::lsn::Lsn;
    use pgoutbox_relay::status::state::{BlockedDestination, SinkStatus, State};
    use pgoutbox_report::lag::LagReport;

    use super::*;

    /// Returns a relay that is 500 bytes of WAL behind, and whose oldest unsettled event was
    /// committed 10 s after the Unix epoch.
    fn blocked_relay() -> RelayStatus {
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
                    destination: Some("a".to_owned()),
                    reason: "no leader".to_owned(),
                    ..BlockedDestination::default()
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
    async fn gauges_reflect_the_current_status() {
        let (sender, status) = status(blocked_relay());
        // At 12.5 s after the Unix epoch, the oldest event is 2.5 s old.
        let text = status.metrics_at(Timestamp::from_micros(12_500_000)).unwrap();
        for line in [
            r#"pgoutbox_active{relay="orders"} 0"#,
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

        let ownership = Ownership::Owner;
        sender.send_replace(RelayStatus {
            state: State::Streaming,
            ownership,
            ..RelayStatus::default()
        });
        let text = status.metrics().unwrap();
        assert!(text.contains(r#"pgoutbox_active{relay="orders"} 1"#), "{text}");
        assert!(text.contains(r#"pgoutbox_state{state="blocked",relay="orders"} 0"#), "{text}");
        // Without an unsettled event, the age of the oldest one is reported as 0.
        assert!(text.contains(r#"seconds{relay="orders"} 0"#), "{text}");
    }

    #[tokio::test]
    async fn the_confirmed_lag_comes_from_the_newer_view_of_the_server() {
        // `position` is the server's WAL position, and `lag` is the slot's lag in bytes.
        let monitor = |position, lag| SlotReport {
            wal_position: Lsn::new(position),
            slot: Some(SlotStatistics {
                confirmed_lag_bytes: Some(lag),
                ..SlotStatistics::default()
            }),
            ..SlotReport::default()
        };
        for (confirmed, received, report, expected_lag) in [
            // The relay has had no session yet.
            (0, 0, monitor(9000, 700), 700),
            // The relay has seen more WAL than the monitor.
            (1000, 1500, monitor(1400, 900), 500),
            // The relay has lost its session, and the WAL has grown.
            (1000, 1500, monitor(9000, 8000), 8000),
            // The relay has confirmed more since the monitor's sample.
            (8500, 8500, monitor(9000, 8000), 500),
            // The monitor has no sample.
            (1000, 1500, SlotReport::default(), 500),
        ] {
            let confirmed = Lsn::new(confirmed);
            let received = Lsn::new(received);
            let relay = RelayStatus {
                confirmed: confirmed.into(),
                received: received.into(),
                ..RelayStatus::default()
            };
            assert_eq!(confirmed_lag(&relay, &report), Some(expected_lag), "{relay:?}");
        }
    }

    #[tokio::test]
    async fn the_age_of_the_oldest_event_grows_without_a_status_update() {
        let (_sender, status) = status(blocked_relay());
        let relay = status.relay.borrow().clone();
        let age =
            |micros| oldest_unsettled_seconds(&relay, Timestamp::from_micros(micros)).unwrap();
        assert!(age(30_000_000) > age(20_000_000));
    }

    #[tokio::test]
    async fn the_status_names_relay_version_and_sinks() {
        let (_sender, status) = status(blocked_relay());
        let json: serde_json::Value =
            serde_json::from_str(&status.json(Audience::Operator).unwrap()).unwrap();
        assert_eq!(json["name"], "orders");
        assert_eq!(json["version"], env!("CARGO_PKG_VERSION"));
        assert_eq!(json["state"], "blocked");
        assert_eq!(json["confirmed_lag_bytes"], 500);
        assert_eq!(json["sinks"][0]["blocked"][0]["destination"], "a");
        assert_eq!(json["problems"][0]["runbook"], "docs/runbooks/nothing-delivered.md");
    }

    #[tokio::test]
    async fn the_age_of_the_monitors_sample_is_computed_for_each_request() {
        let (_sender, mut status) = status(blocked_relay());
        let age = |status: &Status| {
            let json: serde_json::Value =
                serde_json::from_str(&status.json(Audience::Operator).unwrap()).unwrap();
            json["monitor_age_seconds"].as_f64()
        };
        assert_eq!(age(&status), None);

        let a_minute_ago = Timestamp::from_micros(Timestamp::now().as_micros() - 60_000_000);
        let report = SlotReport {
            lag: LagReport { looked_at: Some(a_minute_ago), ..LagReport::default() },
            ..SlotReport::default()
        };
        status.monitor = watch::Sender::new(report).subscribe();
        let age = age(&status).unwrap();
        assert!((60.0..90.0).contains(&age), "{age}");
    }
}
