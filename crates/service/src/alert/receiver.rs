//! Sends alerts to one receiver, an Alertmanager or a webhook, for as long as the relay runs.
//!
//! An alert is sent immediately when it fires or is resolved. In addition, all firing alerts are
//! repeated at the interval `alerts.repeat`.

use std::collections::BTreeMap;
use std::time::Duration;

use pgoutbox_config::{Config, ReceiverConfig, ReceiverKind};
use pgoutbox_net::http_client::Peer;
use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{debug, info, warn};
use pgoutbox_primitives::timestamp::Timestamp;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::rule::{Alert, Labels, generator_url};
use crate::status::{FailingReceiver, Status};

/// The latest state of every alert that has fired. Unlike a queue, it does not grow while a
/// receiver is unavailable. Such a receiver later gets the current states, and misses the
/// transitions in between.
pub(super) type LatestAlerts = BTreeMap<Labels, Alert>;

/// Alertmanager resolves a firing alert that has not been sent again for this many repeat
/// intervals.
const REPEATS_UNTIL_EXPIRY: u32 = 4;

const RETRY_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_secs(1), longest: Duration::from_secs(60) };

/// How much of the body of a receiver's error response is shown.
const MAX_EXCERPT_CHARS: usize = 300;

/// What a notification says about the process that sends it.
#[derive(Clone, Debug)]
pub(super) struct AlertOrigin {
    /// The relay's name, or `None` for the supervisor of a fleet.
    pub(super) relay: Option<String>,
    /// How often a firing alert is sent again.
    pub(super) repeat: Duration,
    /// The page that Alertmanager links to.
    pub(super) generator_url: Option<String>,
}

impl AlertOrigin {
    pub(super) fn of(config: &Config) -> Self {
        Self {
            relay: Some(config.name.clone()),
            repeat: config.alerts.repeat,
            generator_url: generator_url(config),
        }
    }
}

/// Why a notification has failed.
#[derive(Debug, thiserror::Error)]
#[error("{failure}{body_excerpt}")]
pub(super) struct SendError {
    failure: Failure,
    /// See [`body_excerpt`]. It is empty without a response.
    body_excerpt: String,
}

/// Sends the due alerts to `receiver`, which has this `index` in the configuration, until the
/// channel `latest` closes. After a failure it backs off, and then sends the states that are
/// current by then. A relay passes its `status`, which then shows how the deliveries fare.
pub(super) async fn run_delivery_loop(
    origin: AlertOrigin,
    receiver: ReceiverConfig,
    index: usize,
    mut latest: watch::Receiver<LatestAlerts>,
    status: Option<Status>,
) {
    let kind = receiver.kind.name();
    let address = &receiver.address;
    let repeat = origin.repeat;
    let mut next_repeat_at = Instant::now() + repeat;
    let mut sent = LatestAlerts::new();
    let mut tries = 0;
    let mut last_error = String::new();
    loop {
        let is_repeat_due = Instant::now() >= next_repeat_at;
        let current = latest.borrow_and_update().clone();
        let due = due_alerts(&current, &sent, is_repeat_due, receiver.kind);
        if !due.is_empty() {
            if let Err(error) = send(&origin, &receiver, &due).await {
                if let Some(Status { metrics, failing_receivers, .. }) = &status {
                    metrics.alerts.failed.with_label_values(&[kind]).inc();
                    let name = format!("{kind} at `{address}`");
                    failing_receivers
                        .insert(index, FailingReceiver { name, error: error.failure.to_string() });
                }
                let error = error.to_string();
                if error != last_error {
                    let message = "cannot deliver alerts; retrying";
                    warn!(receiver = kind, address, tries = tries + 1, error, "{message}");
                    last_error = error;
                }
                sleep(RETRY_BACKOFF.jittered_delay(tries)).await;
                tries += 1;
                continue;
            }
            if let Some(Status { metrics, failing_receivers, .. }) = &status {
                metrics.alerts.sent.with_label_values(&[kind]).inc();
                failing_receivers.remove(index);
            }
            if tries > 0 {
                info!(receiver = kind, address, "alert delivery has recovered");
                tries = 0;
                last_error = String::new();
            }
            sent = current;
        }

        if is_repeat_due {
            next_repeat_at = Instant::now() + repeat;
        }
        tokio::select! {
            changed = latest.changed() => if changed.is_err() {
                return;
            },
            () = sleep_until(next_repeat_at) => {}
        }
    }
}

/// Returns the alerts that have fired or were resolved since the states in `sent`, and all firing
/// alerts if `is_repeat_due` is set.
///
/// For Alertmanager, an alert is also due when its fix has changed. Suppose that Alertmanager mutes
/// a lag alert while a broker is down. When the broker is back, Alertmanager announces the lag
/// alert with the last text that it received. Without the update, that text would still ask for the
/// broker's repair. A webhook gets no such update, because each request to a webhook may notify a
/// person.
fn due_alerts<'a>(
    latest: &'a LatestAlerts,
    sent: &LatestAlerts,
    is_repeat_due: bool,
    kind: ReceiverKind,
) -> Vec<&'a Alert> {
    let is_sent = |alert: &Alert| {
        let times = |alert: &Alert| (alert.starts_at, alert.ends_at);
        sent.get(&alert.labels).is_some_and(|sent| times(sent) == times(alert))
    };
    let is_outdated =
        |alert: &Alert| matches!(kind, ReceiverKind::Alertmanager) && has_new_fix(alert, sent);
    let is_due = |alert: &&Alert| {
        !is_sent(alert) || is_outdated(alert) || (is_repeat_due && alert.ends_at.is_none())
    };
    latest.values().filter(is_due).collect()
}

/// Whether `earlier` has this alert with a different fix.
pub(super) fn has_new_fix(alert: &Alert, earlier: &LatestAlerts) -> bool {
    earlier
        .get(&alert.labels)
        .is_some_and(|previous| previous.annotations.get("fix") != alert.annotations.get("fix"))
}

/// Sends `alerts` in one request.
pub(super) async fn send(
    origin: &AlertOrigin,
    receiver: &ReceiverConfig,
    alerts: &[&Alert],
) -> Result<(), SendError> {
    let ReceiverConfig { kind, url, address, credentials, tls } = receiver;
    let now = Timestamp::now();
    let (url, path, body) = match kind {
        ReceiverKind::Alertmanager => {
            let body = alertmanager_body(origin, alerts, now);
            (url.expose(), "/api/v2/alerts", body)
        }
        // A webhook's URL is complete, so no path is appended.
        ReceiverKind::Webhook => (url.expose(), "", webhook_body(origin, alerts, now)),
    };
    let peer = Peer { url, name: kind.name(), credentials: credentials.as_ref(), tls };
    let answer = peer.post_json(path, body.to_string().into()).await;
    let answer = answer.map_err(|error| SendError {
        failure: Failure::transient("request failed").cause(error),
        body_excerpt: String::new(),
    })?;
    let status = answer.status();
    debug!(receiver = kind.name(), address, alerts = alerts.len(), %status, "alerts sent");
    if status.is_success() {
        return Ok(());
    }
    let failure = Failure::transient(format!("HTTP status {}", status.as_u16()));
    Err(SendError { failure, body_excerpt: body_excerpt(answer.body()) })
}

/// Returns `: ` and the start of a response body on one line, to append to an error. It is empty
/// for a blank body.
fn body_excerpt(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let text: String = words.chars().take(MAX_EXCERPT_CHARS).collect();
    if text.is_empty() { text } else { format!(": {text}") }
}

/// Builds the `postableAlerts` of Alertmanager's API, version 2. As with Prometheus, a firing alert
/// gets an end time in the future. It thus expires unless it is repeated, because a relay that has
/// exited cannot resolve it.
fn alertmanager_body(origin: &AlertOrigin, alerts: &[&Alert], now: Timestamp) -> Value {
    let lifetime = origin.repeat.saturating_mul(REPEATS_UNTIL_EXPIRY).as_micros();
    let expires_at_micros =
        now.as_micros().saturating_add(i64::try_from(lifetime).unwrap_or(i64::MAX));
    let postable = alerts.iter().map(|alert| {
        let postable = json!({
            "labels": alert.labels,
            "annotations": alert.annotations,
            "startsAt": alert.starts_at,
            "endsAt": alert.ends_at.unwrap_or(Timestamp::from_micros(expires_at_micros)),
        });
        match &origin.generator_url {
            Some(url) => with_member(postable, "generatorURL", url),
            None => postable,
        }
    });
    postable.collect()
}

/// Builds the JSON document for a webhook, which docs/alerts.md describes.
fn webhook_body(origin: &AlertOrigin, alerts: &[&Alert], now: Timestamp) -> Value {
    let status = |is_firing| if is_firing { "firing" } else { "resolved" };
    let documents = alerts
        .iter()
        .map(|alert| with_member(json!(alert), "status", status(alert.ends_at.is_none())));
    json!({
        "version": 1,
        "status": status(alerts.iter().any(|alert| alert.ends_at.is_none())),
        "relay": origin.relay,
        "sent_at": now,
        "repeat_seconds": origin.repeat.as_secs_f64(),
        "alerts": documents.collect::<Value>(),
    })
}

/// Adds a string member to the JSON object `document`.
fn with_member(mut document: Value, name: &str, value: &str) -> Value {
    if let Value::Object(members) = &mut document {
        members.insert(name.to_owned(), value.into());
    }
    document
}

#[cfg(test)]
mod tests {
    use pgoutbox_config::ReceiverKind::{Alertmanager, Webhook};

    use super::super::rule::tests::{config, firing_alert};
    use super::*;

    // `config()` names the relay `orders`, and has the default HTTP address 127.0.0.1:7432. A
    // `firing_alert` is a warning on the metric `window_events`. It starts 1 µs after the
    // epoch, and has the value 11, the summary `eleven` and only the label `alertname`.

    // These are the values of `is_repeat_due`.
    const REPEAT: bool = true;
    const NO_REPEAT: bool = false;

    /// Returns an alert that was resolved 50 s after the epoch.
    fn resolved_alert(name: &str) -> Alert {
        Alert { ends_at: Some(Timestamp::from_micros(50_000_000)), ..firing_alert(name) }
    }

    fn latest(alerts: impl IntoIterator<Item = Alert>) -> LatestAlerts {
        alerts.into_iter().map(|alert| (alert.labels.clone(), alert)).collect()
    }

    fn names_and_states(alerts: &[&Alert]) -> Vec<String> {
        let status = |alert: &Alert| if alert.ends_at.is_some() { "resolved" } else { "firing" };
        alerts.iter().map(|alert| format!("{} {}", alert.name, status(alert))).collect()
    }

    #[test]
    fn a_transition_is_sent_once_and_firing_alerts_are_repeated() {
        let both_firing = latest([firing_alert("a"), firing_alert("b")]);
        assert_eq!(
            names_and_states(&due_alerts(&both_firing, &LatestAlerts::new(), NO_REPEAT, Webhook)),
            ["a firing", "b firing"]
        );
        assert!(due_alerts(&both_firing, &both_firing, NO_REPEAT, Webhook).is_empty());

        // `b` has a new value, which alone does not make it due.
        let a_resolved = latest([resolved_alert("a"), Alert { value: 12.0, ..firing_alert("b") }]);
        assert_eq!(
            names_and_states(&due_alerts(&a_resolved, &both_firing, NO_REPEAT, Webhook)),
            ["a resolved"]
        );
        assert_eq!(
            names_and_states(&due_alerts(&a_resolved, &both_firing, REPEAT, Webhook)),
            ["a resolved", "b firing"]
        );
        assert_eq!(
            names_and_states(&due_alerts(&a_resolved, &a_resolved, REPEAT, Webhook)),
            ["b firing"]
        );

        // The alert was resolved and has fired again since it was last sent, so it has a new start
        // time.
        let again =
            latest([Alert { starts_at: Timestamp::from_micros(60_000_000), ..firing_alert("b") }]);
        assert_eq!(
            names_and_states(&due_alerts(&again, &both_firing, NO_REPEAT, Webhook)),
            ["b firing"]
        );
    }

    #[test]
    fn only_alertmanager_gets_a_new_fix_before_the_next_repeat() {
        let with_fix = |fix: &str| {
            let annotations = BTreeMap::from([("fix", fix.to_owned())]);
            latest([Alert { annotations, ..firing_alert("a") }])
        };
        let outage = with_fix("restore the destination");
        let catch_up = with_fix("no action is needed");
        assert_eq!(
            names_and_states(&due_alerts(&catch_up, &outage, NO_REPEAT, Alertmanager)),
            ["a firing"]
        );
        assert!(due_alerts(&catch_up, &catch_up, NO_REPEAT, Alertmanager).is_empty());
        assert!(due_alerts(&catch_up, &outage, NO_REPEAT, Webhook).is_empty());
    }

    #[test]
    fn an_alert_with_new_labels_does_not_hide_the_end_of_the_old_one() {
        let labels = BTreeMap::from([("severity".to_owned(), "critical".to_owned())]);
        let worse = Alert { labels, ..firing_alert("a") };
        let both = latest([resolved_alert("a"), worse]);
        assert_eq!(
            names_and_states(&due_alerts(&both, &latest([firing_alert("a")]), NO_REPEAT, Webhook)),
            ["a resolved", "a firing"]
        );
    }

    #[test]
    fn alertmanager_gets_firing_alerts_with_an_expiry_time() {
        // At 00:01:00, a firing alert gets an end time that is four default repeat intervals of one
        // minute away.
        let now = Timestamp::from_micros(60_000_000);
        let json = alertmanager_body(
            &AlertOrigin::of(&config()),
            &[&firing_alert("a"), &resolved_alert("b")],
            now,
        );
        let expected = json!([
            {
                "labels": {"alertname": "a"},
                "annotations": {"summary": "eleven"},
                "startsAt": "1970-01-01T00:00:00.000001Z",
                "endsAt": "1970-01-01T00:05:00.000000Z",
                "generatorURL": "http://127.0.0.1:7432/alerts",
            },
            {
                "labels": {"alertname": "b"},
                "annotations": {"summary": "eleven"},
                "startsAt": "1970-01-01T00:00:00.000001Z",
                "endsAt": "1970-01-01T00:00:50.000000Z",
                "generatorURL": "http://127.0.0.1:7432/alerts",
            },
        ]);
        assert_eq!(json, expected);
    }

    #[test]
    fn a_webhook_gets_all_alerts_in_one_document() {
        let json = |alerts: &[&Alert]| {
            webhook_body(&AlertOrigin::of(&config()), alerts, Timestamp::default())
        };
        let both = json(&[&firing_alert("a"), &resolved_alert("b")]);
        assert_eq!(both["status"], "firing");
        assert_eq!(both["relay"], "orders");
        let expected = json!({
            "name": "a",
            "status": "firing",
            "severity": "warning",
            "metric": "window_events",
            "value": 11.0,
            "labels": {"alertname": "a"},
            "annotations": {"summary": "eleven"},
            "starts_at": "1970-01-01T00:00:00.000001Z",
            "ends_at": null,
        });
        assert_eq!(both["alerts"][0], expected);
        assert_eq!(both["alerts"][1]["status"], "resolved");
        assert_eq!(both["alerts"][1]["ends_at"], "1970-01-01T00:00:50.000000Z");
        assert_eq!(json(&[&resolved_alert("b")])["status"], "resolved");
    }

    #[test]
    fn a_response_body_is_truncated_and_shown_on_one_line() {
        assert_eq!(body_excerpt(b" invalid\n label set "), ": invalid label set");
        assert_eq!(body_excerpt(b""), "");
        // The two extra characters are the leading colon and space.
        assert_eq!(
            body_excerpt("\u{e4}".repeat(1000).as_bytes()).chars().count(),
            MAX_EXCERPT_CHARS + 2
        );
    }
}
