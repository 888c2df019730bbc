//! The relay's own alerts.
//!
//! ```text
//!  status, slot report, metrics ─▶ readings ─▶ rules ─▶ latest alerts ─▶ a task for each receiver
//!                                  figures     state     who fires,      Alertmanager's API (v2),
//!                                  explanation           who is over     a webhook
//! ```
//!
//! Everything before the receivers is pure: no clock, no I/O. A receiver that cannot be reached costs
//! nothing except its own retries.

mod rule;
mod receiver;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};
use tracing::{error, info, warn};

use super::status::{AlertStatus, History, Moment, Readings, Status};
use crate::config::{AlertMetric, Config, ReceiverConfig, Severity};
use crate::primitives::failure::Failure;
use crate::primitives::metrics::Metrics;
use crate::primitives::timestamp::Timestamp;
use crate::relay::report::journal::{Journal, Tone};
use receiver::{Latest, has_new_fix};
use rule::{Alert, RuleState};

/// How often the rules are evaluated.
const INTERVAL: Duration = Duration::from_secs(1);

/// The alerts of one relay; they end when this is dropped.
#[derive(Debug)]
pub struct Alerts {
    latest: watch::Receiver<Latest>,
    _tasks: JoinSet<()>,
}

impl Alerts {
    /// Evaluates the rules of `config` from now on, in the current runtime. Alerts that fire in
    /// `before`, under the previous configuration, continue, or are over if their rule has gone.
    pub fn start(config: &Config, status: Status, before: Option<&Self>) -> Self {
        let metrics = Arc::clone(&status.metrics);
        let mut rules = RuleState::all(config);
        let mut latest = before.map_or_else(Latest::new, |it| it.latest.borrow().clone());
        latest.retain(|_, alert| alert.ends_at.is_none());
        rule::take_over(&mut rules, latest.values_mut(), Moment::now());
        latest.values().for_each(|alert| set_gauge(alert, &metrics));
        let (sender, latest) = watch::channel(latest);
        let config = Arc::new(config.clone());
        let mut tasks = JoinSet::new();
        for receiver in config.alerts.receivers.clone() {
            let config = Arc::clone(&config);
            let metrics = Arc::clone(&metrics);
            tasks.spawn(receiver::serve(config, receiver, latest.clone(), metrics));
        }
        tasks.spawn(evaluate(rules, status, metrics, sender));
        Self { latest, _tasks: tasks }
    }
}

/// Every rule of `config`, for when no relay reports their states.
pub fn rules(config: &Config) -> Vec<AlertStatus> {
    let statuses = RuleState::all(config).into_iter().map(|rule| rule.status());
    statuses.map(|status| AlertStatus { state: "unknown".into(), ..status }).collect()
}

async fn evaluate(
    mut rules: Vec<RuleState>,
    status: Status,
    metrics: Arc<Metrics>,
    latest: watch::Sender<Latest>,
) {
    let mut history = History::default();
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let now = Moment::now();
        let is_active = metrics.active.get() == 1;
        let readings = Readings {
            missing_partitions: metrics.cleaning.missing_partitions.get(),
            ..history.read(status.relay(), status.slots(), is_active, metrics.failures(), now)
        };
        // Computed for the rules, but worth a gauge too.
        metrics.seconds_since_confirm.set(readings.since_confirm);
        let changed: Vec<Alert> =
            rules.iter_mut().filter_map(|rule| rule.evaluate(&readings, now)).collect();
        for alert in &changed {
            log(alert);
            note(alert, &status.journal);
            set_gauge(alert, &metrics);
        }
        status.show_alerts(rules.iter().map(RuleState::status).collect());
        latest.send_if_modified(|latest| {
            // Firing alerts have new figures every second, for which no receiver needs to wake up. A new fix is different.
            let firing: Vec<Alert> = rules.iter().filter_map(|rule| rule.alert.clone()).collect();
            let is_news =
                !changed.is_empty() || firing.iter().any(|alert| has_new_fix(alert, latest));
            latest.extend(changed.into_iter().chain(firing).map(|it| (it.labels.clone(), it)));
            is_news
        });
    }
}

fn set_gauge(alert: &Alert, metrics: &Metrics) {
    let labels = [alert.name.as_str(), alert.severity.name()];
    metrics.alerts.firing.with_label_values(&labels).set(i64::from(alert.ends_at.is_none()));
}

fn log(Alert { name, severity, annotations, ends_at, .. }: &Alert) {
    let text = |annotation| annotations.get(annotation).map_or("", String::as_str);
    let description = text("description");
    let fix = text("fix");
    let runbook = text("runbook_url");
    let level = severity.name();
    match severity {
        _ if ends_at.is_some() => {
            info!(alert = name, severity = level, description, "alert resolved");
        }
        Severity::Critical => {
            error!(alert = name, severity = level, description, fix, runbook, "alert firing");
        }
        Severity::Warning => {
            warn!(alert = name, severity = level, description, fix, runbook, "alert firing");
        }
        Severity::Info => {
            info!(alert = name, severity = level, description, fix, runbook, "alert firing");
        }
    }
}

fn note(Alert { name, severity, annotations, ends_at, .. }: &Alert, journal: &Journal) {
    let summary = annotations.get("summary").map_or("", String::as_str);
    match severity {
        _ if ends_at.is_some() => journal.note(Tone::Good, format!("alert {name} resolved")),
        Severity::Critical => journal.note(Tone::Bad, format!("alert {name}: {summary}")),
        _ => journal.note(Tone::Warning, format!("alert {name}: {summary}")),
    }
}

/// Sends a test alert to every receiver of `config`, first firing and then resolved.
pub async fn send_test(config: &Config) -> Vec<(&ReceiverConfig, Result<(), Failure>)> {
    let firing = test_alert(config);
    let mut results = Vec::new();
    for receiver in &config.alerts.receivers {
        let mut result = receiver::send(config, receiver, &[&firing]).await;
        if result.is_ok() {
            let resolved = Alert { ends_at: Some(Timestamp::now()), ..firing.clone() };
            result = receiver::send(config, receiver, &[&resolved]).await;
        }
        results.push((receiver, result));
    }
    results
}

fn test_alert(config: &Config) -> Alert {
    let name = "PgoutboxTest";
    let severity = Severity::Info;
    let summary = format!("relay `{}`: test alert, no action required", config.name);
    let description = "sent by `pgoutbox alerts test`".to_owned();
    Alert {
        name: name.to_owned(),
        severity,
        metric: AlertMetric::Halted.name(),
        value: 0.0,
        labels: rule::labels(config, name, severity),
        annotations: BTreeMap::from([("summary", summary), ("description", description)]),
        starts_at: Timestamp::now(),
        ends_at: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documentation_has_every_default_rule_and_its_runbook() {
        let text = "source: {postgres: {url: postgres://localhost/shop}}";
        let config = Config::parse(text, None, &|_| None).unwrap();
        let page = include_str!("../../docs/alerts.md");
        for AlertStatus { name, metric, rule, severity, runbook_url, .. } in rules(&config) {
            let url = runbook_url.unwrap();
            let runbook = url.strip_prefix("docs/").unwrap();
            let line = format!("| [`{name}`]({runbook}) | `{metric}` | {rule} | {severity} |");
            assert!(page.contains(&line), "docs/alerts.md lacks: {line}");
        }
    }
}
