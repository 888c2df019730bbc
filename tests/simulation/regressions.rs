//! Replays minimized histories that once violated a guarantee in the core's simulation.
//!
//! Most are pasted as the simulation printed them, so their exact order and numbers only reproduce
//! the original timing. They need no assertions, because [`replay`] checks every guarantee. The
//! less common actions read as follows:
//!
//! | Action | Meaning |
//! |---|---|
//! | `Commit`, `AddPartition` | The application commits its inserts, or Kafka gains a partition |
//! | `Read(n)` | The core reads up to n changes |
//! | `Write(broker, n)`, `Ack(broker, n)` | The broker stores, or acknowledges, its nth message |
//! | `AckOnly(broker, n)` | The broker stores all messages in flight, but acknowledges only the nth |
//! | `Execute(outcome)`, `Answer` | The store runs one job, or the core takes one answer |
//! | `Complete`, `Failed`, `Uncertain` | The job succeeds, fails without an effect, or commits but loses its result |
//! | `Partial` | A job that loads events returns only one, and a job that parks events omits the oversized ones |
//! | `OmitsFirst` | A job that parks events omits the first one |
//! | `SavePosition`, `ExpectConfirmed` | The confirmed position reaches the slot, or must have passed every event |
//! | `BrokerDown`, `BrokerUp`, `ResetConnection` | A broker stops or returns, or its client loses the messages in flight |
//! | `Crash`, `Stop`, `Disconnect` | The relay dies, stops cleanly, or closes its source. It then starts again |
//! | `MoveRoute(topic)`, `RemoveRoute(topic)` | These edits route the topic to the other broker, or leave it without a route |
//! | `Outage(broker, n)` | The broker's topics fail and the other broker stops, while n events are committed |
//! | `Skip(n)`, `Retry(n)`, `RetryAll` | An operator's *request* to skip or retry the nth rejected or stored event, or to retry all |
//! | `Refresh` | An operator's request that the relay reread the store |
//! | `Resend(key)` | Starts a resend, or advances the running one |
//! | `ReadTable(n)` | Starts a backfill of up to n unconfirmed events |
//! | `Reconfigure(edit)` | Restarts with a changed configuration. Repeating an edit undoes it |
//!
//! A *load* reads parked events back from the store, and a *row* is an event's row there.
//! `OnUnmatched` is the policy for events without a route. The other terms, such as *queue*, *copy*
//! and *live*, are those of `relay::core`.
//!
//! Among the settings, `SmallWindow` holds 4 events, `SmallStore` holds 3, and `AttemptLimit`
//! allows 2 attempts. `Webhook` puts a webhook in RabbitMQ's place, `Registry` adds a schema
//! registry, and `ResendDuringBacklog` lets a resend start before the relay catches up. `Receipts`
//! makes the store keep receipts, and `DeadLetterTopic` sends rejected events to a dead-letter
//! topic. `HaltingRoute(topic)` gives one route the policy `halt`. The reply to a skip must *warn*
//! the operator if a broker may have the event.

#![allow(clippy::enum_glob_use, reason = "histories are pasted as the simulation prints them")]

use crate::actions::{
    Action::{self, *},
    Broker::*,
    ConfigEdit::*,
    Execution::*,
    History,
    Kind::*,
    NO_KEY,
    Setting::{self, *},
};
use crate::world;

/// Runs a history and its drain. Panics if any guarantee is violated.
#[track_caller]
pub fn replay(settings: &[Setting], actions: &[Action]) {
    world::run_verbose(&History { settings: settings.to_vec(), actions: actions.to_vec() })
        .unwrap();
}

#[test]
#[rustfmt::skip]
fn a_row_delivered_during_a_request_is_removed() {
    replay(&[Refused("halt")], &[
        Insert(0, 2, Unsendable), Insert(0, 2, Valid), Insert(0, 2, Valid), Insert(0, 2, Valid),
        RunSource, RunSink(RabbitMq), Skip(0), Execute(Partial), Answer, Execute(Complete), Answer,
        Skip(1),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_retry_that_commits_but_reports_an_error_takes_effect() {
    replay(&[], &[
        Insert(0, 1, Poison), Run, Run, Skip(2), Run, Run, Retry(4), Execute(Uncertain),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_halted_event_before_a_parked_one_is_retried() {
    replay(&[Refused("halt")], &[
        Insert(3, 3, Valid), Deny(3), Run, Wait(3000), Run, Wait(3000), RunSink(RabbitMq),
        Wait(11000), Insert(3, 3, Valid), Write(RabbitMq, 3), RunSource, Refresh,
    ]);
}

#[test]
#[rustfmt::skip]
fn a_full_store_drains_after_a_restart_within_a_large_transaction() {
    replay(&[SmallWindow, SmallStore], &[
        Insert(2, 1, Valid), Insert(2, 1, Poison), Insert(2, 0, Valid), Insert(2, 0, Valid),
        Insert(2, 0, Oversized), Insert(2, 1, Valid), Insert(2, 1, Oversized), Insert(2, 0, Poison),
        Insert(2, 1, Valid), Insert(2, 1, Unsendable), Insert(2, 1, Valid), AddPartition,
    ]);
}

#[test]
#[rustfmt::skip]
fn events_in_memory_keep_their_queue_when_a_load_finds_nothing() {
    replay(&[Refused("dead_letter")], &[
        Insert(4, 3, Poison), Insert(0, 3, Valid), Insert(0, 3, Valid), Insert(4, 3, Poison),
        Insert(0, 3, Poison), Insert(0, 3, Valid), Run, Insert(4, 3, Valid), Insert(0, 3, Poison),
        RunSink(RabbitMq), RunSink(RabbitMq), Insert(0, 3, Valid), Deny(3), Retry(0), Run,
        Wait(11000), Run, Allow(3), Run, RunSink(RabbitMq), Run, Retry(0), Wait(11000), Run,
        Insert(4, 3, Poison), Insert(0, 3, Valid), Retry(3), Run, Insert(0, 3, Valid), Wait(11000),
        RunStore,
    ]);
    replay(&[SmallWindow], &[
        BrokerDown(Kafka), Insert(0, 1, Valid), Insert(4, 1, Valid), Insert(1, 1, Valid),
        Insert(0, 1, Valid), Insert(1, 1, Valid), Run, Insert(4, 1, Valid), Takeover,
        Insert(4, 1, Valid), Insert(0, 1, Valid), Insert(0, 1, Valid), Insert(1, 1, Valid), Run,
        Insert(1, 1, Poison), Wait(11000), BrokerUp(Kafka), Insert(1, 1, Poison), Wait(30),
        RunStore, Insert(1, 1, Valid), Run, Insert(0, 1, Valid), RunSink(Kafka), RunStore, RunStore,
        Skip(4), RunSink(Kafka), Wait(11000),
    ]);
}

#[test]
#[rustfmt::skip]
fn an_event_rejected_between_two_parked_ones_keeps_its_place() {
    replay(&[SmallWindow], &[
        Deny(0), Insert(1, 0, Valid), Ack(Kafka, 1), Updates, Insert(1, 1, Valid), RunSource,
        RunSink(Kafka), Wait(3000), RunStore, Retry(5), RunStore, ResetConnection(Kafka), Updates,
        Insert(3, 0, Unsendable), Deny(1), Insert(3, 1, Valid), Insert(3, 1, Valid), RunSource,
        Write(Kafka, 1), Wait(30), RunStore,
    ]);
    replay(&[], &[
        Insert(3, 0, Poison), Deny(1), Insert(0, 1, Valid), Insert(0, 1, Valid),
        Insert(0, 0, Poison), Insert(0, 0, Valid), Ack(Kafka, 1), RunSource, Updates,
        RunSink(Kafka), RunSink(Kafka), Wait(11000), RunStore, RunSink(Kafka),
    ]);
    replay(&[], &[
        Insert(1, 0, Valid), RunSink(Kafka), Insert(1, 1, Poison), AddPartition, Deny(0), RunSource,
        Wait(11000), RunSink(Kafka), Wait(11000), Insert(1, 1, Valid), RunSource, Wait(3000),
        RetryAll, Wait(60000), RunSink(Kafka),
    ]);
}

#[test]
#[rustfmt::skip]
fn retrying_a_dead_letter_keeps_the_order_of_its_key() {
    replay(&[Refused("dead_letter"), SmallWindow], &[
        Insert(1, 3, Poison), Run, Retry(4), Insert(1, 3, Valid), Insert(1, 3, Valid),
        BrokerDown(RabbitMq), Deny(3), Wait(3000), Run, Wait(250), BrokerUp(RabbitMq), Run,
    ]);
    replay(&[DeadLetterTopic, SmallWindow], &[
        Insert(3, 0, Unsendable), Run, BrokerDown(RabbitMq), Insert(3, 3, Poison),
        Insert(3, 3, Valid), Run, Wait(1000), Execute(Complete), Answer, Retry(0), Run, Crash,
    ]);
}

#[test]
#[rustfmt::skip]
fn a_queued_event_does_not_overtake_one_held_by_a_resend() {
    replay(&[ResendDuringBacklog, Refused("halt"), SmallWindow], &[
        Insert(4, 0, Valid), Insert(0, 0, Valid), Insert(3, 0, Valid), Insert(4, 0, Valid), Commit,
        Insert(1, 0, Valid), Insert(3, 0, Valid), Insert(4, 0, Oversized), Insert(1, 0, Oversized),
        Insert(1, 0, Valid), Insert(0, 0, Valid), Insert(4, 0, Valid), RunSource,
        Insert(0, 0, Oversized), Insert(0, 0, Oversized), Insert(1, 0, Valid), Insert(0, 0, Valid),
        Insert(4, 0, Valid), Insert(3, 0, Valid), Insert(1, 0, Valid), Insert(0, 0, Valid),
        Insert(0, 0, Valid), Insert(3, 0, Valid), Commit, Insert(0, 0, Valid), Insert(3, 0, Valid),
        Insert(3, 0, Valid), Insert(0, 0, Valid), Insert(3, 0, Valid), Insert(1, 0, Valid),
        Insert(4, 0, Valid), RunSource, Insert(3, 0, Oversized), Insert(1, 0, Valid),
        Insert(0, 0, Valid), Insert(3, 0, Valid), Insert(3, 0, Valid), Insert(3, 0, Valid),
        Insert(0, 0, Oversized), Resend(3), Commit, Insert(3, 0, Valid), Insert(4, 0, Valid),
        Insert(3, 0, Oversized), Insert(3, 0, Valid),
    ]);
}

/// After a restart, stored events wait until the source has read past them. Halted events fill the
/// window meanwhile, so the relay must still retry those.
#[test]
#[rustfmt::skip]
fn a_stored_queue_that_waits_for_the_stream_does_not_block_halted_ones() {
    replay(&[Refused("halt"), SmallWindow], &[
        Insert(0, 2, Valid), Insert(4, 3, Poison), Run, Insert(0, 2, Valid), RunSource,
        Insert(0, 2, Valid), Insert(1, 2, Poison), Insert(4, 2, Poison), RunSource,
        Insert(1, 2, Valid), Takeover, Run, AcceptPoison(true), Run, Deny(2), Run, Wait(60000), Run,
        Wait(11000), Read(4), Refresh, Run, Execute(Complete), Crash, Refresh, Run, Run,
    ]);
}

#[test]
#[rustfmt::skip]
fn an_event_rejected_while_a_later_one_loads_is_not_overtaken() {
    replay(&[], &[
        Insert(1, 0, Valid), Insert(2, 0, Poison), Insert(2, 0, Valid), Run,
        Insert(2, 0, Oversized), RunSink(Kafka), RunSource, Wait(60000), RunStore, Run,
    ]);
}

#[test]
#[rustfmt::skip]
fn an_event_that_gains_a_route_precedes_an_oversized_one() {
    replay(&[], &[
        Reconfigure(RemoveRoute(2)), Insert(0, 2, Valid), Insert(0, 3, Oversized), Insert(0, 3, Valid),
        Run, Wait(11000), Run, Run, Run, Reconfigure(RemoveRoute(2)),
    ]);
}

#[test]
fn a_healthy_destination_behind_a_full_window_ends_an_outage() {
    for (broker, healthy) in [(Kafka, 1), (RabbitMq, 3)] {
        let outage = [Outage(broker, 20), Allow(healthy), Insert(3, healthy, Valid)];
        // The 20 events of the outage overfill the window. The relay gets ample time to find the
        // event for the healthy topic behind them, to park the others, and to confirm them
        // all.
        let rounds = [Run, Wait(11_000)].repeat(30);
        replay(&[SmallWindow], &[&outage[..], &rounds, &[ExpectConfirmed]].concat());
    }
}

#[test]
#[rustfmt::skip]
fn a_table_read_ends_although_later_events_fill_the_store() {
    replay(&[SmallStore], &[
        Run, Insert(3, 0, Unsendable), AcceptPoison(true), Insert(3, 0, Valid), Run, RunSink(Kafka),
        Insert(2, 0, Valid), Deny(0), Insert(3, 0, Valid), Run, Wait(60000), RunStore, ReadTable(2),
    ]);
    replay(&[SmallStore], &[
        Insert(4, 3, Poison), AcceptPoison(true), Insert(3, 3, Valid), Run, Insert(3, 3, Valid), Run,
        Insert(3, 3, Valid), Deny(3), Run, Wait(60000), Run, ReadTable(2), Reconfigure(RemoveRoute(3)),
        Run, RetryAll, Run, ReadTable(4), Reconfigure(RemoveRoute(3)),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_superseded_relay_does_not_retry_parked_events_that_it_has_not_read() {
    replay(&[SmallWindow], &[
        Insert(2, 2, Valid), Insert(2, 2, Valid), Takeover, Insert(2, 2, Oversized), RunSource,
        Wait(11000), Execute(Complete), Crash, RetryAll, Execute(Complete), Answer, Execute(Complete),
        Answer,
    ]);
    replay(&[OnUnmatched("halt")], &[
        RetryAll, Takeover, Insert(0, 2, Unmatched), RunSource, Insert(0, 2, Valid), Refresh,
        RunSource, Stop,
    ]);
}

#[test]
#[rustfmt::skip]
fn an_event_rejected_during_a_write_and_a_load_holds_back_its_key() {
    replay(&[], &[
        Insert(1, 0, Poison), Insert(1, 0, Valid), Insert(1, 2, Poison), Reconfigure(RemoveRoute(2)),
        Insert(1, 0, Valid), Reconfigure(MoveRoute(0)), RunSource, Wait(11000), RunStore,
        Insert(1, 0, Valid), RunSource, Wait(60000), RunSink(RabbitMq),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_table_read_ends_behind_events_parked_during_an_outage() {
    replay(&[], &[
        Unavailable(2), Insert(1, 3, Valid), Insert(1, 2, Valid), Insert(1, 2, Valid),
        Insert(1, 3, Filtered), Insert(1, 3, Valid), Commit, Unavailable(3), ReadTable(4), Run,
        Insert(1, 2, Valid), Wait(11000), Run, Reconfigure(MoveRoute(3)), Run, Wait(1000), Run,
        ReadTable(1),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_resend_omits_events_whose_route_was_removed() {
    replay(&[], &[
        Insert(2, 3, Valid), Insert(2, 3, Valid), Run, Resend(2), Run, Resend(2), RunSink(RabbitMq),
        SavePosition, Reconfigure(RemoveRoute(3)), Resend(2),
    ]);
}

#[test]
#[rustfmt::skip]
fn parked_events_are_durable_before_a_session_resumes_past_them() {
    replay(&[Refused("dead_letter"), Receipts], &[
        Insert(0, 1, Poison), Insert(3, 2, Poison), Commit, Write(Kafka, 3), Insert(3, 2, Valid),
        Read(4), RunSink(RabbitMq), RunStore, RunSource, RunSink(Kafka), Refresh, Execute(Partial),
        RunSource, RunStore, Disconnect, Read(4), Stop,
    ]);
}

#[test]
#[rustfmt::skip]
fn a_delivered_row_is_not_loaded_before_its_removal() {
    replay(&[], &[
        Insert(1, 1, Valid), Deny(1), RunSink(Kafka), Run, Insert(1, 0, Valid), Insert(1, 0, Valid),
        RetryAll, Run, Run, Run, Execute(Complete), Answer, RunSink(Kafka), Wait(60000),
    ]);
    replay(&[SmallWindow], &[
        Deny(1), Insert(3, 3, Poison), RunSink(Kafka), Insert(3, 1, Poison), Run,
        Insert(3, 0, Valid), Insert(3, 0, Valid), Wait(11000), Run, Run, Retry(0), Run, RunStore,
        Wait(11000),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_request_does_not_repeat_a_retry_in_flight() {
    replay(&[Refused("dead_letter"), SmallStore], &[
        Insert(0, 3, Unsendable), Run, Retry(4), Run, Insert(0, 3, Unsendable), Run, Retry(1),
        Wait(11000), Run,
    ]);
    replay(&[SmallStore, AttemptLimit], &[
        Insert(4, 3, Poison), Insert(4, 2, Poison), Run, Wait(60000), Run, Skip(0), Wait(3000), Run,
        Insert(4, 1, Unmatched), RunSink(RabbitMq),
    ]);
    replay(&[SmallStore, AttemptLimit, Receipts], &[
        Insert(4, 2, Unsendable), RunSource, RunSink(Kafka), Insert(4, 1, Valid), Wait(60000),
        ResetConnection(Kafka), RunStore, Insert(4, 1, Valid), RetryAll, Wait(11000), RunStore,
    ]);
}

/// A backfill cannot end until its halted event is retried. Parked keys wait for that end, so they
/// must not use up the retries.
#[test]
#[rustfmt::skip]
fn parked_queues_do_not_starve_the_retries_of_a_halted_table_read() {
    replay(&[Refused("halt")], &[
        Unavailable(2), Insert(0, 2, Valid), Insert(4, 2, Valid), Insert(4, 2, Valid), RunSource,
        Insert(4, 2, Valid), Insert(4, 2, Valid), RunSink(RabbitMq), RunSource, RetryAll,
        Wait(11000), RunStore, Insert(4, 2, Unmatched), RunStore, Allow(2), Write(RabbitMq, 0),
        Unavailable(2), Run, ReadTable(3), RunSource, Write(RabbitMq, 2),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_table_read_ends_although_a_halted_event_follows_a_stored_one() {
    replay(&[Refused("halt"), SmallWindow], &[
        Insert(1, 2, Unsendable), Insert(1, 3, Valid), Insert(3, 3, Unmatched), RunSource, Skip(1),
        Execute(Partial), ReadTable(3), Run, Skip(2), BrokerDown(RabbitMq), AckOnly(Kafka, 4),
        Wait(60000), Run, Wait(1000), Retry(0),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_skip_warns_of_an_attempt_from_before_a_table_read() {
    replay(&[], &[
        Insert(4, 1, Valid), Insert(2, 2, Valid), RunSource, ReadTable(6), RunSink(RabbitMq),
        Deny(2), RunSource, RunSink(RabbitMq), Wait(60000), RunStore, RunStore, Skip(3),
        Wait(11000), Write(RabbitMq, 2),
    ]);
    replay(&[SmallWindow], &[
        Insert(4, 3, Poison), BrokerDown(RabbitMq), Insert(4, 3, Unmatched), RunSource,
        RunSink(RabbitMq), Wait(11000), ReadTable(6), Read(1), Wait(3000), Wait(11000), RunStore,
        Skip(4), Execute(Failed), Wait(11000),
    ]);
    replay(&[Refused("drop")], &[
        Insert(0, 1, Unsendable), Run, Deny(0), Insert(2, 1, Valid), Insert(3, 0, Valid), Run,
        BrokerDown(Kafka), Insert(2, 0, Valid), ReadTable(1), Run, Run, Wait(1000), Wait(1000),
        Wait(60000), Allow(0), Run, ReadTable(2), Run, Wait(3000), Run, Skip(0),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_failing_destination_at_the_end_of_a_table_read_holds_back_no_other() {
    let start = [
        BrokerDown(RabbitMq), Unavailable(0), Insert(0, 0, Valid), Commit, ReadTable(1),
        Insert(1, 1, Valid),
    ];
    replay(&[], &[&start[..], &[Run, Wait(11_000)].repeat(10), &[ExpectConfirmed]].concat());
}

#[test]
#[rustfmt::skip]
fn a_retry_may_repeat_an_event_that_was_skipped_in_flight() {
    replay(&[], &[
        Unavailable(3), Insert(3, 3, Valid), Run, Wait(60000), Run, Skip(1), Wait(3000), Run,
        Retry(3),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_second_skip_repeats_the_warning_of_the_first() {
    replay(&[], &[
        Run, Outage(RabbitMq, 4), Allow(2), Run, Deny(2), Insert(3, 2, Valid), Run, Refresh,
        Allow(2), Wait(3000), Run, Run, Run, Skip(5), Wait(11000), Run, Retry(2), Run, Run,
        Execute(Uncertain), Skip(3),
    ]);
}

#[test]
#[rustfmt::skip]
fn an_acknowledgement_after_a_reset_ends_the_wait_for_an_http_request_slot() {
    replay(&[SmallWindow, Webhook], &[
        Insert(1, 2, Poison), BrokerDown(RabbitMq), Insert(4, 2, Poison), Insert(1, 2, Valid), Run,
        Wait(60000),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_new_session_does_not_overtake_a_request_that_has_not_timed_out() {
    // The lost connection cancels the request, so its key waits for the timeout of 15 s.
    replay(&[Webhook], &[
        Insert(1, 2, Valid), Insert(1, 2, Valid), RunSource, ExpectInFlight(RabbitMq, 1), Disconnect,
        RunSource, Updates, Wait(14_000), ExpectInFlight(RabbitMq, 0), Wait(1000), ExpectInFlight(RabbitMq, 1),
    ]);
    // A backfill reopens the session, which leaves the request in the client.
    replay(&[Webhook], &[
        Insert(1, 2, Valid), Insert(1, 2, Valid), RunSource, ExpectInFlight(RabbitMq, 1), ReadTable(2),
        RunSource, Updates, ExpectInFlight(RabbitMq, 1),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_restarted_resend_does_not_retry_a_rejected_event() {
    replay(&[ResendDuringBacklog, Refused("drop"), SmallWindow], &[
        Insert(2, 2, Valid), BrokerDown(RabbitMq), Insert(2, 1, Poison), Insert(2, 1, Valid),
        RunSource, RunSink(Kafka), Resend(2), Resend(2), Run, Run, Run, Wait(60000),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_key_is_incomplete_if_a_route_is_removed_during_its_resend() {
    replay(&[ResendDuringBacklog], &[
        Insert(2, 2, Valid), Insert(2, 2, Valid), Run, Resend(2), Run, Insert(2, 0, Valid), SavePosition,
        Resend(2), AckOnly(RabbitMq, 4), Reconfigure(RemoveRoute(2)),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_key_is_incomplete_if_its_redelivered_event_has_lost_its_route() {
    // The new session reads both delivered events again. The second now has no route, so its key
    // cannot be resent.
    replay(&[Webhook], &[
        Insert(2, 0, Valid), Run, Insert(2, 3, Valid), Run, Resend(2), Resend(3), Reconfigure(RemoveRoute(3)),
        Resend(3), Wait(3000), Run, Resend(2), Wait(3000), Resend(2), Wait(60000), Resend(3), Wait(11000),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_redelivered_live_event_does_not_revive_its_rejected_resend() {
    replay(&[ResendDuringBacklog, DeadLetterTopic, SmallWindow, Webhook], &[
        Insert(1, 0, Valid), Insert(1, 3, Valid), Run, Insert(1, 3, Unsendable), Insert(1, 3, Valid), Run,
        Insert(1, 3, Valid), Insert(1, 0, Valid), Resend(1), Resend(1), RunSink(Kafka), RunSink(RabbitMq),
        Resend(1), RunSink(Kafka), Resend(1), Reconfigure(RenameSinks),
    ]);
}

#[test]
#[rustfmt::skip]
fn an_event_that_is_retried_after_an_uncertain_skip_is_delivered() {
    replay(&[], &[
        Insert(1, 1, Valid), Run, Insert(2, 1, Valid), Run, Deny(1), RunSink(Kafka), Insert(2, 1, Valid),
        Insert(2, 0, Valid), RunSource, BrokerDown(Kafka), Refresh, Run, Crash, RunSource, Skip(4),
        Execute(Uncertain), Run, Retry(4),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_resend_ends_on_an_event_that_waited_for_its_schema() {
    replay(&[ResendDuringBacklog, Registry], &[
        Insert(2, 2, Valid), RunSource, Resend(3), Insert(2, 2, Evolved), Deny(2), RunSink(RabbitMq),
    ]);
}

#[test]
#[rustfmt::skip]
fn the_copy_of_a_halted_event_is_removed_although_it_waited_for_its_schema() {
    replay(&[Refused("halt"), Registry], &[
        Insert(1, 2, Unsendable), Insert(1, 2, Evolved), Run, RetryAll, RunStore, RunStore,
    ]);
}

/// The first event is rejected on a halting route. The second event waits behind it, so the store
/// gets a copy of the second. Once the first is skipped, the second is rejected too. The relay must
/// apply `policy` to the second event, and then remove its copy.
#[rustfmt::skip]
fn reject_a_copied_event(policy: Setting) {
    replay(&[policy, HaltingRoute(2)], &[
        Insert(1, 2, Unsendable), Insert(1, 3, Unsendable), Run, RetryAll, RunStore, RunStore, Run,
        Skip(0), RunStore, RunStore, AcceptPoison(true), Run, Run,
    ]);
}

#[test]
fn the_copy_of_a_dropped_event_is_removed() {
    reject_a_copied_event(Refused("drop"));
}

#[test]
fn the_copy_of_a_dead_lettered_event_is_removed() {
    reject_a_copied_event(DeadLetterTopic);
}

/// Every attempt to park the two events stores only the second. Both therefore stay in memory until
/// a retry delivers them, and the stored row of the second must then be removed.
#[test]
fn a_row_that_was_written_behind_a_missing_one_is_removed_after_its_delivery() {
    let rejection = [Insert(1, 2, Unsendable), Insert(1, 2, Valid), Run, AcceptPoison(true)];
    let partial_write = [Wait(5500), Execute(OmitsFirst), Answer, RunSink(RabbitMq)];
    replay(&[], &[&rejection[..], &partial_write.repeat(15)].concat());
}

/// An event without a key does not wait behind its own parked copy, so its resent copy is already
/// queued for the paused sink when the operator skips it.
#[test]
fn a_skip_recalls_the_resent_copy_of_an_event_without_a_key() {
    let park = [Pause(RabbitMq), Insert(NO_KEY, 2, Valid), Run, Wait(250), Run];
    let resend_and_skip = [Resend(3), Read(4), Skip(3), Resend(4), Run];
    replay(&[SmallWindow], &[&park[..], &resend_and_skip].concat());
}

/// The new partition ends the session just after its lease has expired, and so before the grace
/// period for the events in flight is over.
#[test]
fn a_session_that_reopens_after_its_lease_has_expired_aborts_its_events() {
    let expiry = Supersede(crate::actions::Loss::Expiry);
    let outage = [Run, Outage(RabbitMq, 7), AddPartition];
    replay(&[], &[&outage[..], &[expiry, Read(3), LoseSource, Wait(11000)]].concat());
}
