//! Finds the relays that read a table, and the rows that each of them has processed. The *own*
//! relay is the one whose configuration runs the cleaning.
//!
//! A row with an [other status](OtherStatus) may have been passed over without being sent. It must
//! be kept even if it is later *reset* to the configured `unsent` value, because the slot delivers
//! only inserts. A relay's [*leftovers*](pgoutbox_postgres_table::Leftovers) are its stored record
//! of such rows.

use std::sync::Arc;

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_state::{Source, State};
use pgoutbox_postgres_store::receipts::KnownTables;
use pgoutbox_postgres_store::{StoredState, no_relay_failure, shards};
use pgoutbox_postgres_table::{Catalog, OtherStatus, PgSnapshot, StatusColumn, Table};
use pgoutbox_primitives::advice::{DROP, INIT, RECOVER, STATUS};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_report::cleaning::{KeepReason, UndeletedRows};

use crate::audit::Expectation;

/// Selects the tables with the OIDs `$1` and all their ancestors, except the cleaned table `$2`. A
/// relay may read the cleaned table's rows through a parent or a partition.
const RELATIVES: &str = "\
WITH RECURSIVE ancestor (oid) AS (
    SELECT unnest($1::bigint[]::oid[]) UNION SELECT inhparent FROM pg_inherits JOIN ancestor ON inhrelid = oid)
SELECT oid FROM ancestor WHERE oid <> $2";

/// A relay that reads the table.
#[derive(Clone, Debug)]
pub(super) struct TableReader {
    pub(super) slot: String,
    is_own: bool,
    /// Whether its state was written in this database, and not copied from another one.
    is_trusted: bool,
    /// Whether it can still read events, because it polls or its slot exists.
    has_source: bool,
    /// The name of its set, if it is one of several shards or a shard that is not active yet.
    set: Option<String>,
    /// Whether this is a placeholder for a shard of that set without a stored state. It has
    /// processed no row.
    is_missing_shard: bool,
    /// Whether it has pinned the table, because it may have missed rows.
    is_pinned: bool,
    /// An SQL condition for the rows that it no longer needs.
    pub(super) processed: String,
    /// An SQL condition for the rows that count as processed, but were reset from another status
    /// and never sent.
    reset: Option<String>,
    /// The snapshot of its latest progress, as an SQL literal. A row that this snapshot does not
    /// see is unprocessed.
    pub(super) snapshot: String,
    /// The earliest position from which its slot may stream again, or `None` if it has no slot to
    /// stream from.
    pub(super) replay_start: Option<Lsn>,
    /// The rows for which it must have a receipt.
    expected: Expectation,
}

impl TableReader {
    /// Returns every relay that reads rows of `table`. The own relay always counts as a reader.
    pub(super) async fn all(
        session: &SqlSession,
        source: &PostgresConfig,
        table: &Arc<Table>,
    ) -> Result<Vec<Self>, Failure> {
        let slot = source.slot.as_deref().unwrap_or_default();
        let relays = StoredState::all(session).await?;
        // Fail if the own relay has no stored state. Look for its set name, which even an unsharded
        // relay has.
        if relays.iter().all(|relay| Some(relay.set_name()) != source.sharding.set_name.as_deref())
        {
            return Err(no_relay_failure(session, slot).await);
        }

        let relatives = relatives(session, source, table).await?;
        let family = Catalog::of(relatives.into_iter().chain([Arc::clone(table)]));
        // This closure returns `None` for a relay that reads neither the table nor a relative.
        let reader = |relay: &StoredState| {
            let is_own = relay.row.slot == slot;
            // `recorded` is the state as it is stored: its `Registry` shows which tables the relay
            // reads, and has a `TableEntry` for each. `state` shows which rows are processed. It
            // differs mainly in that a state that was copied from another database loses its
            // progress.
            let no_config = None;
            let recorded = relay.state_assuming_trusted(&family, no_config);
            let state = relay.effective_state(&family, is_own.then_some(source));
            let reads = |member: &&Arc<Table>| {
                let has_entry = recorded.entry(member.oid).is_some();
                if member.oid == table.oid {
                    // A copied state in an old format does not show which tables its relay reads,
                    // so it may read this one.
                    let has_unknown_tables = !relay.is_trusted && relay.current_state().is_none();
                    is_own
                        || has_entry
                        || recorded.registry.matches(&member.name)
                        || has_unknown_tables
                } else {
                    // Only an exact name counts, because a partition that merely matches a pattern
                    // is read through its root.
                    has_entry || recorded.registry.names.contains(&member.name)
                }
            };

            let processed = family
                .tables
                .values()
                .filter(reads)
                .map(|source_table| processed_rows(&state, source_table, table))
                .reduce(|all, next| format!("{all} AND {next}"))?;
            let known = KnownTables::new(&state);
            let mut expected = Expectation::new(relay.set_name(), table, known, &relays);
            for source_table in family.tables.values().filter(reads) {
                expected.add_shard(&state, source_table);
            }
            let processed = match possibly_passed_over_rows(&state, table, is_own) {
                Some(rows) => format!("{processed} AND ({rows}) IS NOT TRUE"),
                None => processed,
            };

            Some(Self {
                slot: relay.row.slot.clone(),
                is_own,
                expected,
                set: relay
                    .membership()
                    .filter(|membership| membership.of > 1 || membership.is_pending)
                    .map(|membership| membership.set.clone()),
                is_missing_shard: false,
                is_trusted: relay.is_trusted,
                has_source: relay.source() == Source::Tables || relay.row.has_slot(),
                is_pinned: state.pin_of(table.oid).is_some(),
                // A state that was copied from another database proves nothing about the rows here.
                processed: if relay.is_trusted {
                    format!("({processed})")
                } else {
                    "false".to_owned()
                },
                reset: state.reset_rows_sql(table),
                replay_start: replay_start(relay, &state),
                // This is the later of the relay's overall progress and the table's own.
                snapshot: literal(
                    &state.checkpoint.progress.max(&state.progress(table.oid)).snapshot.to_string(),
                ),
            })
        };
        let (stored, mut readers): (Vec<_>, Vec<_>) =
            relays.iter().filter_map(|relay| Some((relay, reader(relay)?))).unzip();

        // If a set lacks a shard, nobody knows whether that shard's rows are processed. A
        // placeholder keeps all rows.
        if let Some(set) = shards::incomplete_set(&stored, &relays, table)
            && let Some(other) = readers.first()
        {
            readers.push(Self {
                set: Some(set.to_owned()),
                is_missing_shard: true,
                processed: "false".to_owned(),
                replay_start: Some(Lsn::ZERO),
                snapshot: literal(&PgSnapshot::default().to_string()),
                ..other.clone()
            });
        }
        Ok(readers)
    }

    /// Returns the rows that need a receipt, with one expectation for each relay or set of shards.
    pub(super) fn expectations(readers: &[Self]) -> Vec<Expectation> {
        let mut sets: Vec<Expectation> = Vec::new();
        for Self { expected, .. } in readers.iter().filter(|it| !it.is_missing_shard) {
            match sets.iter_mut().find(|it| it.relay == expected.relay) {
                Some(set) => set.merge(expected),
                None => sets.push(expected.clone()),
            }
        }
        sets
    }

    /// Describes the rows that have or had another status, and so may not have been delivered.
    /// Returns `None` if the table has no status column with such values.
    pub(super) fn other_status(readers: &[Self], table: &Table) -> Option<OtherStatus> {
        Some(
            OtherStatus::of(table)?
                .with_reset_rows(readers.iter().filter_map(|it| it.reset.clone())),
        )
    }

    /// Explains to the operator why this reader keeps a number of expired `rows` from being
    /// deleted.
    pub(super) fn explain_undeleted_rows(&self, rows: u64) -> UndeletedRows {
        let slot = &self.slot;
        if let Self { set: Some(set), is_missing_shard: true, .. } = self {
            let by = format!("the shards of `{set}`, one of which has no state for this table");
            return UndeletedRows {
                by,
                rows,
                fix: format!("`{INIT}`"),
                reason: KeepReason::Unprocessed,
            };
        }

        let drop = DROP.with_args(["--slot", slot]);
        let (why, fix) = match self {
            Self { set: Some(set), .. } => (
                "which has not processed them",
                format!("`pgoutbox status` with the configuration of `{set}` shows the cause"),
            ),
            Self { is_trusted: false, is_own: true, .. } => {
                ("whose relay state belongs to another server", format!("`{RECOVER}`"))
            }
            Self { is_trusted: false, .. } => {
                ("whose relay state belongs to another server", format!("`{drop}`"))
            }
            Self { has_source: false, is_own: true, .. } => {
                ("whose slot no longer exists", format!("`{RECOVER}`"))
            }
            Self { has_source: false, .. } => ("whose slot no longer exists", format!("`{drop}`")),
            Self { is_own: true, .. } => {
                ("which has not processed them", format!("`{STATUS}` shows the cause"))
            }
            Self { is_pinned: true, .. } => (
                "which has not processed them",
                "the status of that relay names the gap and its fix".to_owned(),
            ),
            _ => (
                "which has not processed them",
                format!("start that relay, or remove it if it is no longer needed: `{drop}`"),
            ),
        };
        UndeletedRows {
            by: format!("relay `{slot}`, {why}"),
            rows,
            fix,
            reason: KeepReason::Unprocessed,
        }
    }
}

/// Returns the value of [`TableReader::replay_start`], which is zero if it is unknown.
///
/// The slot's own position is no bound, because a crash or a failover can set it back. A session
/// starts at the stored resume point instead, and a server that has a later deletion has that too.
fn replay_start(relay: &StoredState, state: &State) -> Option<Lsn> {
    if !relay.is_trusted {
        return Some(Lsn::ZERO);
    }
    if relay.source() == Source::Tables && !relay.row.has_slot() {
        return None;
    }
    Some(state.checkpoint.resume_point().map_or(Lsn::ZERO, |point| point.position()))
}

/// Returns an SQL condition for the passed-over rows that [`TableReader::other_status`] misses. It
/// misses some if the own relay has not recorded its leftovers yet, or if only another relay has
/// status values configured. `table` has the status column of the own relay's configuration.
fn possibly_passed_over_rows(state: &State, table: &Table, is_own: bool) -> Option<String> {
    if is_own {
        // Until the leftovers are recorded, any `unsent` row may have been reset.
        let Ok(Some(status_column)) = StatusColumn::of(table) else { return None };
        return state.lacks_leftovers(table).then(|| status_column.is_unmarked_sql());
    }

    // If the own relay has no `unsent` and `sent` values configured, only the other relay's
    // leftovers identify the rows to keep. A relay that polls by the status column does not need
    // that, because it finds a reset row by its status.
    let entry = state.entry(table.oid)?;
    let polls_by_status = entry.mark.is_some();
    if polls_by_status || OtherStatus::of(table).is_some() {
        return None;
    }
    let conditions = entry.leftovers.iter().filter_map(|leftovers| leftovers.undecided_rows(table));
    conditions.reduce(|all, next| format!("{all} OR {next}"))
}

/// Returns an SQL condition for the rows of `cleaned` that a relay no longer needs: those that it
/// has processed, and those in partitions outside the `source_table` that it reads.
fn processed_rows(state: &State, source_table: &Table, cleaned: &Table) -> String {
    let outside: Vec<_> =
        cleaned.member_oids.iter().filter(|oid| !source_table.member_oids.contains(oid)).collect();
    // The rows of the last backfill are still needed while the relay may have to repeat them to
    // restore a key's order.
    let repeated = state
        .backfill_that_may_repeat(source_table.oid)
        .map_or("false".to_owned(), |it| it.progress.unprocessed_sql(source_table));
    format!(
        "({} AND NOT {repeated} OR tableoid = ANY (ARRAY{outside:?}::oid[]))",
        state.processed_sql(source_table)
    )
}

async fn relatives(
    session: &SqlSession,
    source: &PostgresConfig,
    table: &Table,
) -> Result<Vec<Arc<Table>>, Failure> {
    let members: Vec<i64> = table.member_oids.iter().copied().map(i64::from).collect();
    let found = session.query("listing related tables", RELATIVES, &[&members, &table.oid]).await?;
    if found.is_empty() {
        return Ok(Vec::new());
    }

    // Without configured tables, the catalog describes only the given OIDs, and returns them in
    // `unconfigured`.
    let without_tables =
        PostgresConfig { tables: Vec::new(), patterns: Vec::new(), ..source.clone() };
    let oids = found.iter().map(|row| row.get(0)).collect();
    let catalog = Catalog::read(session, &without_tables, oids).await?;
    Ok(catalog.unconfigured.into_values().collect())
}
