//! Shrunk histories that once failed.

use super::actions::Action::{self, *};
use super::actions::Execution::*;
use super::actions::RowKind::*;
use super::actions::TableId::*;
use super::world;

#[track_caller]
fn replay(history: &[Action]) {
    if let Err(violation) = world::run(history, true) {
        panic!("{violation}");
    }
}

#[test]
fn a_table_that_is_renamed_before_its_gap_is_detected_holds_its_backlog() {
    let row = Write(Orders, 0, Event);
    replay(&[Unpublish(Orders), row, Publish(Orders), row, Rename(Orders), Run]);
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
fn a_failure_after_a_stored_target_does_not_prevent_the_backfill() {
    let query = Query(Complete);
    let pin = [Publish(Tenant), Insert(1, Tenant, 1, Event), CheckUntilWrite, query, Commit(1)];
    let survey = [query, query, Wait(6000), Survey, Survey];
    replay(&[&pin[..], &survey, &[CheckUntilWrite, query, query, Query(Failed)]].concat());
}

#[test]
fn a_rewrite_between_the_snapshot_and_the_catalog_is_published() {
    replay(&[
        Write(Legacy, 0, Event),
        Run,
        Rewrite(Legacy),
        Wait(2500),
        Query(Complete),
        Rewrite(Legacy),
    ]);
}
