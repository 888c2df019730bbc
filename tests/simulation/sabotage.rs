//! Proves that the core's simulation detects each sabotage: some history passes without the
//! deliberate bug, and violates the expected check with it.
//!
//! The scripted histories use these less common actions:
//!
//! - `Isolate` degrades a topic under load, and `Heal` ends all faults.
//! - `Resend(key)` starts a resend of that key. If a resend is already running, the action instead
//!   advances that resend, by more steps for a higher number.
//! - `LoseStandby` makes new commits invisible to queries, although the slot streams them.
//! - `ReadTable(n)` starts a backfill of n events, and `DeleteRow(n)` deletes the row that has n
//!   newer ones.
//! - `SavePosition` passes the confirmed position to the slot, and `LoseSource` ends the source's
//!   stream.
//!
//! A resend may *list* a key or a table as incomplete, which *excuses* it from ending on its newest
//! event. The setting `Webhook` replaces RabbitMQ with a webhook that deduplicates resent events.
//! `KafkaBatches` models Kafka's batches and their sequence numbers. `THREAD_FAULT` enables a
//! sabotage for the current thread only.
//!
//! | Check | Is violated if |
//! |---|---|
//! | `Confirmation` | An event is confirmed before it is settled |
//! | `Delivery`, `Duplicate` | An event is lost, altered or invented, or is repeated within a session without a reason |
//! | `Order`, `Resend` | An event overtakes an earlier one of its key, at its first delivery or within a resend |
//! | `LastRecord`, `Incomplete` | A key ends on an old event, or is listed as incomplete without a reason |
//! | `Isolation` | Undeliverable events hold back the confirmed position |
//! | `Timeliness` | A degraded destination delays other events, or gets too many requests |
//! | `Receipt`, `DeadLetter` | A receipt is missing or false, or a dead letter is sent to its original destination |
//! | `Drain` | The relay does not finish its work after all faults have ended |

use pgoutbox_primitives::sabotage::{Fault, THREAD_FAULT};

use crate::actions::{Action, Broker, ConfigEdit, Degradation, History, Kind, Loss, Setting};
use crate::checks::Check;
use crate::{DEFAULT_HISTORIES, found_events, generate, producer_expiry, shrink, world};

/// A generated history must catch each of these bugs, and must shrink to at most 20 actions.
#[test]
fn every_sabotage_of_the_core_is_caught() {
    for (fault, check) in [
        (Fault::ConfirmEarly, Check::Confirmation),
        // These three count a failed, a returned and a nacked message as delivered.
        (Fault::SkipResend, Check::Confirmation),
        (Fault::IgnoreReturn, Check::Confirmation),
        (Fault::AcceptNack, Check::Confirmation),
        // This retries a failed event after the later events of its key.
        (Fault::ResendLate, Check::Order),
        (Fault::Reorder, Check::Order),
        // This sends a duplicate with a different payload.
        (Fault::ChangeCopy, Check::Delivery),
        (Fault::InventEvent, Check::Delivery),
        // This ends a key's resend without repeating the new events that arrived meanwhile.
        (Fault::EndStale, Check::LastRecord),
        // This does not list the keys that a resend leaves incomplete.
        (Fault::ForgetIncomplete, Check::LastRecord),
        (Fault::ResendPastFailure, Check::Resend),
        (Fault::IgnoreWalBudget, Check::Isolation),
        (Fault::KeepEventsInClient, Check::LastRecord),
        // This leaves parked events with their old routes after a change of the configuration.
        (Fault::SkipReroute, Check::Order),
        // This rejects an event that needs a newer schema version, without first asking the
        // registry for one.
        (Fault::SkipSchemaRefresh, Check::Confirmation),
        (Fault::ConfirmBeforeReceipt, Check::Receipt),
        // This removes a delivered event from the parking store before its receipt is stored.
        (Fault::RemoveBeforeReceipt, Check::Receipt),
    ] {
        THREAD_FAULT.set(Some(fault));
        let caught = (0..DEFAULT_HISTORIES).map(generate::history).find_map(|history| {
            let violation = world::run(&history).err().filter(|it| it.check == check)?;
            let (shrunk, _) = shrink::shrink(history, violation);
            Some(shrunk)
        });
        THREAD_FAULT.set(None);
        let history = caught.unwrap_or_else(|| panic!("{fault:?} was not caught"));
        assert!(history.actions.len() <= 20, "{fault:?} did not shrink: {history}");
        assert!(world::run(&history).is_ok(), "fails without {fault:?} too: {history}");
    }
}

#[test]
fn isolating_a_degraded_destination_needs_breakers_adaptive_concurrency_and_backoff_per_key() {
    for (fault, degradation) in [
        (Fault::NeverOpenBreaker, Degradation::Hangs),
        // This sabotage lets one destination take all of its sink's concurrent requests.
        (Fault::FixedConcurrency, Degradation::Hangs),
        (Fault::FixedConcurrency, Degradation::Throttles),
        // This sabotage retries only one of the keys that fail for the same cause. The destination
        // fails key 0 and all higher keys.
        (Fault::ShareBackoff, Degradation::FailsKeys(0)),
    ] {
        assert_caught(
            fault,
            Check::Timeliness,
            Setting::Webhook,
            &[&[Action::Isolate(2, degradation)]],
        );
    }
}

#[test]
fn a_resend_that_delivers_a_skipped_event_is_caught() {
    use Action::*;
    assert_caught(
        Fault::ResendSetAside,
        Check::Skip,
        Setting::Refused("park"),
        &[
            &[Insert(0, 0, Kind::Poison), Run, Run, Skip(0), Run, Run],
            &[AcceptPoison(true), Wait(60000), Run, Resend(0), Run, Run],
        ],
    );
}

/// The sabotage keeps sending after another relay has taken over.
#[test]
fn a_superseded_relay_starts_no_request() {
    use Action::*;
    assert_caught(
        Fault::SendWithoutLease,
        Check::LastRecord,
        Setting::Webhook,
        &[
            &[Insert(0, 2, Kind::Valid); 3],
            &[RunSource, Takeover],
            &[Run; 4],
            // The successor opens a new session and crashes, and the superseded relay resumes.
            // Duplicates are checked per session, so the old event that it now sends
            // violates `LastRecord` rather than `Duplicate`.
            &[SavePosition, LoseSource, Crash, Run, Run, Crash],
        ],
    );
}

/// The sabotage leaves the events in flight in the client of a relay that has lost its stream.
#[test]
fn a_superseded_relay_aborts_its_events_in_flight() {
    use Action::*;
    for loss in [Loss::Expiry, Loss::Disconnection] {
        for (broker, topic) in [(Broker::Kafka, 0), (Broker::RabbitMq, 2)] {
            let event = Insert(0, topic, Kind::Valid);
            let in_flight = [event, Run, Run, Run, event, RunSource, ExpectInFlight(broker, 1)];
            // Without the outage, the relay does not know that its broker is not answering.
            for outage in [&[][..], &[BrokerDown(broker)]] {
                assert_caught(
                    Fault::KeepEventsInClient,
                    Check::Duplicate,
                    Setting::Receipts,
                    &[&in_flight, outage, &[Supersede(loss), event]],
                );
            }
        }
    }
}

#[test]
fn a_takeover_excuses_only_the_duplicates_that_were_in_flight() {
    use Action::*;
    let takeover = [Insert(0, 2, Kind::Valid), Insert(0, 2, Kind::Valid), RunSource, Takeover];
    let successor = [Run, Run, Run, SavePosition, Crash];
    let superseded = [Run, Run, Crash];
    assert_caught(
        Fault::SendWithoutLease,
        Check::Duplicate,
        Setting::Webhook,
        &[&takeover, &successor, &superseded],
    );
}

/// The sabotage retries a parked dead letter by sending the original event to its normal
/// destination.
#[test]
fn a_parked_dead_letter_does_not_return_to_its_route() {
    use Action::*;
    let parked = [Deny(2), Insert(0, 2, Kind::Poison), Run];
    let retry = [Wait(60_000), Run, Run];
    // The checks tolerate messages that were in flight at a takeover. An earlier, unrelated
    // takeover must not hide the bug.
    for start in [&[][..], &[Takeover]] {
        assert_caught(
            Fault::RerouteLetter,
            Check::DeadLetter,
            Setting::DeadLetterTopic,
            &[start, &parked, &retry, &retry, &[Allow(2)], &retry, &retry],
        );
    }
}

/// The sabotage resends a key's events without first storing that it has started the key. After the
/// crash, nothing then shows that the canceled resend has left the key incomplete.
#[test]
fn a_resend_stores_a_key_as_started_before_it_sends() {
    use Action::*;
    let events = [Insert(2, 2, Kind::Valid); 3];
    let delivered = [Run; 4];
    let resend = [SavePosition, Resend(2), Resend(2), Run, CancelResend, Crash];
    assert_caught(
        Fault::SendUnreserved,
        Check::LastRecord,
        Setting::Webhook,
        &[&events, &delivered, &resend],
    );
}

/// After the crash, the sabotage retries the rejected first event, which then arrives after the
/// second one.
#[test]
fn a_resumed_resend_omits_the_rows_that_a_webhook_has_rejected() {
    use Action::*;
    let events = [
        AcceptPoison(true),
        Insert(2, 2, Kind::Poison),
        Insert(2, 2, Kind::Valid),
        Run,
        Run,
        Run,
        SavePosition,
    ];
    let resend = [AcceptPoison(false), Resend(2), Resend(2), Run, Resend(2), Run, Crash];
    assert_caught(Fault::RetryRejected, Check::Resend, Setting::Webhook, &[&events, &resend]);
}

/// The sabotage lists a table as incomplete although the resend has finished it.
#[test]
fn a_resend_needs_a_reason_to_list_a_table() {
    use Action::*;
    let resend = [Insert(2, 2, Kind::Valid), Run, Run, Resend(2)];
    // A crash is a fault, but it does not justify an entry for the whole table.
    for start in [&[][..], &[Crash]] {
        assert_caught(
            Fault::InventIncomplete,
            Check::Incomplete,
            Setting::Webhook,
            &[start, &resend],
        );
    }
}

/// Changing the ordering key during the resend of key 2 lists the whole table. That must not excuse
/// key 0, which a later, sabotaged resend leaves on an old event.
#[test]
fn a_listed_table_excuses_only_the_keys_that_were_unfinished() {
    use Action::*;
    let events = [Insert(0, 2, Kind::Valid), Insert(2, 2, Kind::Valid), Run, Run, SavePosition];
    let abandon_key_2 =
        [Resend(2), Resend(2), Reconfigure(ConfigEdit::ChangeKey), Heal, Run, Run, Heal];
    let overtake_key_0 = [Resend(0), Insert(0, 2, Kind::Valid), Run, Run];
    assert_caught(
        Fault::EndStale,
        Check::LastRecord,
        Setting::Webhook,
        &[&events, &abandon_key_2, &overtake_key_0],
    );
}

/// The sabotage lists a key as incomplete although the resend has finished it.
#[test]
fn an_earlier_fault_is_no_reason_to_list_a_key() {
    use Action::*;
    let resend = [Insert(2, 2, Kind::Valid), Run, Run, Resend(2)];
    // The last of these faults continues during the resend, but at a topic that the key does not
    // use.
    for start in [&[][..], &[Crash], &[Deny(2), Allow(2)], &[Deny(3)]] {
        assert_caught(
            Fault::InventIncompleteKey,
            Check::Incomplete,
            Setting::Webhook,
            &[start, &resend],
        );
    }
}

/// The webhook rejects the key's newest event during the resend. The sabotage lists the key under
/// the wrong destination.
#[test]
fn a_listed_key_excuses_only_the_destination_that_it_names() {
    use Action::*;
    let events = [AcceptPoison(true), Insert(2, 2, Kind::Valid), Insert(2, 2, Kind::Poison)];
    let delivered = [Run, Run, Run, SavePosition];
    let resend = [AcceptPoison(false), Resend(2), Resend(2), Run, Resend(2), Run, Resend(2)];
    for start in [&[][..], &[Takeover]] {
        assert_caught(
            Fault::MisnameDestination,
            Check::LastRecord,
            Setting::Webhook,
            &[start, &events, &delivered, &resend],
        );
    }
}

/// The sabotage sends the later event to the key's new partition while the slot is still before the
/// first event. After the restart, the first event is sent again, and follows the later one in that
/// partition.
#[test]
fn a_new_partition_is_used_only_after_the_position_is_stored() {
    use Action::*;
    let unsaved_event = [Insert(0, 0, Kind::Valid), Run, Run, Run];
    let repartition = [AddPartition, AddPartition, AddPartition, Wait(3000)];
    let later_event = [Insert(0, 0, Kind::Valid), Run, Run, Run];
    // After a takeover, the first crash only resumes the superseded relay.
    let restart = [Crash, Crash];
    for start in [&[][..], &[Takeover]] {
        assert_caught(
            Fault::SwitchLanesEarly,
            Check::Order,
            Setting::Receipts,
            &[start, &unsaved_event, &repartition, &later_event, &restart],
        );
    }
}

/// The sabotage queries the rows to resend while the newest one is delivered but still invisible,
/// so the resend ends on an older event.
#[test]
fn a_resend_queries_rows_only_once_the_streamed_ones_are_visible() {
    use Action::*;
    let visible_event = [Insert(2, 2, Kind::Valid), Run, Run];
    let invisible_event = [LoseStandby, Insert(2, 2, Kind::Valid), Run, Run];
    // The wait for visibility times out after 10 s, which must not let the query run either.
    let resend = [Resend(2), Resend(2), Wait(11_000), Resend(2), Run];
    assert_caught(
        Fault::ListBeforeVisible,
        Check::LastRecord,
        Setting::Webhook,
        &[&visible_event, &invisible_event, &resend],
    );
}

#[test]
fn a_resend_repeats_a_live_event_only_once_it_is_visible() {
    use Action::*;
    let begin_resend = [Insert(2, 2, Kind::Valid), Run, Run, Resend(2), Resend(0)];
    let invisible_event = [LoseStandby, Insert(2, 2, Kind::Valid), Run];
    let continue_resend = [Resend(2), Run, Resend(2), Run, Resend(2)];
    // With the sabotage, the resend takes the invisible row for a deleted one, and lists the key as
    // incomplete without a reason.
    assert_caught(
        Fault::ReadBeforeVisible,
        Check::Incomplete,
        Setting::Webhook,
        &[&begin_resend, &invisible_event, &continue_resend],
    );
}

/// A backfilled row may have a transaction ID from another server, which never becomes visible. The
/// sabotage waits for it anyway.
#[test]
fn a_resend_does_not_wait_for_the_transaction_of_a_backfilled_row() {
    use Action::*;
    let begin_resend = [Insert(2, 2, Kind::Valid), Run, Run, SavePosition, Resend(2), Resend(2)];
    let backfill = [Insert(2, 2, Kind::Valid), Commit, ReadTable(1), RunSource];
    // A resend normally waits for the backfill to end, which would hide the bug. A canceled one
    // queries its rows without that wait.
    let continue_resend = [CancelResend, Resend(2), Resend(2)];
    assert_caught(
        Fault::AwaitPolledXids,
        Check::Drain,
        Setting::Webhook,
        &[&begin_resend, &backfill, &continue_resend],
    );
}

/// The sabotage starts to resend while the table's rows still await their first delivery.
#[test]
fn a_resend_does_not_overtake_the_backlog() {
    use Action::*;
    let backlog = [Insert(2, 2, Kind::Valid), Insert(2, 2, Kind::Valid), Commit];
    // Without its row, only the stream can deliver the first event.
    let resend = [Resend(2), DeleteRow(1), Resend(2), Resend(2), RunSink(Broker::RabbitMq)];
    assert_caught(Fault::IgnoreBacklog, Check::Order, Setting::Webhook, &[&backlog, &resend]);
}

/// Kafka forgets a producer whose records have old timestamps, and then no longer keeps its batches
/// in order. The sabotage has several batches of such records in flight anyway.
#[test]
fn old_records_need_a_single_batch_in_flight() {
    // In both scripts, the first of two batches in flight fails. The records are backdated, or age
    // during an outage.
    for parts in [producer_expiry::OLD_RECORDS, producer_expiry::LONG_OUTAGE] {
        assert_caught(Fault::PipelineOldRecords, Check::Order, Setting::KafkaBatches, parts);
    }
}

#[test]
fn generated_histories_catch_pipelined_old_records() {
    THREAD_FAULT.set(Some(Fault::PipelineOldRecords));
    let caught = (0..DEFAULT_HISTORIES).map(generate::kafka_history).find(|history| {
        world::run(history).is_err_and(|violation| violation.check == Check::Order)
    });
    THREAD_FAULT.set(None);
    let history = caught.expect("the fault was not caught");
    assert!(world::run(&history).is_ok(), "fails without the fault too: {history}");
}

/// The sabotage takes a Kafka delivery report as proof of delivery even if it has no offset.
#[test]
fn a_report_without_an_offset_proves_no_delivery() {
    // In this script, Kafka forgets the producer while two batches are in flight, and the first of
    // them fails.
    assert_caught(
        Fault::TrustMissingOffset,
        Check::Confirmation,
        Setting::KafkaBatches,
        producer_expiry::EVICTION,
    );
}

/// In this test and the next two, Kafka has a key's first event, its second, and a repeat of the
/// first. Each sabotage overlooks the repeat, and so leaves out the second event.
#[test]
fn a_repeat_in_a_tail_raises_the_floor_of_its_key() {
    let actions = found_events::repeat_after_a_denied_read();
    assert_caught(Fault::IgnoreFloor, Check::LastRecord, Setting::KafkaTails, &[&actions]);
}

#[test]
fn a_tail_counts_only_if_it_was_read_to_its_end() {
    let actions = found_events::repeat_behind_an_open_transaction();
    assert_caught(Fault::EndTailEarly, Check::LastRecord, Setting::KafkaTails, &[&actions]);
}

#[test]
fn a_late_record_counts_with_its_original_time() {
    let actions = found_events::late_repeat();
    assert_caught(Fault::TrustSendTime, Check::LastRecord, Setting::KafkaTails, &[&actions]);
}

/// Asserts that the concatenated `parts` pass without `fault`, and violate `check` with it.
#[track_caller]
fn assert_caught(fault: Fault, check: Check, setting: Setting, parts: &[&[Action]]) {
    let history = History { settings: vec![setting], actions: parts.concat() };
    world::run(&history).unwrap();
    THREAD_FAULT.set(Some(fault));
    let failed = world::run(&history).err().map(|it| it.check);
    THREAD_FAULT.set(None);
    assert_eq!(failed, Some(check), "{fault:?}: {history}");
}
