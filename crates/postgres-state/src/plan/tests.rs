//! Tests which [`TablePlan`] each kind of table gets. A case lists the [`Fact`]s in which it
//! differs from the ordinary one: a streaming relay, and a table that is configured by name,
//! published, readable, has an order column, and is pinned for an automatic backfill.

use std::sync::Arc;

use pgoutbox_config::{Config, SourceMode};
use pgoutbox_postgres_table::Progress;
use serde_json::json;

use self::Fact::{
    Columnless, FiltersOrigin, HasExtent, HasGrantWait, HasHazard, HasRelative, HasRowSecurity,
    MatchesPattern, NotGranted, NotPinned, PinnedForPoll, PinnedForRename, Polls, Renamed,
    Replaced, Requested, Superseded, Unguarded, Unordered, Unpublished,
};
use super::*;
use crate::GrantWait;

const OID: u32 = 1;
const SUCCESSOR_OID: u32 = 2;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fact {
    Polls,
    /// The relay has the setting `origin: none`.
    FiltersOrigin,
    /// The table is configured by a pattern.
    MatchesPattern,
    Unpublished,
    /// The relay's role lacks `SELECT` on the table.
    NotGranted,
    HasRowSecurity,
    /// The slot sends some of its rows under the OID of a parent, partition or child.
    HasRelative,
    /// The table has none of the columns of an event.
    Columnless,
    /// The table has no order column.
    Unordered,
    /// An earlier release has written the pin.
    Unguarded,
    /// A survey has found that an automatic backfill would be unsafe.
    HasHazard,
    NotPinned,
    PinnedForPoll,
    /// The table is pinned only because it was renamed, so the slot has missed none of its rows.
    PinnedForRename,
    /// An operator has requested the backfill.
    Requested,
    /// A survey has measured the rows to backfill.
    HasExtent,
    /// The pin records that the relay waits for the `SELECT` privilege.
    HasGrantWait,
    /// The table now has a name that is not configured.
    Renamed,
    /// A new table has taken its former name.
    Replaced,
    /// The relay reads the table that has taken this one's name, without waiting for this one's
    /// rows.
    Superseded,
}

#[test]
fn a_gap_in_the_slot_is_surveyed_and_then_backfilled() {
    assert_plan(&[NotPinned], "Current");
    assert_plan(&[], "Survey");
    assert_plan(&[PinnedForPoll], "Survey");
    assert_plan(&[HasExtent], "Backfill");
    assert_plan(&[Unordered], "Survey");
    assert_plan(&[Unordered, HasExtent], "Backfill");
}

#[test]
fn a_hazard_holds_the_table_until_its_requested_backfill_can_run() {
    assert_plan(&[Unordered, HasHazard], "Held(Unsafe");
    assert_plan(&[Unordered, HasHazard, Unpublished], "Held(Unpublished)");
    assert_plan(&[Unordered, HasHazard, Requested, NotGranted], "Held(NoSelect)");
    assert_plan(&[Unordered, HasHazard, Requested], "Survey");
    assert_plan(&[Unordered, HasHazard, Polls], "Survey");
}

/// Without a request, the table keeps streaming under [`TablePlan::Watch`].
#[test]
fn a_gap_that_events_may_have_overtaken_is_backfilled_only_on_request() {
    assert_plan(&[Unordered, Unguarded], "Watch(NoOrderColumn)");
    assert_plan(&[FiltersOrigin, HasExtent], "Watch(OriginFilter)");
    assert_plan(&[FiltersOrigin, Unordered], "Watch(OriginFilter)");
    assert_plan(&[FiltersOrigin, Unordered, Requested], "Survey");
}

#[test]
fn a_table_is_held_until_its_first_obstacle_is_removed() {
    assert_plan(&[Unpublished, NotGranted, Columnless], "Gated(Unpublished)");
    assert_plan(&[NotGranted, Columnless], "Gated(NoSelect)");
    assert_plan(&[Columnless], "Gated(Columns");
    assert_plan(&[Unordered, Unpublished], "Gated(Unpublished)");
    assert_plan(&[Unordered, Columnless], "Gated(Columns");
    // One table of a pattern must not stop the others.
    assert_plan(&[Columnless, MatchesPattern], "Held(Columns");
    assert_plan(&[Columnless, Requested, HasExtent], "Gated(Columns");
}

#[test]
fn a_table_is_not_held_for_a_backfill_that_would_be_unsafe() {
    assert_plan(&[Unordered, Unguarded, Unpublished], "StreamWithGap(Unpublished)");
    assert_plan(&[Unordered, FiltersOrigin, Unpublished], "StreamWithGap(Unpublished)");
    assert_plan(&[Unordered, NotGranted, Requested], "StreamWithGap(NoSelect)");
    assert_plan(&[FiltersOrigin, NotGranted], "StreamWithGap(NoSelect)");
    assert_plan(&[FiltersOrigin, Columnless], "StreamWithGap(Columns");
}

#[test]
fn a_table_is_held_only_for_a_grant_that_is_expected() {
    assert_plan(&[NotGranted, MatchesPattern, HasGrantWait], "Gated(NoSelect)");
    assert_plan(&[NotGranted, MatchesPattern], "StreamWithGap(NoSelect)");
    assert_plan(&[HasRowSecurity], "StreamWithGap(NoSelect)");
}

#[test]
fn an_unpublished_table_is_held_whatever_the_origin_and_the_privileges() {
    assert_plan(&[Unpublished, FiltersOrigin, HasRowSecurity], "Gated(Unpublished)");
}

#[test]
fn a_polling_relay_attempts_every_read() {
    assert_plan(&[Polls, NotPinned], "Current");
    assert_plan(&[Polls, PinnedForPoll, NotGranted], "Poll");
    assert_plan(&[Polls, Unpublished, NotGranted, Columnless, Unordered], "Survey");
    assert_plan(&[Polls, Requested, HasExtent], "Backfill");
}

#[test]
fn a_renamed_table_is_held_only_if_it_has_a_gap() {
    assert_plan(&[Renamed], "GatedRenamed");
    assert_plan(&[Renamed, Replaced, Superseded], "GatedRenamed");
    assert_plan(&[Renamed, PinnedForRename], "Unconfigured");
    assert_plan(&[Renamed, PinnedForRename, Unpublished], "GatedRenamed");
    assert_plan(&[Renamed, PinnedForRename, Unpublished, Replaced], "Unconfigured");
}

#[test]
fn a_renamed_table_is_held_only_if_it_is_streamed_by_name_and_can_be_backfilled_first() {
    assert_plan(&[Renamed, Polls], "Unconfigured");
    assert_plan(&[Renamed, MatchesPattern], "Unconfigured");
    assert_plan(&[Renamed, Unordered, Unguarded], "Unconfigured");
    assert_plan(&[Renamed, Unordered], "GatedRenamed");
}

#[test]
fn a_polling_relay_finishes_a_replaced_table_until_it_is_superseded() {
    assert_plan(&[Polls, Renamed, Replaced], "FinishReplaced");
    assert_plan(&[Polls, Renamed, Replaced, Superseded], "Unconfigured");
}

#[test]
fn a_replaced_table_follows_the_shared_progress_only_while_the_slot_has_all_its_rows() {
    let follows = |facts: &[Fact]| {
        let source = source_with(facts);
        let mut catalog = Catalog::of([]);
        add_table(&mut catalog, &source, OID, &[facts, &[Renamed]].concat());
        if facts.contains(&Replaced) {
            add_table(&mut catalog, &source, SUCCESSOR_OID, &[]);
        }
        let mut state = state_with(facts);
        state.reconcile(&source, &catalog);
        state.pin_of(OID).is_none()
    };
    assert!(follows(&[Replaced, NotPinned]));
    assert!(follows(&[Replaced, NotPinned, MatchesPattern]));
    assert!(follows(&[Replaced, NotPinned, Superseded]));
    assert!(follows(&[Replaced, PinnedForRename]));

    assert!(!follows(&[NotPinned]));
    assert!(!follows(&[Replaced]));
    assert!(!follows(&[Replaced, PinnedForRename, Superseded]));
    assert!(!follows(&[Replaced, NotPinned, Unpublished]));
    assert!(!follows(&[Replaced, NotPinned, HasRelative]));
    assert!(!follows(&[Replaced, NotPinned, Polls, Superseded]));
}

#[test]
fn only_a_new_and_published_table_proceeds_during_a_gap() {
    let proceeds = |facts: &[Fact], reason: &str| {
        let mut catalog = Catalog::of([]);
        add_table(&mut catalog, &source_with(facts), OID, facts);
        let mut state = state_with(facts);
        state.edit_pin(OID, |pin| reason.clone_into(&mut pin.reason));
        state.new_published_tables(&catalog).contains(&OID)
    };
    assert!(proceeds(&[], Pin::REASON_NEW_TABLE));
    assert!(proceeds(&[], Pin::REASON_NEW_AND_LACKED_COLUMN));
    assert!(!proceeds(&[Unpublished], Pin::REASON_NEW_TABLE));
    assert!(!proceeds(&[], "its publication changed"));
}

/// Asserts that the `Debug` text of the plan starts with `expected`.
#[track_caller]
fn assert_plan(facts: &[Fact], expected: &str) {
    let source = source_with(facts);
    let mut catalog = Catalog::of([]);
    add_table(&mut catalog, &source, OID, facts);
    if facts.contains(&Replaced) {
        add_table(&mut catalog, &source, SUCCESSOR_OID, &[]);
    }

    let state = state_with(facts);
    let plan = format!("{:?}", state.plan_for(&source, &catalog, catalog.get(OID).unwrap()));
    assert!(plan.starts_with(expected), "expected {expected}, but the plan is {plan}");
}

fn source_with(facts: &[Fact]) -> PostgresConfig {
    let table = if facts.contains(&MatchesPattern) { "public.out*" } else { "public.outbox" };
    let text = format!("source: {{postgres: {{url: unused, slot: orders, tables: ['{table}']}}}}");
    let config = Config::parse(&text, /* file */ None, /* env */ &|_| None).unwrap();
    PostgresConfig {
        mode: if facts.contains(&Polls) { SourceMode::Table } else { SourceMode::Wal },
        origin: if facts.contains(&FiltersOrigin) { Origin::None } else { Origin::Any },
        ..config.source.postgres().unwrap().clone()
    }
}

fn add_table(catalog: &mut Catalog, source: &PostgresConfig, oid: u32, facts: &[Fact]) {
    let has = |fact| facts.contains(&fact);
    let mut names = vec!["seq"];
    if !has(Columnless) {
        names.extend(["id", "aggregate_type", "aggregate_id", "type", "payload"]);
    }
    let column = |(name, number): (&str, i16)| {
        json!({
            "name": name, "number": number, "own_type": "", "is_short": false, "type_oid": 25, "is_nullable": true,
            "is_custom": false, "category": "S", "is_computed": false,
        })
    };
    let columns = Vec::from_iter(names.into_iter().zip(1..).map(column));
    let name = if has(Renamed) { "archive" } else { "outbox" };
    let description = json!({
        "oid": oid, "name": {"schema": "public", "table": name}, "members": [oid], "is_configured": !has(Renamed),
        "is_partitioned": false, "owner": "app", "is_granted": !has(NotGranted), "hides_rows": has(HasRowSecurity),
        "columns": columns, "unordered_sequences": [],
    });
    catalog.add(source, &description.to_string()).unwrap();

    let tables = if has(Renamed) { &mut catalog.unconfigured } else { &mut catalog.tables };
    let table = Arc::make_mut(tables.get_mut(&oid).unwrap());
    // A table has a fingerprint while the publication covers it. The text is arbitrary, but equals
    // the one in `state_with`, so that the publication counts as unchanged.
    table.fingerprint = (!has(Unpublished)).then(|| "published".to_owned());
    table.is_streamed_as_itself = !has(HasRelative);
    table.order_column = (!has(Unordered)).then(|| "seq".to_owned());
}

fn state_with(facts: &[Fact]) -> State {
    let has = |fact| facts.contains(&fact);
    let repair = if has(PinnedForPoll) {
        Repair::Poll
    } else if has(Requested) {
        Repair::Requested
    } else {
        Repair::Backfill
    };
    let extent = BackfillExtent {
        progress: Progress::default(),
        range: Some((1, 9)),
        has_unordered: false,
        repeats_keys: false,
        writers_before: 0,
        rows: None,
        leftovers: None,
    };
    let guard = if has(HasHazard) {
        GapGuard::Hold(BackfillHazard::NoOrder)
    } else {
        GapGuard::BackfillFirst { since: None }
    };
    let pin = Pin {
        guard: (!has(Unguarded)).then_some(guard),
        is_rename_only: has(PinnedForRename),
        extent: has(HasExtent).then_some(extent),
        grant_wait: has(HasGrantWait).then_some(GrantWait::Undecided),
        ..Pin::new(repair, "a reason")
    };
    let entry = TableEntry {
        name: TableName { schema: "public".to_owned(), table: "outbox".to_owned() },
        pin: (!has(NotPinned)).then_some(pin),
        fingerprint: Some("published".to_owned()),
        is_superseded: has(Superseded),
        ..TableEntry::default()
    };

    let mut state = State::default();
    state.checkpoint.source = if has(Polls) { Source::Tables } else { Source::Slot };
    state.registry_mut().tables.insert(OID, entry);
    state
}
