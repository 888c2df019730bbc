//! Compares [`State::plan_for`] and its users with the predicates that it replaces, on every combination of their inputs.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::time::Duration;

use serde_json::json;

use super::*;
use crate::config::{Config, Origin};
use crate::postgres::store::state::{GrantWait, Pin, Repair, TableEntry};
use crate::primitives::advice::{CHECK, INIT, RECOVER};

const OID: u32 = 1;
const OTHER_OID: u32 = 2;
const REASON_RENAMED: &str = "it was renamed while the relay ran";

/// How the table relates to the configuration and to another table.
#[derive(Clone, Copy, Debug)]
enum Placement {
    Configured,
    /// The table is configured, and has taken the name of a table that is still pinned.
    Successor,
    Unconfigured,
    /// The table has become a partition of the one that has taken its name.
    Partition,
    /// A table without an entry has taken its name.
    ReplacedByNew,
    /// A table with a pin of this kind, or with none, has taken its name.
    ReplacedBy(Option<Repair>),
}

/// What the tracker derives from the plans.
#[derive(Debug, Default, PartialEq)]
struct Tracked {
    held: BTreeSet<u32>,
    watched: BTreeSet<u32>,
    surveys: Vec<(u32, SurveyGoal)>,
    obstacle: Option<(String, Option<String>)>,
    awaits_grant: bool,
}

impl Tracked {
    fn new(
        held: BTreeSet<u32>,
        watched: BTreeSet<u32>,
        surveys: Vec<(Arc<Table>, SurveyGoal)>,
        obstacle: Option<Failure>,
        awaits_grant: bool,
    ) -> Self {
        let surveys = surveys.into_iter().map(|(table, goal)| (table.oid, goal)).collect();
        let obstacle = obstacle.map(|it| (it.to_string(), it.known_fix().map(str::to_owned)));
        Self { held, watched, surveys, obstacle, awaits_grant }
    }
}

#[test]
fn configured_tables_agree() {
    compare(&[Placement::Configured, Placement::Successor], &[false]);
}

#[test]
fn unconfigured_tables_agree() {
    compare(
        &[Placement::Unconfigured, Placement::Partition, Placement::ReplacedByNew],
        &[false, true],
    );
}

#[test]
fn replaced_tables_agree() {
    compare(
        &[None, Some(Repair::Poll), Some(Repair::Backfill)].map(Placement::ReplacedBy),
        &[false, true],
    );
}

#[cfg(feature = "sabotage")]
#[test]
fn the_sabotages_agree() {
    for (fault, placement) in [
        (Fault::BackfillUnordered, Placement::Configured),
        (Fault::StreamPastBlockedGap, Placement::Configured),
        (Fault::StreamRenamedGap, Placement::Unconfigured),
    ] {
        sabotage::THREAD_FAULT.set(Some(fault));
        compare(&[placement], &[false]);
    }
    sabotage::THREAD_FAULT.set(None);
}

fn compare(placements: &[Placement], superseded: &[bool]) {
    let pins = pins();
    let mut counts = BTreeMap::<&str, u32>::new();
    for config in configs() {
        for &placement in placements {
            for (catalog, stored_fingerprint) in catalogs(&config.source, placement) {
                for &is_superseded in superseded {
                    let mut state = state_for(placement, stored_fingerprint, is_superseded);
                    for source in [Source::Slot, Source::Tables] {
                        state.checkpoint.source = source;
                        for pin in &pins {
                            let predecessor =
                                matches!(placement, Placement::Successor).then_some(OTHER_OID);
                            let pin = pin.clone().map(|pin| Pin { predecessor, ..pin });
                            state.edit_entry(OID, |entry| entry.pin = pin);
                            *counts.entry(compare_one(&config, &state, &catalog)).or_default() += 1;
                        }
                        let mut without_entry = state.clone();
                        without_entry.remove_table(OID);
                        *counts
                            .entry(compare_one(&config, &without_entry, &catalog))
                            .or_default() += 1;
                    }
                }
            }
        }
    }
    println!("{placements:?}: {counts:?}");
}

/// Returns the kind of agreement or of explained difference, and panics on any other difference.
fn compare_one(config: &TrackerConfig, state: &State, catalog: &Catalog) -> &'static str {
    let source = &config.source;
    let table = catalog.get(OID).unwrap();
    let old = Old(state);
    let plan = state.plan_for(source, catalog, table);
    let case = || format!("{plan:?} for {state:?} and {table:?}");

    assert_eq!(state.action(source, catalog), old.action(source, catalog), "{}", case());
    if let Some(pin) = state.pin_of(OID) {
        let explanation = state.explain_pin(source, catalog, table, pin, "relay");
        assert_eq!(
            explanation,
            old.explain_gap(source, catalog, table, pin, "relay"),
            "{}",
            case()
        );
    }
    // Each old predicate was called either for configured tables or for unconfigured ones.
    let is_configured = catalog.tables.contains_key(&OID);
    if is_configured {
        assert_eq!(plan.will_backfill(), old.will_backfill(source, table), "{}", case());
        assert_eq!(plan.backfill_target(), old.backfill_target(source, table), "{}", case());
        assert_eq!(
            state.parked_kept_before(source, &plan),
            old.parked_kept_before(source, table),
            "{}",
            case()
        );
        if state.checkpoint.source == Source::Tables {
            // The poller's search for unpollable rows had its own copy of the condition.
            let awaits_backfill = state.pin_of(OID).is_some_and(|pin| pin.repair != Repair::Poll);
            assert_eq!(plan.will_backfill(), awaits_backfill, "{}", case());
        }
    } else {
        let successor = match plan {
            TablePlan::Drain { successor } => Some(successor.oid),
            _ => None,
        };
        assert_eq!(
            successor,
            old.waiting_successor(source, catalog, OID).map(|it| it.oid),
            "{}",
            case()
        );
    }

    let mut pinned = PinnedTables::default();
    let mut permit = Permit::default();
    let surveys = pinned.plan(config, state, catalog, &mut permit).unwrap_or_default();
    let tracked =
        Tracked::new(permit.held, permit.watched, surveys, pinned.obstacle, pinned.awaits_grant);
    let old_tracked = old.track(config, catalog);
    if tracked == old_tracked {
        return "equal";
    }

    // The tracker sees a polling state only after it has drained the slot, when it reads no more rows.
    assert_eq!(state.checkpoint.source, Source::Tables, "{tracked:?} {old_tracked:?} {}", case());
    assert!(!tracked.held.contains(&OID) && !tracked.watched.contains(&OID), "{}", case());
    let is_pinned_for_poll = |oid| state.pin_of(oid).is_some_and(|pin| pin.repair == Repair::Poll);
    if !is_configured && old.renamed_with_gap(source, catalog, table).is_some() {
        "after the drain, a renamed table is no longer held"
    } else {
        assert!(catalog.tables.keys().copied().any(is_pinned_for_poll), "{}", case());
        "after the drain, a table that is pinned for a poll is no longer held or watched"
    }
}

fn configs() -> Vec<TrackerConfig> {
    let mut configs = Vec::new();
    for table in ["public.outbox", "public.out*"] {
        let text =
            format!("source: {{postgres: {{url: unused, slot: orders, tables: ['{table}']}}}}");
        let config = Config::parse(&text, /* file */ None, /* env */ &|_| None).unwrap();
        for mode in [SourceMode::Wal, SourceMode::Table] {
            for origin in [Origin::Any, Origin::None] {
                let source =
                    PostgresConfig { mode, origin, ..config.source.postgres().unwrap().clone() };
                configs.push(TrackerConfig {
                    source,
                    role: "relay".to_owned(),
                    interval: Duration::ZERO,
                    drain: None,
                });
            }
        }
    }
    configs
}

fn pins() -> Vec<Option<Pin>> {
    let target = |repeats_keys| BackfillTarget {
        progress: Progress::default(),
        range: Some((1, 9)),
        has_unordered: false,
        repeats_keys,
        writers_before: 0,
        rows: None,
        leftovers: None,
    };
    let mut pins = vec![None];
    for repair in [Repair::Poll, Repair::Backfill, Repair::Requested] {
        for (reason, is_rename_only) in [("a gap", false), (REASON_RENAMED, true)] {
            for target in [None, Some(target(false)), Some(target(true))] {
                for error in [None, Some(("an error".to_owned(), "its fix".to_owned()))] {
                    for grant_wait in [None, Some(GrantWait::Undecided)] {
                        let target = target.clone();
                        let error = error.clone();
                        pins.push(Some(Pin {
                            is_rename_only,
                            target,
                            error,
                            grant_wait,
                            ..Pin::new(repair, reason)
                        }));
                    }
                }
            }
        }
    }
    pins
}

/// Returns a catalog for each description of the table, together with the fingerprint in the table's entry.
fn catalogs(source: &PostgresConfig, placement: Placement) -> Vec<(Catalog, Option<&'static str>)> {
    let is_configured = matches!(placement, Placement::Configured | Placement::Successor);
    let mut catalogs = Vec::new();
    for privilege in ["table", "none", "column", "row security"] {
        for has_columns in [true, false] {
            let mut described = Catalog::of([]);
            described.add(source, &describe(OID, is_configured, privilege, has_columns)).unwrap();
            assert_eq!(described.get(OID).unwrap().check_shape().is_ok(), has_columns);
            if !matches!(placement, Placement::Configured | Placement::Unconfigured) {
                described
                    .add(
                        source,
                        &describe(OTHER_OID, !is_configured, "table", /* has_columns */ true),
                    )
                    .unwrap();
                let other = edit_table(&mut described, OTHER_OID);
                other.fingerprint = Some("a".to_owned());
                other.order_column = Some("id".to_owned());
                if matches!(placement, Placement::Partition) {
                    other.member_oids.push(OID);
                }
            }

            for order_column in [Some("id"), None] {
                for (current, stored) in [
                    (None, None),
                    (None, Some("a")),
                    (Some("a"), Some("a")),
                    (Some("b"), Some("a")),
                ] {
                    let mut catalog = described.clone();
                    let table = edit_table(&mut catalog, OID);
                    table.order_column = order_column.map(str::to_owned);
                    table.fingerprint = current.map(str::to_owned);
                    catalogs.push((catalog, stored));
                }
            }
        }
    }
    catalogs
}

fn edit_table(catalog: &mut Catalog, oid: u32) -> &mut Table {
    Arc::make_mut(catalog.tables.get_mut(&oid).or(catalog.unconfigured.get_mut(&oid)).unwrap())
}

fn describe(oid: u32, is_configured: bool, privilege: &str, has_columns: bool) -> String {
    let names: &[&str] = if has_columns {
        &["id", "aggregate_type", "aggregate_id", "type", "payload"]
    } else {
        &["id"]
    };
    let column = |(name, number): (&&str, i16)| {
        json!({
            "name": name, "number": number, "own_type": "", "is_short": false, "type_oid": 25, "is_nullable": true,
            "is_custom": false, "category": "S", "is_computed": false,
        })
    };
    let columns = Vec::from_iter(names.iter().zip(1..).map(column));
    let name = if is_configured { "outbox" } else { "archive" };
    let is_granted = matches!(privilege, "table" | "row security");
    let description = json!({
        "oid": oid, "name": {"schema": "public", "table": name}, "members": [oid], "is_configured": is_configured,
        "is_partitioned": false, "is_granted": is_granted, "has_column_privilege": privilege != "none",
        "hides_rows": privilege == "row security", "columns": columns, "unordered_sequences": [],
    });
    description.to_string()
}

fn state_for(placement: Placement, fingerprint: Option<&str>, is_superseded: bool) -> State {
    let name = TableName { schema: "public".to_owned(), table: "outbox".to_owned() };
    let entry =
        TableEntry { name, fingerprint: fingerprint.map(str::to_owned), ..TableEntry::default() };
    let other_pin = match placement {
        Placement::Successor => {
            Some(Some(Pin { is_rename_only: true, ..Pin::new(Repair::Backfill, REASON_RENAMED) }))
        }
        Placement::ReplacedBy(repair) => Some(repair.map(|repair| Pin::new(repair, "it is new"))),
        _ => None,
    };
    let mut state = State::default();
    if let Some(pin) = other_pin {
        state.registry_mut().tables.insert(OTHER_OID, TableEntry { pin, ..entry.clone() });
    }
    state.registry_mut().tables.insert(OID, TableEntry { is_superseded, ..entry });
    state
}

/// The predicates as they were before [`State::plan_for`].
struct Old<'a>(&'a State);

impl Deref for Old<'_> {
    type Target = State;

    fn deref(&self) -> &State {
        self.0
    }
}

impl Old<'_> {
    fn action(&self, source: &PostgresConfig, catalog: &Catalog) -> SessionAction {
        let is_backfill_ready = |table: &Table| self.backfill_target(source, table).is_some();
        match (self.checkpoint.source, source.mode) {
            (Source::Tables, _) => SessionAction::Poll,
            _ if catalog.tables.values().any(|table| is_backfill_ready(table)) => {
                SessionAction::Backfill
            }
            (Source::Slot, SourceMode::Wal) => SessionAction::Stream,
            (Source::Slot, SourceMode::Table) => SessionAction::Drain,
        }
    }
    fn will_backfill(&self, source: &PostgresConfig, table: &Table) -> bool {
        let Some(pin) = self.pin_of(table.oid) else { return false };
        match self.checkpoint.source {
            Source::Tables => matches!(pin.repair, Repair::Backfill | Repair::Requested),
            Source::Slot => {
                let is_safe = table.order_column.is_some() && source.origin == Origin::Any;
                let is_wanted = is_safe
                    || pin.repair == Repair::Requested
                    || sabotage::active(Fault::BackfillUnordered);
                let is_published = table.fingerprint.is_some();
                is_wanted && table.may_select() && is_published && table.check_shape().is_ok()
            }
        }
    }
    fn awaits_backfill(&self, source: &PostgresConfig, table: &Table) -> bool {
        let is_published = table.fingerprint.is_some();
        let expects_privilege = table.may_select() || self.awaits_grant(table);
        let can_read_rows = source.origin == Origin::Any && expects_privilege;
        table.order_column.is_some() && (!is_published || can_read_rows)
    }
    fn backfill_target(&self, source: &PostgresConfig, table: &Table) -> Option<&BackfillTarget> {
        let target = self.pin_of(table.oid)?.target.as_ref()?;
        self.will_backfill(source, table).then_some(target)
    }

    fn renamed_with_gap(
        &self,
        source: &PostgresConfig,
        catalog: &Catalog,
        table: &Table,
    ) -> Option<&TableName> {
        let TableEntry { name, pin, fingerprint, .. } = self.entry(table.oid)?;
        let is_replaced = catalog.tables.values().any(|it| it.name == *name);
        let was_always_covered =
            is_replaced || fingerprint.is_some() && *fingerprint == table.fingerprint;
        let has_gap =
            !was_always_covered || pin.as_ref().is_some_and(|pin| pin.reason != REASON_RENAMED);
        (is_listed(source, name) && has_gap && table.order_column.is_some()).then_some(name)
    }

    fn waiting_successor<'a>(
        &self,
        source: &PostgresConfig,
        catalog: &'a Catalog,
        oid: u32,
    ) -> Option<&'a Table> {
        let is_polling =
            source.mode == SourceMode::Table && self.checkpoint.source == Source::Tables;
        if !is_polling || self.entry(oid)?.is_superseded {
            return None;
        }
        let successor = self.successor(catalog, oid)?;
        let is_unread = self.entry(successor.oid).is_none()
            || self.pin_of(successor.oid).is_some_and(|pin| pin.repair > Repair::Poll);
        is_unread.then_some(successor)
    }
    fn successor<'a>(&self, catalog: &'a Catalog, oid: u32) -> Option<&'a Table> {
        let name = &self.entry(oid)?.name;
        if catalog.tables.values().any(|table| table.member_oids.contains(&oid)) {
            return None;
        }
        catalog.tables.values().find(|table| table.name == *name).map(AsRef::as_ref)
    }

    fn parked_kept_before(&self, source: &PostgresConfig, table: &Table) -> Option<Lsn> {
        let replaces_slot =
            source.mode == SourceMode::Wal && self.checkpoint.source == Source::Tables;
        let repeats_keys = self.backfill_target(source, table).is_some_and(|it| it.repeats_keys);
        (replaces_slot && self.will_backfill(source, table) && !repeats_keys)
            .then_some(self.checkpoint.position)
    }

    fn explain_pin(
        &self,
        source: &PostgresConfig,
        table: &Table,
        pin: &Pin,
        role: &str,
    ) -> (String, Option<String>) {
        let is_streamed = self.checkpoint.source == Source::Slot;
        let is_covered_by_publication = table.fingerprint.is_some();
        let (obstacle, fix) = if is_streamed && !is_covered_by_publication {
            let fix = match source.mode {
                SourceMode::Wal => format!("`{INIT}`"),
                SourceMode::Table => {
                    "if the switch to polling stalls, run the relay with its previous configuration and repair the publication".to_owned()
                }
            };
            ("the publication does not cover it".to_owned(), fix)
        } else if !table.may_select() {
            let fix = match source.mode {
                SourceMode::Wal => table.select_fix(role),
                SourceMode::Table => table.polling_fix(role),
            };
            (format!("role `{role}` cannot read all its rows"), fix)
        } else if let Err(failure) = table.check_shape() {
            (failure.to_string(), failure.known_fix().unwrap_or(&format!("`{CHECK}`")).to_owned())
        } else if let Some(last_read_error_and_fix) = &pin.error {
            last_read_error_and_fix.clone()
        } else if !is_streamed || self.will_backfill(source, table) {
            return (pin.reason.clone(), None);
        } else if source.origin == Origin::None {
            (
                "a backfill cannot apply `origin: none`".to_owned(),
                format!("`{RECOVER}` sends these rows whatever their origin"),
            )
        } else {
            (
                "it has no identity or serial column".to_owned(),
                format!("`{RECOVER}` sends these rows, but not in order"),
            )
        };
        (format!("{}; {obstacle}", pin.reason), Some(fix))
    }

    fn explain_gap(
        &self,
        source: &PostgresConfig,
        catalog: &Catalog,
        table: &Table,
        pin: &Pin,
        role: &str,
    ) -> (String, Option<String>) {
        let oid = &table.oid;
        let entry = self.entry(*oid).unwrap();
        let is_configured = catalog.tables.contains_key(oid);
        match is_configured {
            true => self.explain_pin(source, table, pin, role),
            false if self.waiting_successor(source, catalog, *oid).is_some() => {
                let reason = format!("`{}` has replaced it, and waits for its rows", entry.name);
                match &pin.error {
                    Some((error, fix)) => (format!("{reason}; {error}"), Some(fix.clone())),
                    None => (reason, None),
                }
            }
            false if entry.is_superseded => (
                format!(
                    "it is not in this relay's configuration, because `{}` has replaced it",
                    entry.name
                ),
                Some(State::superseded_table_fix(table)),
            ),
            false => (
                "it is not in this relay's configuration".to_owned(),
                Some(format!(
                    "list `{}` in `source.postgres.tables`, or stop relaying it with `{INIT} --prune`",
                    table.name
                )),
            ),
        }
    }

    fn track(&self, config: &TrackerConfig, catalog: &Catalog) -> Tracked {
        let state = self;
        let source = &config.source;
        let mut held = BTreeSet::new();
        let mut watched = BTreeSet::new();
        let mut to_survey = Vec::new();
        let mut obstacle = None;
        let mut awaits_grant = false;
        for table in catalog.tables.values().filter(|table| state.pin_of(table.oid).is_some()) {
            if state.will_backfill(source, table) {
                held.extend(&table.member_oids);
                if state.backfill_target(source, table).is_none() {
                    to_survey.push((Arc::clone(table), SurveyGoal::Target));
                }
            } else if state.awaits_backfill(source, table)
                && !sabotage::active(Fault::StreamPastBlockedGap)
            {
                held.extend(&table.member_oids);
                obstacle = obstacle.or_else(|| state.backfill_obstacle(config, table));
                if state.awaits_grant(table) {
                    awaits_grant = true;
                }
            } else if table.may_select()
                && table.fingerprint.is_some()
                && table.check_shape().is_ok()
            {
                watched.extend(&table.member_oids);
                to_survey.push((Arc::clone(table), SurveyGoal::Inventory));
            }
        }
        for table in catalog.unconfigured.values() {
            if !sabotage::active(Fault::StreamRenamedGap)
                && let Some(name) = state.renamed_with_gap(source, catalog, table)
            {
                held.extend(&table.member_oids);
                obstacle.get_or_insert_with(|| renamed_gap_obstacle(catalog, table, name));
            }
        }

        Tracked::new(held, watched, to_survey, obstacle, awaits_grant)
    }

    fn backfill_obstacle(&self, config: &TrackerConfig, table: &Table) -> Option<Failure> {
        let (reason, fix) =
            self.explain_pin(&config.source, table, self.pin_of(table.oid)?, &config.role);
        Some(
            Failure::fixable(format!(
                "all tables wait, because table `{}` cannot be backfilled yet: {reason}",
                table.name
            ))
            .fix(fix?),
        )
    }
}

fn is_listed(source: &PostgresConfig, name: &TableName) -> bool {
    source.tables.iter().any(|it| TableName::from(it) == *name)
}
