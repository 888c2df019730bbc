//! Removes all text that can come from a row, for a [public](super::Audience::Public) report.
//!
//! That text is an event's ID or key, a destination, which templates build from columns, and any
//! error that may quote one of those. Counts, times, error codes and configured names stay.
//!
//! Only the inputs of a report are redacted. The problems and their wording are derived from the
//! result, so they cannot bring a text back.

use pgoutbox_postgres::monitor::SlotReport;
use pgoutbox_primitives::advice::{CHECK, STATUS};
use pgoutbox_relay::status::state::{
    BlockedDestination, ParkedStatus, RelayStatus, ReportedOrigin, SinkStatus, State,
    StatedFailures,
};

use super::{ActiveStatus, AlertStatus, Attention, Explanation, StatusSnapshot};

/// Replaces an error.
const HIDDEN_ERROR: &str = "the error is shown only with the token";
/// Replaces a name, such as an event's ID or a topic.
const HIDDEN_NAME: &str = "…";

/// Redacts the fields of `status` other than its problems and its attention list, which must not
/// have been derived yet.
pub(super) fn redact_inputs(status: &mut StatusSnapshot) {
    status.is_redacted = true;
    redact_relay(&mut status.relay, status.monitor.lag.failure.as_deref());
    redact_monitor(&mut status.monitor);
    status.alerts.iter_mut().for_each(redact_alert);
    if let Some(active) = &mut status.active {
        redact_active(active);
    }
    if let Some(unshared) = &mut status.unshared_fault {
        hide_error(Some(&mut unshared.fault.error));
        hide_fix(unshared.fault.fix.as_mut());
    }
    for failure in &mut status.upkeep_failures {
        hide_error(Some(&mut failure.error));
        hide_fix(failure.fix.as_mut());
    }
}

/// Replaces the text of a firing alert with its rule.
pub(super) fn redact_alert(alert: &mut AlertStatus) {
    let text = format!("`{}` is {}", alert.metric, alert.rule);
    for wording in [&mut alert.summary, &mut alert.description].into_iter().flatten() {
        wording.clone_from(&text);
    }
    hide_fix(alert.fix.as_mut());
    if let Some(condition) = &mut alert.condition {
        *condition = Explanation::new(text).with_fix(hidden_fix());
    }
}

/// `monitor_failure` is the error of the monitor's latest sample, which quotes no row.
fn redact_relay(relay: &mut RelayStatus, monitor_failure: Option<&str>) {
    redact_state(&mut relay.state, monitor_failure);
    relay.state_causes.clear();
    relay.sinks.iter_mut().for_each(redact_sink);
    redact_parked(&mut relay.parked);
    hide_error(relay.last_error.as_mut().map(|it| &mut it.reason));

    if let Some(event) = &mut relay.blocked_by {
        hide_names([&mut event.event, &mut event.destination]);
        hide_error(event.reason.as_mut());
        event.failed_event = None;
        event.failure = None;
    }
    if let Some(error) = &mut relay.state_error {
        hide_error(Some(&mut error.reason));
        hide_fix(error.fix.as_mut());
    }
    if let Some(stale) = &mut relay.stale_schemas {
        hide_names([&mut stale.subject]);
        hide_error(Some(&mut stale.reason));
        hide_fix(Some(&mut stale.fix));
    }
}

fn redact_state(state: &mut State, monitor_failure: Option<&str>) {
    // The first state of a relay has a fixed reason.
    if *state == State::default() {
        return;
    }
    // Commands cannot read the token while the database is down, and must still explain that.
    let hidden_reason = match monitor_failure {
        Some(failure) => format!("a query of the database fails: {failure}"),
        None => "the reason is shown only with the token".to_owned(),
    };
    match state {
        State::Streaming | State::Standby { .. } | State::Stopping { .. } => {}
        State::Starting { reason } | State::Blocked { reason } => *reason = hidden_reason,
        State::Halted { reason, fix } => {
            *reason = hidden_reason;
            *fix = Some(hidden_fix());
        }
    }
}

fn redact_sink(sink: &mut SinkStatus) {
    for BlockedDestination { destination, reason, fix, .. } in
        sink.blocked.iter_mut().chain(&mut sink.open_breakers)
    {
        hide_names(destination);
        hide_error(Some(reason));
        hide_fix(fix.as_mut());
    }
    hide_names(sink.changed_topics.iter_mut().chain(&mut sink.recreated_topics));
    hide_names(&mut sink.recreated_exchanges);
    hide_error(sink.throttled.as_mut());
}

fn redact_parked(parked: &mut ParkedStatus) {
    hide_error(parked.failure.as_mut());
    hide_error(parked.retry_failure.as_mut());
    for obstacle in &mut parked.obstacles {
        // An empty text means that the name is unknown, so reports do not mention it.
        obstacle.event.clear();
        obstacle.destination.clear();
        hide_error(Some(&mut obstacle.reason));
        obstacle.fix = Some(hidden_fix());
        for (_table, failure) in &mut obstacle.column_holds {
            hide_error(Some(&mut failure.error));
            failure.fix = Some(hidden_fix());
        }
    }
}

fn redact_monitor(monitor: &mut SlotReport) {
    hide_names(monitor.lag.unread.as_mut().and_then(|unread| unread.example.as_mut()));
    hide_error(monitor.resend.as_mut().and_then(|resend| resend.waiting_for.as_mut()));
    if let Some(receipts) = &mut monitor.receipts {
        hide_names(receipts.examples.iter_mut().map(|(_table, id)| id));
    }
    for gap in &mut monitor.gaps {
        hide_error(Some(&mut gap.reason));
        hide_fix(gap.fix.as_mut());
        gap.failure = None;
    }
    for incomplete in &mut monitor.incomplete_keys.0 {
        let names = [&mut incomplete.key, &mut incomplete.destination, &mut incomplete.event];
        hide_names(names.into_iter().flatten());
        hide_names([&mut incomplete.description]);
    }
    for schedule in &mut monitor.schedules {
        for error in [&mut schedule.failure, &mut schedule.retry_error, &mut schedule.obstacle] {
            hide_error(error.as_mut());
        }
        hide_fix(schedule.fix.as_mut());
    }
}

/// Another instance has already worded its attention list, so none of that wording can stay.
fn redact_active(active: &mut ActiveStatus) {
    redact_parked(&mut active.parked);
    for entry in &mut active.attention {
        *entry = Attention {
            origin: ReportedOrigin::Other,
            cause: "a problem is shown only with the token".to_owned(),
            fix: Some(hidden_fix()),
            effect: None,
            detail: None,
            consequences: Vec::new(),
            failures: StatedFailures::default(),
            ..entry.clone()
        };
    }
}

fn hide_names<'a>(names: impl IntoIterator<Item = &'a mut String>) {
    for name in names {
        HIDDEN_NAME.clone_into(name);
    }
}

fn hide_error(error: Option<&mut String>) {
    if let Some(error) = error {
        HIDDEN_ERROR.clone_into(error);
    }
}

fn hide_fix(fix: Option<&mut String>) {
    if let Some(fix) = fix {
        *fix = hidden_fix();
    }
}

fn hidden_fix() -> String {
    // `status` cannot read the token either if the relay's role is locked out of the database.
    format!("see the error and its fix with `{STATUS}` or `{CHECK}`, or in the relay's log")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const ROW_TEXT: &str = "ada.lovelace";

    /// Returns a status with [`ROW_TEXT`] in every field that can have text from a row.
    fn status_with_row_text(state: &str) -> StatusSnapshot {
        let text = ROW_TEXT;
        let blocked = json!([
            {"destination": text, "reason": text, "fix": text},
            {"destination": null, "reason": text, "fix": text},
        ]);
        let parked = json!({
            "events": 3, "failure": text, "retry_failure": text,
            "obstacles": [{"destination": text, "reason": text, "event": text, "events": 3}],
        });
        let attention = json!({
            "section": "problems", "severity": "warning", "alerts": [],
            "origin": {"kind": "destination", "sink": "out", "destination": text, "code": "404"},
            "cause": text, "fix": text, "effect": text, "detail": text,
            "consequences": [{"section": "parked", "text": text}],
        });
        let monitor = json!({
            "unread": {"buckets": 1, "example": text},
            "gaps": [{"table": "public.outbox", "reason": text, "fix": text}],
            "receipts": {"unaccounted_rows": 1, "examples": [["public.outbox", text]]},
            "resend": {"events": 1, "sent": 0, "is_canceled": false, "waiting_for": text},
            "incomplete_keys": [{
                "table": "public.outbox", "cause": "failed",
                "key": text, "destination": text, "event": text, "description": text,
            }],
            "schedules": [{
                "failed_rows": 1,
                "failure": text, "retry_error": text, "obstacle": text, "fix": text,
            }],
        });
        let status = json!({
            "state": state, "reason": text, "fix": text,
            "blocked_by": {"event": text, "destination": text, "reason": text, "failed_event": text},
            "sinks": [{
                "name": "out", "blocked": blocked, "open_breakers": blocked, "throttled": text,
                "changed_topics": [text], "recreated_topics": [text], "recreated_exchanges": [text],
            }],
            "parked": parked,
            "state_error": {"reason": text, "fix": text, "stops_delivery": true},
            "stale_schemas": {"subjects": 1, "subject": text, "reason": text, "fix": text},
            "last_error": {"at": "2026-01-02T03:04:05Z", "reason": text},
            "monitor": monitor,
            "alerts": [{
                "name": "PgoutboxParked", "state": "firing", "severity": "warning",
                "metric": "parked_events", "rule": "above 0", "labels": {},
                "summary": text, "description": text, "fix": text,
            }],
            "active": {"name": "other", "parked": parked, "attention": [attention]},
        });
        serde_json::from_value(status).unwrap()
    }

    fn public_json(mut status: StatusSnapshot) -> Value {
        redact_inputs(&mut status);
        json!(status.diagnosed())
    }

    #[test]
    fn no_text_from_a_row_remains_but_the_counts_do() {
        for state in ["starting", "streaming", "blocked", "halted"] {
            let public = public_json(status_with_row_text(state));
            assert!(!public.to_string().contains(ROW_TEXT), "{public:#}");
            assert_eq!(public["state"], state);
            assert_eq!(public["parked"]["obstacles"][0]["events"], 3);
        }
    }

    #[test]
    fn an_unavailable_database_is_still_explained() {
        let mut status = status_with_row_text("starting");
        status.monitor.lag.failure = Some("connection refused".to_owned());
        let public = public_json(status);
        let problem = &public["problems"][0];
        assert_eq!(problem["kind"], "source_unreachable");
        assert_eq!(problem["detail"], "a query of the database fails: connection refused");
    }
}
