//! What may be the cause of a figure, as far as the relay and the slot monitor know.

use super::readings::Readings;
use crate::config::AlertMetric;
use crate::postgres::client::Managed;
use crate::postgres::danger::release_standby;
use crate::postgres::monitor::{HoldingTransaction, SlotFigures, Walsender};
use crate::postgres::replication::quote::literal;
use crate::primitives::metrics::FailureCount;
use crate::relay::report::state::{HoldsBack, SinkStatus, State};

/// More things than this are counted instead of named.
pub(super) const NAMED: usize = 5;

/// The wait event of a walsender that waits for a standby in `synchronized_standby_slots`.
const STANDBY_WAIT: &str = "WaitForStandbyConfirmation";

/// A cause, and what to type.
pub(super) type AlertCause = (String, Option<String>);

/// The most important cause comes first.
impl Readings {
    /// Why the server keeps WAL for the slot, which it does unless the slot is lost. An open transaction
    /// holds it back even if everything is confirmed.
    pub(super) fn why_wal_is_kept(&self) -> Vec<AlertCause> {
        if self.slot.slot.as_ref().is_some_and(SlotFigures::is_lost) {
            return Vec::new();
        }
        let mut causes = self.why_not_confirmed();
        causes.extend(self.slot.holding.first().map(holding));
        causes
    }

    /// Why the confirmed position does not advance.
    pub(super) fn why_not_confirmed(&self) -> Vec<AlertCause> {
        let mut causes = self.why_not_streaming();
        causes.extend(
            self.slot.walsender.as_ref().and_then(|it| standby(it, self.slot.managed.as_ref())),
        );
        causes.extend(self.relay.blocked_by.as_ref().map(|event| (blocking(event), None)));
        causes
    }

    /// Why the relay does not stream, or has no broker.
    pub(super) fn why_not_streaming(&self) -> Vec<AlertCause> {
        let state = &self.relay.state;
        let cause = match state {
            State::Streaming => return each(self.disconnected(), blocked),
            State::Standby { holder } => {
                format!("the relay is on standby: {holder} holds {}", self.relay.lock_name())
            }
            _ => format!("the relay is {}: {}", state.name(), state.reason().unwrap_or_default()),
        };
        vec![(cause, self.fix_of_halt())]
    }

    /// What to type while the relay is halted.
    pub(super) fn fix_of_halt(&self) -> Option<String> {
        match &self.relay.state {
            State::Halted { fix, .. } => fix.clone(),
            _ => None,
        }
    }

    /// The events that halt the relay, if there are more than its state names.
    pub(super) fn halted_events(&self) -> Vec<AlertCause> {
        let events: Vec<_> = self.relay.parked.obstacles.iter().filter(|it| it.halts).collect();
        let named = events.iter().map(|it| match it.destination.as_str() {
            "" => format!("`{}`", it.event),
            destination => format!("`{}` to `{destination}`", it.event),
        });
        if events.len() > 1 { vec![(format!("events {}", few(named)), None)] } else { Vec::new() }
    }
}

/// The first few of `things` in the words of `describe`.
pub(super) fn each<T>(
    things: impl Iterator<Item = T>,
    describe: fn(T) -> String,
) -> Vec<AlertCause> {
    things.take(NAMED).map(|thing| (describe(thing), None)).collect()
}

pub(super) fn blocked(sink: &SinkStatus) -> String {
    let named = sink.blocked.iter().map(|blocked| match &blocked.destination {
        Some(destination) => format!("`{destination}`: {}", blocked.reason),
        None => blocked.reason.clone(),
    });
    let reasons = few(named);
    let reasons = if reasons.is_empty() { "its broker is not connected" } else { &reasons };
    format!("sink `{}`: {reasons}", sink.name)
}

pub(super) fn failed(FailureCount { sink, reason, total }: &FailureCount) -> String {
    match sink.as_str() {
        "" => format!("{total} without a route: {reason}"),
        sink => format!("{total} in sink `{sink}`: {reason}"),
    }
}

/// A transaction that the slot has to wait for, and how to end it.
pub(super) fn holding(transaction: &HoldingTransaction) -> AlertCause {
    let HoldingTransaction { pid, gid, database, application_name, age_seconds } = transaction;
    let age = AlertMetric::HoldingTransactionSeconds.show(*age_seconds);
    let place = database.as_ref().map_or_else(String::new, |it| format!(" in database `{it}`"));
    let (name, fix) = match (gid, pid) {
        (Some(gid), _) => {
            let quoted = literal(gid);
            let fix = format!("`ROLLBACK PREPARED {quoted}` (or `COMMIT PREPARED`){place}");
            (format!("the prepared transaction `{gid}`"), Some(fix))
        }
        (None, Some(pid)) => {
            let client = application_name.as_ref().map(|name| format!(" (`{name}`)"));
            let name = format!("the transaction of pid {pid}{}", client.unwrap_or_default());
            (name, Some(format!("`SELECT pg_terminate_backend({pid})`")))
        }
        (None, None) => ("a transaction".to_owned(), None),
    };
    (format!("{name}{place}, {age} old, holds the slot back"), fix)
}

fn standby(
    Walsender { pid, wait_event, .. }: &Walsender,
    managed: Option<&Managed>,
) -> Option<AlertCause> {
    let text = format!(
        "walsender {pid} is waiting ({STANDBY_WAIT}) for a standby in `synchronized_standby_slots`"
    );
    let fix = release_standby("").render(managed);
    (wait_event.as_deref() == Some(STANDBY_WAIT)).then_some((text, Some(fix)))
}

/// The event that nothing is confirmed past.
fn blocking(HoldsBack { event, sink, destination, .. }: &HoldsBack) -> String {
    match sink.as_str() {
        "" => format!("event `{event}` holds back the confirmed position"),
        sink => format!(
            "event `{event}` to `{destination}` of sink `{sink}` holds back the confirmed position"
        ),
    }
}

/// The first of `texts`, and how many more there are.
fn few(mut texts: impl ExactSizeIterator<Item = String>) -> String {
    let text = texts.by_ref().take(NAMED).collect::<Vec<_>>().join(", ");
    match texts.len() {
        0 => text,
        more => format!("{text} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::monitor::SlotReport;
    use crate::relay::report::state::{BlockedDestination, RelayStatus};

    #[test]
    fn many_destinations_of_a_sink_are_one_bounded_text() {
        let destination = |number: usize| BlockedDestination {
            fix: None,
            destination: Some(format!("orders.{number}")),
            reason: "no leader".to_owned(),
        };
        let sink = SinkStatus {
            name: "events".to_owned(),
            blocked: (0..100).map(destination).collect(),
            ..SinkStatus::default()
        };
        let text = blocked(&sink);
        assert!(text.starts_with("sink `events`: `orders.0`: no leader, "), "{text}");
        assert!(text.ends_with(" and 95 more"), "{text}");
    }

    #[test]
    fn the_one_to_end_is_named() {
        let transaction = HoldingTransaction {
            pid: Some(7),
            database: Some("shop".to_owned()),
            application_name: Some("psql".to_owned()),
            age_seconds: 3700.0,
            ..HoldingTransaction::default()
        };
        let (text, fix) = holding(&transaction);
        assert_eq!(
            text,
            "the transaction of pid 7 (`psql`) in database `shop`, 1h1m old, holds the slot back"
        );
        assert_eq!(fix.as_deref(), Some("`SELECT pg_terminate_backend(7)`"));
        let (text, fix) =
            holding(&HoldingTransaction { gid: Some("it's".to_owned()), ..transaction });
        assert!(text.starts_with("the prepared transaction `it's`"), "{text}");
        assert!(fix.unwrap().starts_with("`ROLLBACK PREPARED 'it''s'`"));
    }

    #[test]
    fn a_standby_that_is_waited_for_is_named() {
        let walsender = crate::postgres::monitor::Walsender {
            pid: 9,
            wait_event: Some(STANDBY_WAIT.to_owned()),
            ..Default::default()
        };
        let slot = SlotReport { walsender: Some(walsender), ..SlotReport::default() };
        let relay = RelayStatus { state: State::Streaming, ..RelayStatus::default() };
        let readings = Readings { relay, slot, ..Readings::default() };
        let [(text, fix)] = &readings.why_not_confirmed()[..] else { panic!() };
        assert!(text.contains(STANDBY_WAIT), "{text}");
        assert!(fix.as_ref().unwrap().contains("synchronized_standby_slots"));
    }
}
