//! Tests how a resend job's position survives restarts and changes to its table or routes.
//!
//! `KEY` is the number of the example key.
//!
//! `on_tables` gives a `JobRange` the tables as they are now, with the database in which their OIDs
//! are valid. `checkpoint` moves its cursor to a row within a key.

use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_store::resend_job::TableLayout;

use super::super::completeness::Completeness;
use super::super::fixture::{KEY, key, row};
use super::super::key::ReplayScope;
use super::*;

/// Returns a table whose rows are all selected, and which has one route with the hash 1.
/// The signature stands for the SQL that groups and sorts its rows.
fn table(name: &str) -> SelectedTable {
    let name = TableName { schema: "public".to_owned(), table: name.to_owned() };
    let layout = TableLayout { oid: 1, name, signature: "key, place".to_owned() };
    SelectedTable { layout, routes: vec![1], has_all_rows: true }
}

/// Returns the resend state of `KEY`, which has two rows, at places 1 and 2 within the key. The
/// defaults say that the key has no other rows, and that no destination lacks any of its events so
/// far.
fn replay() -> KeyReplay {
    KeyReplay::new(key(), vec![row(1), row(2)], ReplayScope::default(), Completeness::default())
}

/// Returns a job that has finished the first row of `KEY` in `outbox`, and has then been restarted.
fn restarted(table_after_restart: SelectedTable, list: &mut IncompleteList) -> JobRange {
    let mut before = JobRange::new(ResendJob::default(), "slot".to_owned(), JobOrigin::Submitted);
    before.on_tables("database".to_owned(), vec![table("outbox")], list);
    before.reserve(KEY);
    let first_row_place = 1;
    before.checkpoint(&replay(), first_row_place);

    let mut after = JobRange::new(before.stored_form(), "slot".to_owned(), JobOrigin::Inherited);
    after.on_tables("database".to_owned(), vec![table_after_restart], list);
    after
}

fn causes(list: &IncompleteList) -> Vec<IncompleteCause> {
    list.entries().iter().map(|entry| entry.missing.cause).collect()
}

#[test]
fn a_partly_sent_key_resumes_after_a_restart_and_a_table_rename() {
    let mut list = IncompleteList::default();
    // The job recognizes the renamed table by its OID, which is the same for all tables in these
    // tests.
    let mut range = restarted(table("renamed"), &mut list);
    assert!(range.is_cursor_within(KEY));
    assert!(range.is_reserved(KEY));
    assert!(range.has_begun(KEY));
    assert!(!range.has_begun(KEY + 1));

    range.pass_key(&replay(), &mut list);
    assert!(!range.has_unfinished_keys());
    assert!(list.entries().is_empty());
}

#[test]
fn a_changed_table_is_incomplete_until_it_is_resent_from_the_start() {
    let mut list = IncompleteList::default();
    let mut changed = table("outbox");
    changed.layout.signature = "other key, place".to_owned();
    let mut range = restarted(changed, &mut list);
    assert_eq!(range.cursor(), Some(JobCursor::TableStart));
    assert_eq!(causes(&list), [IncompleteCause::TableChanged]);

    range.finish_table(&mut list);
    assert!(list.entries().is_empty());
}

#[test]
fn a_replaced_route_leaves_a_begun_key_incomplete_but_an_appended_one_does_not() {
    // Before the restart, the only route has the hash 1. A route with the hash 2 either replaces it
    // or is appended.
    for (routes, expected) in [(vec![2], vec![IncompleteCause::Rerouted]), (vec![1, 2], vec![])] {
        let mut list = IncompleteList::default();
        let mut range = restarted(SelectedTable { routes, ..table("outbox") }, &mut list);
        range.pass_key(&replay(), &mut list);
        assert_eq!(causes(&list), expected);
    }
}

#[test]
fn an_unfinished_key_without_further_rows_is_incomplete() {
    let mut list = IncompleteList::default();
    let mut range = restarted(table("outbox"), &mut list);
    // The next key that has rows is still the cursor's key.
    range.pass_key_if_deleted(Some(KEY), &mut list);
    assert!(list.entries().is_empty());

    // Now the next key with rows is a later one, so the remaining rows of `KEY` were deleted.
    range.pass_key_if_deleted(Some(KEY + 1), &mut list);
    assert_eq!(causes(&list), [IncompleteCause::Deleted]);
    assert_eq!(range.cursor(), Some(JobCursor::After { key: KEY }));
}
