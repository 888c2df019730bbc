//! Proves that the PostgreSQL simulation detects each sabotage of the progress tracking.
//!
//! Each test runs a list of actions that passes normally, and fails with the sabotage. Its name
//! states the rule that the sabotage breaks, and its comment says how. Rule numbers refer to
//! `docs/internals/design.md`. The exact counts and waits only reproduce a timing that exposes the
//! bug. The expected violations are:
//!
//! | Violation | Meaning |
//! |---|---|
//! | `Published` | Stored progress is wrong: usually, an unsettled row counts as processed, but lacks a receipt |
//! | `Deleted` | An unsettled row counts as processed and needs no receipt, so retention may delete it |
//! | `Delivery`, `Order`, `LastRecord` | A row is lost or overtaken, or its key ends on an old event |
//! | `Receipt` | The audit reports a delivered row |
//! | `Visibility` | A row is delivered while its commit waits for a synchronous standby |
//! | `Drain` | The relay does not finish its work after all faults have ended |
//!
//! `ToggleLegacy` removes `Legacy` from the configuration or adds it again. `Bulk(connection)`
//! makes a transaction so large that it is streamed before its commit. `Unrelated` commits outside
//! the outbox tables, and `FailReceipts` fails the next write of receipts.

use pgoutbox_primitives::sabotage::{Fault, THREAD_FAULT};

use super::actions::Action::{self, *};
use super::actions::Execution::*;
use super::actions::RowKind::*;
use super::actions::TableId::*;
use super::world;
use crate::checks::Check::{
    Deleted, Delivery, Drain, LastRecord, Order, Published, Receipt, Visibility,
};

const WRITE_ORDERS: Action = Write(Orders, 0, Event);
const WRITE_LEGACY: Action = Write(Legacy, 0, Event);
/// Writes a row that the slot lacks, and a later one of its key that the slot has.
const GAP: [Action; 4] = [Unpublish(Orders), WRITE_ORDERS, Publish(Orders), WRITE_ORDERS];
/// Completes the survey of a detected gap, and starts the session that backfills it.
const START_BACKFILL: [Action; 5] = [Survey, Survey, Wait(2500), Check, Wait(300)];

/// Asserts that the concatenated `parts` pass without `fault`, and violate `check` with it.
#[track_caller]
fn assert_caught(fault: Fault, check: crate::checks::Check, parts: &[&[Action]]) {
    let history = parts.concat();
    let prints_trace = true;
    if let Err(violation) = world::run(&history, prints_trace) {
        panic!("fails without {fault:?}: {violation}");
    }
    THREAD_FAULT.set(Some(fault));
    let violation = world::run(&history, prints_trace).err();
    THREAD_FAULT.set(None);
    assert_eq!(violation.map(|it| it.check), Some(check), "{fault:?}");
}

/// The sabotage lets the table's progress advance past a row that the slot has missed (rule 1).
#[test]
fn a_table_that_leaves_the_publication_is_pinned() {
    assert_caught(Fault::NeverPin, Published, &[&[Unpublish(Legacy), WRITE_LEGACY]]);
}

/// The first row is deleted, so only the slot can deliver it. By then, the backfill has sent the
/// second row. The sabotage does not repeat the backfill, so the key ends on the first row
/// (rule 16).
#[test]
fn a_streamed_row_from_before_a_gap_repeats_the_backfill() {
    assert_caught(
        Fault::NeverRepeatBackfill,
        LastRecord,
        &[&[WRITE_ORDERS], &[Delete(0)], &[Unpublish(Orders), WRITE_ORDERS, Publish(Orders)]],
    );
}

/// The sabotage applies the other tables' progress to a new table, whose existing rows have not
/// been read (rule 2).
#[test]
fn the_rows_of_a_new_table_are_unprocessed() {
    assert_caught(Fault::TrustNewTables, Published, &[&[CreateTenant, Write(Tenant, 0, Event)]]);
}

/// The stored progress has a *horizon*: all rows with an older `xmin` count as processed. The
/// sabotage ignores it (rule 3).
#[test]
fn a_row_with_a_null_xid_becomes_processed_by_its_xmin() {
    assert_caught(Fault::IgnoreHorizon, Drain, &[&[Write(Orders, 0, WithoutXid)]]);
}

/// The sabotage overlooks that the failover has started a new run (*incarnation*) of the server.
/// That server reuses the lost transaction IDs, so the old snapshot would count a new row as
/// processed (rule 4).
#[test]
fn a_snapshot_of_the_old_primary_is_not_stored_on_a_promoted_standby() {
    let row = Write(Tenant, 0, Event);
    let filtered = Write(Tenant, 1, Filtered);
    assert_caught(
        Fault::IgnoreIncarnation,
        Deleted,
        &[
            &[
                Publish(Tenant),
                Check,
                Read(5),
                filtered,
                filtered,
                row,
                Wait(6000),
                Unrelated,
                Check,
                Survey,
            ],
            &[Failover(5, true), Wait(11_000), Write(Tenant, 1, Event), Survey, Check],
        ],
    );
}

/// `Restore` loads a dump into a server with lower transaction IDs. The sabotage trusts the
/// progress in that copy (rule 5).
#[test]
fn restored_state_is_not_trusted() {
    assert_caught(Fault::TrustCopies, Published, &[&[Restore, WRITE_ORDERS]]);
}

/// Another client drops and recreates the slot, which skips a row. The sabotage accepts the slot's
/// new position (rule 7).
#[test]
fn a_replaced_slot_is_detected() {
    assert_caught(Fault::TrustSlot, Published, &[&[WRITE_ORDERS, ReplaceSlot]]);
}

/// The backfill has stored its first page when the slot is lost. The sabotage unpins the table at
/// the end of the old extent, and so skips the row that was written in between (rule 8).
#[test]
fn a_second_backfill_follows_one_that_has_lost_its_slot() {
    assert_caught(
        Fault::SkipSecondBackfill,
        Published,
        &[
            &GAP,
            &[Read(50), Wait(300), Check],
            &START_BACKFILL,
            &[Read(1), RunSink, RunStore, Flush, WRITE_ORDERS, InvalidateSlot],
        ],
    );
}

/// A new process reads its stored position. Before it streams, the server is restored, and writes
/// new rows up to that position. The sabotage starts after them (rule 17).
#[test]
fn the_takeover_verifies_the_stored_position() {
    assert_caught(
        Fault::SkipResumeCheck,
        Published,
        &[
            &[Run, TakeSnapshot, WRITE_ORDERS, Run, Wait(1100), Run],
            &[DelayStart(11), Action::Crash, RestoreSnapshot(true)],
            &[WRITE_ORDERS; 10],
        ],
    );
}

/// The stored position moves forward while a process starts, here by a restore. That process starts
/// at the slot's position, and dies after it has repeated the first of two rows. With the sabotage,
/// the next one starts after both (rule 17).
#[test]
fn an_interrupted_repeat_is_completed_by_the_next_process() {
    assert_caught(
        Fault::KeepStreamedPosition,
        LastRecord,
        &[
            &[WRITE_ORDERS, WRITE_ORDERS, Run, Wait(1100), Run],
            // A visit of an older release erases the stored position.
            &[CrashServer(50), TakeSnapshot, ToggleResume, ToggleResume],
            &[DelayStart(1), Action::Crash, RestoreSnapshot(true)],
            &[Read(50), Check, Read(50), RunSink, Action::Crash],
        ],
    );
}

/// The setting changes while the relay streams. The sabotage sends the row as soon as its commit
/// record is in the WAL.
#[test]
fn a_row_waits_until_a_synchronous_standby_has_its_commit() {
    assert_caught(
        Fault::SendInvisibleCommits,
        Visibility,
        &[
            &[WRITE_ORDERS, Run, SetSynchronous(true)],
            &[Insert(0, Orders, 0, Event), StartCommit(0), Run],
        ],
    );
}

/// The sabotage confirms a position before the standby has the write that pins the table, so the
/// failover loses the pin (rule 7).
#[test]
fn a_pin_is_replicated_before_the_slot_passes_the_missed_rows() {
    assert_caught(
        Fault::SkipBarrier,
        Deleted,
        &[&[WRITE_LEGACY, ToggleLegacy, Read(50), Flush, Failover(2, true), ToggleLegacy]],
    );
}

/// A survey waits for open transactions twice. The sabotage skips the first wait, before it
/// measures the range to backfill (rule 8).
#[test]
fn a_survey_waits_for_earlier_writers() {
    let open = Insert(0, Orders, 0, Event);
    assert_caught(
        Fault::SkipFirstWait,
        Published,
        &[&[Unpublish(Orders), open, Publish(Orders), Check, Survey]],
    );
}

/// The sabotage skips the survey's second wait, for the transactions that may still commit rows
/// within the measured range (rule 8).
#[test]
fn a_survey_waits_for_the_writers_within_its_range() {
    let late = Insert(1, Orders, 1, Event);
    assert_caught(
        Fault::SkipSecondWait,
        Order,
        &[
            &GAP,
            &[
                Insert(0, Orders, 2, Event),
                Read(50),
                Check,
                Survey,
                late,
                WRITE_ORDERS,
                late,
                WRITE_ORDERS,
                Commit(0),
            ],
            &START_BACKFILL,
            &[Read(3), Read(1), Commit(1)],
        ],
    );
}

/// The sabotage reads beyond the measured range, where the cursor can pass a row that is not
/// committed yet (rule 8).
#[test]
fn a_backfill_leaves_later_rows_to_the_slot() {
    let late = Insert(1, Orders, 1, Event);
    assert_caught(
        Fault::UnboundedBackfill,
        Order,
        &[
            &GAP,
            &[Read(50), Check],
            &START_BACKFILL,
            &[late, WRITE_ORDERS, late, Read(3), Commit(1)],
        ],
    );
}

/// A Relation message can mean that the publication has changed. The sabotage streams the next row
/// at once, ahead of the gap (rule 9).
#[test]
fn the_first_row_after_a_relation_message_waits_for_a_catalog_check() {
    assert_caught(Fault::SkipGate, Order, &[&GAP]);
}

/// After a backfill, the slot repeats some of its events, which is the *overlap*. The sabotage
/// discards every event there, including one whose row was deleted before the backfill could read
/// it (rule 10).
#[test]
fn only_backfilled_events_are_suppressed_in_the_stream() {
    assert_caught(Fault::DiscardOverlap, Delivery, &[&GAP, &[Delete(0)]]);
}

/// The slot delivers a deleted row after the backfill has sent a newer one. The sabotage still
/// suppresses the slot's copy of the newer row as a duplicate, so the key ends on the older one
/// (rule 10).
#[test]
fn a_repeated_event_is_followed_by_the_rest_of_its_key() {
    assert_caught(Fault::SuppressPerEvent, LastRecord, &[&GAP, &[WRITE_ORDERS, Delete(1)]]);
}

/// A row with a NULL `xid` is judged by its `xmin`, so rewriting its table makes it look
/// unprocessed again. The sabotage backfills that row without the later, processed row of its key,
/// so the key ends on the old event.
#[test]
fn a_backfill_repeats_a_rewritten_row_with_the_rest_of_its_key() {
    let processed = [Write(Orders, 0, WithoutXid), WRITE_ORDERS, Run, Wait(600_000), Run];
    assert_caught(
        Fault::BackfillRowAlone,
        LastRecord,
        &[&processed, &[Unpublish(Orders), Rewrite(Orders)]],
    );
}

/// The sabotage backfills `Legacy` anyway, in the arbitrary physical order of its rows (rule 11).
#[test]
fn a_table_without_any_order_is_not_backfilled_automatically() {
    assert_caught(
        Fault::BackfillUnordered,
        Order,
        &[&[OmitCreationTime, Unpublish(Legacy), WRITE_LEGACY, WRITE_LEGACY]],
    );
}

/// The rewrite makes an automatic backfill unsafe, and the sabotage then streams the last row
/// instead of parking it (rule 11).
#[test]
fn no_row_overtakes_a_gap_that_needs_recover() {
    let gap = [Unpublish(Legacy), WRITE_LEGACY, Publish(Legacy), Rewrite(Legacy), WRITE_LEGACY];
    assert_caught(Fault::StreamPastBlockedGap, Order, &[&gap]);
}

/// The sabotage drops the slot without delivering what it still holds. Polling cannot find the
/// deleted row (rule 12).
#[test]
fn the_slot_is_drained_before_polling() {
    assert_caught(Fault::DropUndrained, Delivery, &[&[WRITE_ORDERS, Delete(0), SwitchToPolling]]);
}

/// Parked events are ordered by place. The sabotage gives backfilled events later places than
/// newer, streamed ones (rule 13).
#[test]
fn backfilled_events_are_parked_before_streamed_ones() {
    assert_caught(
        Fault::NumberBackfillLast,
        Order,
        &[
            &[
                Unpublish(Orders),
                Publish(Tenant),
                Write(Orders, 0, Poison),
                Publish(Orders),
                WRITE_ORDERS,
            ],
            &[Read(50), Check, Wait(11_000), Survey, Survey, Check, Wait(10), Run, WRITE_ORDERS],
            &[Insert(2, Tenant, 0, Event), Insert(2, Tenant, 0, Poison), Commit(2)],
            &[Unpublish(Tenant), Write(Tenant, 0, Event)],
        ],
    );
}

/// The relay *discards* receipts that it cannot write. The sabotage records their rows as processed
/// without exempting them from the audit.
#[test]
fn progress_passes_discarded_receipts_only_with_their_exemption() {
    assert_caught(
        Fault::OmitExemption,
        Receipt,
        &[&[Run, Action::FailReceipts, WRITE_ORDERS, Run]],
    );
}

/// The relay crashes before it has stored the exemption, but its tagged position says that one is
/// needed. The sabotage ignores the tag.
#[test]
fn the_next_process_detects_discarded_receipts_from_the_slot_position() {
    let confirmed = [WRITE_ORDERS, Read(50), Check, Read(50), RunSink, RunStore, Flush];
    assert_caught(
        Fault::IgnoreReceiptTag,
        Receipt,
        &[&[Run, Action::FailReceipts], &confirmed, &[Action::Crash]],
    );
}

/// The failover loses the receipt of a row that the slot has passed. With the sabotage, the audit
/// still expects that receipt.
#[test]
fn a_failover_exempts_the_unprocessed_rows_from_the_audit() {
    let unreplicated_receipt = [WRITE_ORDERS, Read(50), Check, Read(50), RunSink, RunStore, Flush];
    assert_caught(
        Fault::KeepHorizon,
        Receipt,
        &[&[Run], &unreplicated_receipt, &[Failover(1, true)]],
    );
}

/// The relay notices a filtered row only through PostgreSQL's count of inserts. The sabotage reads
/// that count after the snapshot, so the count can include a row that the snapshot lacks, and
/// nothing later prompts the relay to record that row as processed.
#[test]
fn the_statistics_are_read_before_the_snapshot() {
    assert_caught(
        Fault::StatisticsAfterSnapshot,
        Drain,
        &[&[Query(Complete), Write(Orders, 0, Filtered)]],
    );
}

/// The time stored with the progress must not precede the last event. A snapshot without new events
/// therefore inherits the time of the unstored snapshot that it replaces. The sabotage drops that
/// time.
#[test]
fn a_snapshot_keeps_the_event_time_of_the_one_that_it_replaces() {
    let history =
        [Write(Legacy, 0, Poison), Run, Insert(0, Legacy, 0, Event), Wait(11_000), Query(Complete)];
    assert_caught(Fault::DropEventTime, Published, &[&history]);
}

/// A table with a gap is renamed, while the slot has a newer row under the old name. The sabotage
/// streams that row before the gap is backfilled.
#[test]
fn a_renamed_table_holds_its_backlog_behind_its_gap() {
    assert_caught(
        Fault::StreamRenamedGap,
        Order,
        &[&GAP, &[Check, Rename(Orders), Wait(11_000), Check, Run]],
    );
}

/// Renaming a required column blocks the backfill. The sabotage streams the newer row meanwhile.
#[test]
fn rows_wait_behind_a_gap_while_a_column_is_missing() {
    assert_caught(Fault::StreamPastBlockedGap, Order, &[&GAP, &[RenameColumn(Orders), Run]]);
}

/// Before a switch to polling, the relay drains the slot: it delivers the rows that the slot still
/// holds. The sabotage lets those rows overtake the gap.
#[test]
fn rows_wait_behind_a_gap_during_a_drain() {
    assert_caught(
        Fault::StreamPastBlockedGap,
        Order,
        &[&GAP, &[Unpublish(Orders), SwitchToPolling, Run]],
    );
}

/// The relay discards a transaction that pgoutput protocol 2 streams before its commit. If it has
/// outbox rows, the relay must reconnect with protocol 1 to read it again, which the sabotage
/// omits.
#[test]
fn a_streamed_transaction_with_rows_is_read_again() {
    assert_caught(
        Fault::DiscardStreamedRows,
        Published,
        &[&[Run, Bulk(0), Insert(0, Orders, 0, Event)]],
    );
}

/// After DDL, protocol 2 can omit a table's rows from an open transaction. The first sabotage
/// ignores the catalog change, and the second does not check the catalog after the commit. Both
/// thus discard the transaction as if it had no outbox rows.
#[test]
fn a_streamed_transaction_that_overlaps_ddl_is_read_again() {
    let history = [Run, Bulk(0), Rewrite(Orders), Insert(0, Orders, 0, Event), Commit(0), Read(50)];
    assert_caught(Fault::IgnoreCatalogChange, Published, &[&history]);
    assert_caught(Fault::SkipCommitCheck, Published, &[&history]);
}

/// Another client advances the slot between the relay's two connections. The sabotage accepts the
/// new position.
#[test]
fn a_slot_that_moves_during_the_fallback_to_protocol_1_is_detected() {
    assert_caught(
        Fault::TrustReconnect,
        Published,
        &[&[Run, MoveSlotAtReconnect, Bulk(0), Insert(0, Orders, 0, Event)]],
    );
}
