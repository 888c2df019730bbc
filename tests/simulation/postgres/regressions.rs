//! Replays minimized lists of actions that once made the PostgreSQL simulation fail.
//!
//! The tests have no assertions of their own, because the simulation checks every guarantee, and
//! finally ends all faults and expects every row to be delivered. The exact numbers only reproduce
//! the original timing.
//!
//! `ReplaceSlot` drops and recreates the slot, and a second `Rename` undoes the first.
//! `CheckUntilWrite` is like `Check`, but stops before it writes the state. `Stop` asks the relay
//! to stop cleanly. `ToggleGrant` revokes or restores the relay's `SELECT` privilege on `Orders`.

use super::actions::Action::{self, *};
use super::actions::Execution::*;
use super::actions::RowKind::*;
use super::actions::TableId::*;
use super::checks::Reached;
use super::world;

#[track_caller]
fn replay(history: &[Action]) {
    let prints_trace = true;
    if let Err(violation) = world::run(history, prints_trace) {
        panic!("{violation}");
    }
}

#[test]
fn a_table_that_is_renamed_before_its_gap_is_detected_holds_its_backlog() {
    let row = Write(Orders, 0, Event);
    replay(&[Unpublish(Orders), row, Publish(Orders), row, Rename(Orders), Run]);
}

#[test]
fn no_row_overtakes_a_gap_that_lacks_only_a_grant() {
    let row = Write(Orders, 0, Event);
    replay(&[Run, ToggleGrant, Unpublish(Orders), row, Publish(Orders), row, Run, Wait(300), Run]);
}

#[test]
fn no_row_overtakes_the_gap_of_a_table_without_an_order_column() {
    let row = Write(Legacy, 0, Event);
    replay(&[Unpublish(Legacy), row, Publish(Legacy), row, Run]);
}

/// The drain publishes all tables before it runs the relay, so only the history can reach this.
#[test]
fn a_new_tenant_is_backfilled_while_another_table_is_unpublished() {
    let row = Write(Tenant, 0, Event);
    let gap = [Unpublish(Legacy), Write(Legacy, 0, Event), Write(Orders, 0, Event), Run];
    let tenant = [CreateTenant, row, Publish(Tenant), row];
    let history = [&gap[..], &tenant, &[Run, Wait(11_000)].repeat(4), &[row, Run, Crash]].concat();
    let prints_trace = true;
    let summary = world::run(&history, prints_trace).unwrap();
    assert!(summary.coverage.has_reached(Reached::BackfilledDuringGap));
}

#[test]
fn an_earlier_rename_does_not_hide_a_replaced_slot() {
    let row = Write(Orders, 1, Event);
    let rename = Rename(Orders);
    let query = Query(Complete);
    replay(&[row, rename, Check, ReplaceSlot, rename, rename, row, query, query, query, rename]);
}

#[test]
fn a_new_table_that_is_renamed_and_renamed_back_keeps_its_order() {
    let first = Write(Tenant, 0, Poison);
    let second = Write(Tenant, 0, Event);
    replay(&[Publish(Tenant), Run, Rename(Tenant), first, Rename(Tenant), second, Run]);
}

#[test]
fn a_failed_query_after_the_backfill_range_is_stored_does_not_prevent_the_backfill() {
    let query = Query(Complete);
    let pin = [Publish(Tenant), Insert(1, Tenant, 1, Event), CheckUntilWrite, query, Commit(1)];
    let survey = [query, query, Wait(6000), Survey, Survey];
    replay(&[&pin[..], &survey, &[CheckUntilWrite, query, query, Query(Failed)]].concat());
}

#[test]
fn rows_rewritten_between_the_snapshot_and_the_catalog_query_become_processed() {
    replay(&[
        Write(Legacy, 0, Event),
        Run,
        Rewrite(Legacy),
        Wait(2500),
        Query(Complete),
        Rewrite(Legacy),
    ]);
}

#[test]
fn a_parked_row_is_backfilled_again_after_an_earlier_row_of_its_key() {
    let other_table = Write(Legacy, 0, Event);
    let park = [Write(Orders, 0, Poison), other_table, Write(Orders, 0, Event), Run];
    // A backfill normally omits the rows of parked events. If it queues an older row of the key
    // behind them, it must send their rows again too, or the key would end on the older event.
    //
    // `Delete(2)` skips the two rows of `Legacy`, and deletes the row of the key's newest event.
    // That keeps the key's events parked: before a backfill, the relay removes them from the newest
    // backward, and stops at one whose row is gone.
    let extend_queue = [Write(Orders, 0, Event), Write(Orders, 0, Poison), other_table, Delete(2)];
    replay(&[&park[..], &extend_queue, &[Unpublish(Orders)]].concat());
}

#[test]
fn a_new_row_waits_for_a_backfill_that_is_repeated() {
    // Connection 0 begins its transaction before `Tenant` is published, so its row in `Tenant` may
    // precede the backfilled ones. The relay therefore repeats the backfill after it has streamed
    // that row. The last write must wait for the repeat.
    let gap = [Insert(0, Legacy, 1, Event), Publish(Tenant), Write(Tenant, 1, Event), Read(50)];
    let survey = [Check, Survey, Survey, Wait(2500), Check, Wait(10)];
    let backfill = [Read(1), RunSink, Read(2), Insert(0, Tenant, 0, Event), RunStore, Flush];
    let repeat = [Commit(0), Wait(300), Check, Run, Write(Tenant, 0, Event)];
    replay(&[&gap[..], &survey, &backfill, &repeat].concat());
}

#[test]
fn a_backfill_that_overtakes_a_parked_event_is_repeated_if_the_slot_is_lost() {
    // The backfill is queued ahead of a parked event, which the slot would send again. The failover
    // loses the slot, so only a second backfill can make the key end on its newest event.
    let poison = Write(Orders, 1, Poison);
    // The index wraps around, so `Delete(2)` deletes the only row, that of the poison event.
    let delete_row = [poison, Publish(Tenant), Run, Delete(2)];
    let park_unconfirmed = [Stop, Wait(10), Write(Tenant, 0, Poison), RunStore];
    let gap = [Unpublish(Orders), Publish(Orders), poison, Run];
    let backfill = [Wait(11000), Unpublish(Orders), Run, Publish(Orders)];
    // `Delete(1)` skips the row of `Tenant`, and deletes the second poison row of `Orders`.
    let lose_slot = [Delete(1), Write(Orders, 1, Event), Failover(5, false)];
    replay(&[&delete_row[..], &park_unconfirmed, &gap, &backfill, &lose_slot].concat());
}

/// The relay confirms unrelated WAL without writing its state, and the restored server writes a row
/// there.
#[test]
fn a_restored_server_is_read_where_it_had_no_events_before() {
    let idle = [Run, Wait(11_000), Run, TakeSnapshot, Unrelated, Run];
    replay(&[&idle[..], &[RestoreSnapshot(true), Write(Orders, 0, Event), LoseSource]].concat());
}

/// The relay delivers a row without writing its state, and the restored server writes another row
/// there.
#[test]
fn a_restored_server_is_read_where_it_had_delivered_events_before() {
    let row = Write(Orders, 0, Event);
    let delivered = [row, Run, Wait(11_000), Run, TakeSnapshot, row, Read(50), RunSink];
    replay(&[&delivered[..], &[RestoreSnapshot(true), row, row, LoseSource]].concat());
}

/// The failover loses WAL that the relay has read, and the new primary writes a row there.
#[test]
fn a_promoted_standby_is_read_where_the_old_primary_had_events() {
    let row = Write(Orders, 0, Event);
    let delivered = [row, Run, Wait(11_000), Run, row, Read(50), RunSink];
    replay(&[&delivered[..], &[Failover(1, true), row, LoseSource]].concat());
}

/// The crash moves the slot back. If the relay repeated from there after the failover, the loss of
/// the slot would leave the key on its first event.
#[test]
fn a_promoted_standby_is_read_from_the_stored_position() {
    let row = Write(Orders, 0, Event);
    let promotion = [row, row, Run, Run, CrashServer(50), Failover(1, true), Crash];
    replay(&[&promotion[..], &[Check, Read(50), RunSink, ReplaceSlot]].concat());
}
