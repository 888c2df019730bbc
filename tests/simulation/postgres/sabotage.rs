//! Proves that the PostgreSQL simulation detects each sabotage of the progress tracking.
//!
//! Each test runs a list of actions that passes normally, and fails with the sabotage. Its name states the rule that the
//! sabotage breaks, and a comment gives that rule's number in `docs/internals/design.md`. The expected violations are:
//!
//! | Violation | Meaning |
//! |---|---|
//! | `Published` | Stored progress is wrong: usually, an unsettled row counts as processed, but lacks a receipt |
//! | `Deleted` | A failover has also exempted such a row from needing a receipt, so retention may delete it |
//! | `Delivery`, `Order`, `LastRecord` | A row is lost or overtaken, or its key ends on an old event |
//! | `Receipt` | The audit reports a delivered row |
//! | `Drain` | The relay does not finish its work after all faults have ended |
//!
//! The actions are:
//!
//! - `Orders`, `Legacy` and `Tenant` are outbox tables. `Legacy` has no order column, and `ToggleLegacy` removes it from
//!   the configuration or adds it again. `Tenant` does not exist at first.
//! - `Write(table, key, kind)` commits a row. `Insert(connection, table, key, kind)` leaves its transaction open, and
//!   `Bulk(connection)` makes that transaction so large that it is streamed before its commit.
//! - `Delete(n)` deletes the nth row from the end, and `Rewrite` gives all rows a new `xmin`.
//! - `Check` runs a round of the guard's queries, and `Query` a single one. `Survey` advances the surveys by a step.
//! - `Read(n)` reads up to n messages or rows, `Flush` stores the position, and `Run` lets every component work.
//! - `Wait` takes milliseconds. `Failover(n, has_slot)` promotes a standby that lacks n WAL records.
//! - `Publish` adds a table to the publication, and creates `Tenant` first. `Unrelated` commits outside the outbox tables.
//! - `RunSink` and `RunStore` answer the pending messages and jobs. `FailReceipts` fails the next write of receipts.
//!
//! The publication's row filter excludes a row of the kind `Filtered`, and `WithoutXid` has NULL in its `xid` column.

use pgoutbox::internals::sabotage::{Fault, THREAD_FAULT};

use super::actions::Action::{self, *};
use super::actions::Execution::*;
use super::actions::RowKind::*;
use super::actions::TableId::*;
use super::world;
use crate::checks::Check::{Deleted, Delivery, Drain, LastRecord, Order, Published, Receipt};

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

/// Rule 1.
#[test]
fn a_table_that_leaves_the_publication_is_pinned() {
    assert_caught(Fault::NeverPin, Published, &[&[Unpublish(Legacy), WRITE_LEGACY]]);
}

/// Rule 16.
#[test]
fn a_streamed_row_from_before_a_gap_repeats_the_backfill() {
    assert_caught(
        Fault::NeverRepeatBackfill,
        LastRecord,
        &[&[WRITE_ORDERS], &[Delete(0)], &GAP[..3]],
    );
}

/// Rule 2.
#[test]
fn the_rows_of_a_new_table_are_unprocessed() {
    assert_caught(Fault::TrustNewTables, Published, &[&[CreateTenant, Write(Tenant, 0, Event)]]);
}

/// Rule 3.
#[test]
fn a_row_with_a_null_xid_becomes_processed_by_its_xmin() {
    assert_caught(Fault::IgnoreHorizon, Drain, &[&[Write(Orders, 0, WithoutXid)]]);
}

/// Rule 4.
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

/// Rule 5.
#[test]
fn restored_state_is_not_trusted() {
    assert_caught(Fault::TrustCopies, Published, &[&[Restore, WRITE_ORDERS]]);
}

/// Rule 7.
#[test]
fn a_replaced_slot_is_detected() {
    assert_caught(Fault::TrustSlot, Published, &[&[WRITE_ORDERS, ReplaceSlot]]);
}

/// Rule 7.
#[test]
fn a_pin_is_replicated_before_the_slot_passes_the_missed_rows() {
    assert_caught(
        Fault::SkipBarrier,
        Deleted,
        &[&[WRITE_LEGACY, ToggleLegacy, Read(50), Flush, Failover(2, true), ToggleLegacy]],
    );
}

/// Rule 8.
#[test]
fn a_survey_waits_for_earlier_writers() {
    let open = Insert(0, Orders, 0, Event);
    assert_caught(
        Fault::SkipFirstWait,
        Published,
        &[&[Unpublish(Orders), open, Publish(Orders), Check, Survey]],
    );
}

/// Rule 8.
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

/// Rule 8.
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

/// Rule 9.
#[test]
fn the_first_row_after_a_relation_message_waits_for_a_catalog_check() {
    assert_caught(Fault::SkipGate, Order, &[&GAP]);
}

/// Rule 10.
#[test]
fn only_backfilled_events_are_suppressed_in_the_stream() {
    assert_caught(Fault::DiscardOverlap, Delivery, &[&GAP, &[Delete(0)]]);
}

/// Rule 10.
#[test]
fn a_repeated_event_is_followed_by_the_rest_of_its_key() {
    assert_caught(Fault::SuppressPerEvent, LastRecord, &[&GAP, &[WRITE_ORDERS, Delete(1)]]);
}

#[test]
fn a_backfill_repeats_a_rewritten_row_with_the_rest_of_its_key() {
    let processed = [Write(Orders, 0, WithoutXid), WRITE_ORDERS, Run, Wait(600_000), Run];
    assert_caught(
        Fault::BackfillRowAlone,
        LastRecord,
        &[&processed, &[Unpublish(Orders), Rewrite(Orders)]],
    );
}

/// Rule 11.
#[test]
fn a_table_without_an_order_column_is_not_backfilled_automatically() {
    assert_caught(
        Fault::BackfillUnordered,
        Order,
        &[&[Unpublish(Legacy), WRITE_LEGACY, WRITE_LEGACY]],
    );
}

/// Rule 12.
#[test]
fn the_slot_is_drained_before_polling() {
    assert_caught(Fault::DropUndrained, Delivery, &[&[WRITE_ORDERS, Delete(0), SwitchToPolling]]);
}

/// Rule 13.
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

#[test]
fn progress_passes_discarded_receipts_only_with_their_exemption() {
    assert_caught(
        Fault::OmitExemption,
        Receipt,
        &[&[Run, Action::FailReceipts, WRITE_ORDERS, Run]],
    );
}

#[test]
fn the_next_process_detects_discarded_receipts_from_the_slot_position() {
    let confirmed = [WRITE_ORDERS, Read(50), Check, Read(50), RunSink, RunStore, Flush];
    assert_caught(
        Fault::IgnoreReceiptTag,
        Receipt,
        &[&[Run, Action::FailReceipts], &confirmed, &[Action::Crash]],
    );
}

#[test]
fn a_failover_exempts_the_unprocessed_rows_from_the_audit() {
    let unreplicated_receipt = [WRITE_ORDERS, Read(50), Check, Read(50), RunSink, RunStore, Flush];
    assert_caught(
        Fault::KeepHorizon,
        Receipt,
        &[&[Run], &unreplicated_receipt, &[Failover(1, true)]],
    );
}

#[test]
fn the_statistics_are_read_before_the_snapshot() {
    assert_caught(
        Fault::StatisticsAfterSnapshot,
        Drain,
        &[&[Query(Complete), Write(Orders, 0, Filtered)]],
    );
}

#[test]
fn a_snapshot_keeps_the_event_time_of_the_one_that_it_replaces() {
    let history =
        [Write(Legacy, 0, Poison), Run, Insert(0, Legacy, 0, Event), Wait(11_000), Query(Complete)];
    assert_caught(Fault::DropEventTime, Published, &[&history]);
}

#[test]
fn a_renamed_table_holds_its_backlog_behind_its_gap() {
    assert_caught(
        Fault::StreamRenamedGap,
        Order,
        &[&GAP, &[Check, Rename(Orders), Wait(11_000), Check, Run]],
    );
}

#[test]
fn rows_wait_behind_a_gap_while_a_column_is_missing() {
    assert_caught(Fault::StreamPastBlockedGap, Order, &[&GAP, &[RenameColumn(Orders), Run]]);
}

#[test]
fn rows_wait_behind_a_gap_during_a_drain() {
    assert_caught(
        Fault::StreamPastBlockedGap,
        Order,
        &[&GAP, &[Unpublish(Orders), SwitchToPolling, Run]],
    );
}

#[test]
fn a_streamed_transaction_with_rows_is_read_again() {
    assert_caught(
        Fault::DiscardStreamedRows,
        Published,
        &[&[Run, Bulk(0), Insert(0, Orders, 0, Event)]],
    );
}

#[test]
fn a_streamed_transaction_that_overlaps_ddl_is_read_again() {
    let history = [Run, Bulk(0), Rewrite(Orders), Insert(0, Orders, 0, Event), Commit(0), Read(50)];
    assert_caught(Fault::IgnoreCatalogChange, Published, &[&history]);
    assert_caught(Fault::SkipCommitCheck, Published, &[&history]);
}

#[test]
fn a_slot_that_moves_during_the_fallback_to_protocol_1_is_detected() {
    assert_caught(
        Fault::TrustReconnect,
        Published,
        &[&[Run, MoveSlotAtReconnect, Bulk(0), Insert(0, Orders, 0, Event)]],
    );
}
