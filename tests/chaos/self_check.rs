//! Tests the chaos test's own checks on fixed histories, before it relies on them. A check that
//! cannot fail proves nothing.
//!
//! - [`Delays`] decides whether a fault *excuses* a record that arrives after a later event of its
//!   key. Its method `record` returns that fault.
//! - [`IncompleteList`] checks the *entries* in which a relay lists keys as incomplete. Each needs
//!   a disturbance, such as a cancellation. `update` counts the new entries, and fails if one has
//!   no disturbance. `sample` records which disturbances are in effect at a time.
//!
//! A key such as `t0k1` is key 1 of table 0. A process is *superseded* once another has taken over
//! from it. An entry's *subject* is its table, key and destination. A resend may leave an old event
//! as a key's last record only if the relay's status shows a matching subject, which
//! `find_excusing_subject` returns.

mod duplicates;

use std::collections::BTreeSet;
use std::time::Duration;

use time::OffsetDateTime;
use tokio::time::Instant;

use crate::delays::{Arrival, DelayCause, Delays, FaultEnd, MAX_LATENESS};
use crate::incomplete::{Disturbance, Entry, IncompleteList, ResentRecord, Subject};
use crate::oracle::reason_to_postpone;
use crate::relay::UNNAMED_PROCESS;

const FREEZE: DelayCause = DelayCause::Freeze { relay: 0, process: 1 };
const SINK_STALL: DelayCause = DelayCause::SinkStall { sink: 0 };

/// Panics at the first wrong decision.
pub fn run() {
    a_freeze_excuses_only_the_superseded_process();
    a_freeze_excuses_an_unnamed_process_only_of_its_relay();
    a_sink_stall_excuses_only_a_request_that_was_retried();
    a_fault_excuses_nothing_that_came_after_it();
    an_entry_needs_a_disturbance_that_matches_its_cause();
    an_entry_needs_a_disturbance_during_its_resend();
    an_entry_for_a_key_excuses_only_what_it_names();
    an_entry_for_a_table_excuses_only_its_own_resend();
    a_broken_query_does_not_postpone_a_check();
    duplicates::run();
}

/// Builds a record of the key `t0k1` that relay 0 has sent to sink 0. Events and processes are
/// numbered in the order of their creation.
fn arrival(event: usize, process: usize) -> Arrival {
    Arrival { relay: 0, sink: 0, key: "t0k1".to_owned(), event, process, hides_process: false }
}

/// Returns an active fault during which `process` has delivered the events 1 and 2.
fn fault_with_deliveries_by(cause: DelayCause, process: usize) -> Delays {
    let mut delays = Delays::default();
    delays.begin(cause);
    assert_eq!(delays.record(&arrival(1, process)), None);
    assert_eq!(delays.record(&arrival(2, process)), None);
    delays
}

/// Process 1 is frozen while it sends event 1. Its record may arrive late only if process 2 has
/// meanwhile delivered a later event.
fn a_freeze_excuses_only_the_superseded_process() {
    let late = arrival(1, 1);
    assert_eq!(fault_with_deliveries_by(FREEZE, 2).record(&late), Some(FREEZE));

    assert_eq!(
        fault_with_deliveries_by(FREEZE, 1).record(&late),
        None,
        "excused although no other process took over"
    );
    assert_eq!(
        fault_with_deliveries_by(FREEZE, 1).record(&arrival(1, 2)),
        None,
        "excused although the sender was not frozen"
    );
    let of_idle_key = Arrival { key: "t0k2".to_owned(), ..late.clone() };
    assert_eq!(
        fault_with_deliveries_by(FREEZE, 2).record(&of_idle_key),
        None,
        "excused although nothing overtook the record"
    );
    let of_other_relay = Arrival { relay: 1, ..late.clone() };
    assert_eq!(
        fault_with_deliveries_by(FREEZE, 2).record(&of_other_relay),
        None,
        "excused by the deliveries of another relay"
    );
    let at_other_sink = Arrival { sink: 1, ..late };
    assert_eq!(
        fault_with_deliveries_by(FREEZE, 2).record(&at_other_sink),
        None,
        "excused although nothing overtook the record at that sink"
    );
}

fn a_freeze_excuses_an_unnamed_process_only_of_its_relay() {
    let late = Arrival { hides_process: true, ..arrival(1, UNNAMED_PROCESS) };
    assert_eq!(fault_with_deliveries_by(FREEZE, UNNAMED_PROCESS).record(&late), Some(FREEZE));

    let of_other_relay = DelayCause::Freeze { relay: 1, process: 1 };
    assert_eq!(
        fault_with_deliveries_by(of_other_relay, UNNAMED_PROCESS).record(&late),
        None,
        "excused by a freeze of another relay"
    );
}

/// A request that hangs on the link to a sink can be overtaken by its own retry. It is therefore
/// excused only if the same event has already arrived. Here, event 1 has arrived, and event 0 has
/// not.
fn a_sink_stall_excuses_only_a_request_that_was_retried() {
    assert_eq!(fault_with_deliveries_by(SINK_STALL, 1).record(&arrival(1, 1)), Some(SINK_STALL));

    assert_eq!(
        fault_with_deliveries_by(SINK_STALL, 1).record(&arrival(0, 1)),
        None,
        "excused although the request had no retry"
    );
    let other_link = DelayCause::SinkStall { sink: 1 };
    assert_eq!(
        fault_with_deliveries_by(other_link, 1).record(&arrival(1, 1)),
        None,
        "excused by a stall of another sink's link"
    );
}

fn a_fault_excuses_nothing_that_came_after_it() {
    let time = Instant::now();
    // The fault ends when `events` events have been written and process 1 is the newest. Event
    // numbers start at 0, so event 1 exists by then only with a count of 2.
    let ended_with_event_count = |events| {
        let mut delays = fault_with_deliveries_by(SINK_STALL, 1);
        delays.end(SINK_STALL, FaultEnd { time, events, last_process: 1 });
        delays
    };
    assert_eq!(
        ended_with_event_count(1).record(&arrival(1, 1)),
        None,
        "excused although the event was written after the fault"
    );
    assert_eq!(
        ended_with_event_count(2).record(&arrival(1, 2)),
        None,
        "excused although the process started after the fault"
    );

    // A fault excuses late records for `MAX_LATENESS` after its end, and no longer.
    let mut delays = ended_with_event_count(2);
    delays.remove_expired(time + MAX_LATENESS);
    assert_eq!(delays.record(&arrival(1, 1)), Some(SINK_STALL));
    delays.remove_expired(time + 2 * MAX_LATENESS);
    assert_eq!(delays.record(&arrival(1, 1)), None, "excused by an expired fault");
}

fn at_second(number: u64) -> OffsetDateTime {
    OffsetDateTime::UNIX_EPOCH + Duration::from_secs(number)
}

/// Builds an entry for a key of table 0, or for the whole table, from a resend that was requested
/// at second 10.
fn entry(key: Option<&str>, cause: &str) -> Entry {
    let subject = Subject { table: Some(0), key: key.map(str::to_owned), destination: None };
    Entry { subject, cause: cause.to_owned(), asked_at: at_second(10) }
}

/// Returns an empty list for which `disturbance` was last in effect at `time`.
fn disturbed_at(time: OffsetDateTime, disturbance: Disturbance) -> IncompleteList {
    let mut list = IncompleteList::default();
    // A momentary disturbance gets the time of the next sample. The empty set says that no lasting
    // disturbance is in effect.
    list.record_disturbance(disturbance);
    list.sample(BTreeSet::new(), time);
    list
}

fn an_entry_needs_a_disturbance_that_matches_its_cause() {
    for cause in
        ["canceled", "rerouted", "table_changed", "rejected", "failed", "parked", "deleted"]
    {
        for key in [None, Some("t0k1")] {
            let result = IncompleteList::default().update(vec![entry(key, cause)]);
            assert!(result.is_err(), "a resend without faults may not list `{cause}`");
        }
    }

    let mut list = disturbed_at(at_second(11), Disturbance::Rejection("t0k1".to_owned()));
    assert_eq!(list.update(vec![entry(Some("t0k1"), "rejected")]), Ok(1));
    assert!(list.update(vec![entry(Some("t0k2"), "rejected")]).is_err(), "accepted another key");
    assert!(list.update(vec![entry(None, "rejected")]).is_err(), "accepted the whole table");
    assert!(list.update(vec![entry(Some("t0k1"), "canceled")]).is_err(), "accepted another cause");
}

fn an_entry_needs_a_disturbance_during_its_resend() {
    let mut list = disturbed_at(at_second(9), Disturbance::Cancellation);
    list.sample(BTreeSet::new(), at_second(11));
    assert!(list.update(vec![entry(None, "canceled")]).is_err(), "accepted an old disturbance");

    let mut list = IncompleteList::default();
    // A sampled disturbance counts as lasting until the next sample, so this one overlaps the
    // resend that began at second 10.
    list.sample(BTreeSet::from([Disturbance::RouteChange]), at_second(9));
    list.sample(BTreeSet::new(), at_second(11));
    assert_eq!(list.update(vec![entry(None, "rerouted")]), Ok(1), "ignored a lasting disturbance");
}

/// Builds a record of the same resend as [`entry`].
fn resent(key: &str) -> ResentRecord<'_> {
    ResentRecord { table: 0, key, destination: "orders", asked_at: at_second(10) }
}

fn an_entry_for_a_key_excuses_only_what_it_names() {
    let mut entry = entry(Some("t0k1"), "failed");
    entry.subject.destination = Some("orders".to_owned());
    let status = [entry.subject.clone()];
    let mut list = disturbed_at(at_second(11), Disturbance::SinkFailure);
    assert_eq!(list.update(vec![entry]), Ok(1));
    assert!(list.find_excusing_subject(&resent("t0k1"), &status).is_some());

    assert_eq!(
        list.find_excusing_subject(&resent("t0k1"), &[]),
        None,
        "excused although the status does not show the entry"
    );
    assert_eq!(
        list.find_excusing_subject(&resent("k1"), &status),
        None,
        "excused a key that is only a suffix of the entry's key"
    );
    assert_eq!(
        list.find_excusing_subject(&ResentRecord { table: 1, ..resent("t0k1") }, &status),
        None
    );
    assert_eq!(
        list.find_excusing_subject(
            &ResentRecord { destination: "other", ..resent("t0k1") },
            &status
        ),
        None
    );
}

fn an_entry_for_a_table_excuses_only_its_own_resend() {
    let entry = entry(None, "canceled");
    let status = [entry.subject.clone()];
    let mut list = disturbed_at(at_second(11), Disturbance::Cancellation);
    assert_eq!(list.update(vec![entry]), Ok(1));
    assert!(list.find_excusing_subject(&resent("t0k1"), &status).is_some());

    assert_eq!(
        list.find_excusing_subject(&ResentRecord { table: 1, ..resent("t1k1") }, &status),
        None
    );
    assert_eq!(
        list.find_excusing_subject(
            &ResentRecord { asked_at: at_second(5), ..resent("t0k1") },
            &status
        ),
        None
    );
    assert_eq!(
        list.find_excusing_subject(
            &ResentRecord { asked_at: at_second(20), ..resent("t0k1") },
            &status
        ),
        None
    );
}

/// If a fault can have caused a query's error, the check may wait for the walk's next step. Any
/// other error means that the query itself is broken, and must fail the walk.
fn a_broken_query_does_not_postpone_a_check() {
    // The SQLSTATEs are `lock_not_available` (55P03), `undefined_table` (42P01) and
    // `undefined_column` (42703). A table in the schema `pgoutbox` may be missing after an
    // interrupted `pgoutbox drop`.
    let error = |table: &str, code: &str| format!("SELECT x FROM {table}: SqlState(E{code})");
    assert!(reason_to_postpone(&error("public.outbox_0", "55P03")).is_some());
    assert!(reason_to_postpone(&error("pgoutbox.parked", "42P01")).is_some());

    assert_eq!(
        reason_to_postpone(&error("public.outbox_0", "42P01")),
        None,
        "postponed for a missing outbox table"
    );
    assert_eq!(
        reason_to_postpone(&error("pgoutbox.parked", "42703")),
        None,
        "postponed for a missing column"
    );
}
