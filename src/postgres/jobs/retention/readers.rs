//! Which relays read a table, and which of its rows they have published.

use std::sync::Arc;

use crate::config::PostgresConfig;
use crate::postgres::client::SqlSession;
use crate::postgres::jobs::audit::Expectation;
use crate::postgres::replication::quote::literal;
use crate::postgres::store::shards;
use crate::postgres::store::state::{Source, State};
use crate::postgres::store::{Stored, no_relay};
use crate::postgres::table::{Catalog, Mark, OtherStatus, PgSnapshot, Table};
use crate::primitives::advice::{DROP, INIT, RECOVER, STATUS};
use crate::primitives::failure::Failure;
use crate::report::cleaning::{HeldBack, HoldReason};

// A relay may read a parent or a partition of the table instead.
const RELATIVES: &str = "\
WITH RECURSIVE ancestor (oid) AS (
    SELECT unnest($1::bigint[]::oid[]) UNION SELECT inhparent FROM pg_inherits JOIN ancestor ON inhrelid = oid)
SELECT oid FROM ancestor WHERE oid <> $2";

/// A relay that reads the table.
#[derive(Clone, Debug)]
pub(super) struct TableReader {
    slot: String,
    is_own: bool,
    /// Its state belongs to this database.
    is_here: bool,
    /// It polls, or its slot exists.
    is_there: bool,
    /// The set, if it is one of several shards or pending.
    set: Option<String>,
    /// It stands for the rows that no stored shard of that set has.
    is_missing: bool,
    /// It has stopped following the table.
    is_pinned: bool,
    /// An SQL condition for the rows that it no longer needs.
    pub(super) published: String,
    /// See [`State::reset_rows`].
    reset: Option<String>,
    /// An SQL literal for a snapshot that sees no row written since.
    pub(super) snapshot: String,
    /// The rows for which it must have a receipt.
    expected: Expectation,
}

impl TableReader {
    /// Every relay that reads rows of `table`, and the configured one in any case.
    pub(super) async fn all(
        session: &SqlSession,
        source: &PostgresConfig,
        table: &Arc<Table>,
    ) -> Result<Vec<Self>, Failure> {
        let slot = source.slot.as_deref().unwrap_or_default();
        let relays = Stored::all(session).await?;
        if relays.iter().all(|relay| Some(relay.set()) != source.sharding.set.as_deref()) {
            return Err(no_relay(slot));
        }
        let family = Catalog::of(
            relatives(session, source, table).await?.into_iter().chain([Arc::clone(table)]),
        );
        let reader = |relay: &Stored| {
            let is_own = relay.row.slot == slot;
            let known = relay.unverified(&family, None);
            let state = relay.state(&family, is_own.then_some(source));
            // A partition that merely matches a pattern is read through its root.
            let reads = |it: &&Arc<Table>| match it.oid == table.oid {
                true => {
                    is_own
                        || known.entry(it.oid).is_some()
                        || known.registry.matches(&it.name)
                        || !relay.is_trusted && relay.current().is_none()
                }
                false => known.entry(it.oid).is_some() || known.registry.names.contains(&it.name),
            };
            let published = family
                .tables
                .values()
                .filter(reads)
                .map(|read| published(&state, read, table))
                .reduce(|all, next| format!("{all} AND {next}"))?;
            let mut expected = Expectation::new(relay.set(), table, &state, &relays);
            family.tables.values().filter(reads).for_each(|read| expected.add(&state, read));
            let published = match undecided(&state, table, is_own) {
                Some(rows) => format!("{published} AND ({rows}) IS NOT TRUE"),
                None => published,
            };
            Some(Self {
                slot: relay.row.slot.clone(),
                is_own,
                expected,
                set: relay
                    .membership()
                    .filter(|it| it.of > 1 || it.is_pending)
                    .map(|it| it.set.clone()),
                is_missing: false,
                is_here: relay.is_trusted,
                is_there: relay.source() == Source::Tables || relay.row.has_slot(),
                is_pinned: state.pin_of(table.oid).is_some(),
                published: if relay.is_trusted {
                    format!("({published})")
                } else {
                    "false".to_owned()
                },
                reset: state.reset_rows(table),
                snapshot: literal(
                    &state.checkpoint.progress.max(&state.progress(table.oid)).snapshot.to_string(),
                ),
            })
        };
        let (stored, mut readers): (Vec<_>, Vec<_>) =
            relays.iter().filter_map(|relay| Some((relay, reader(relay)?))).unzip();
        if let Some((set, other)) =
            shards::incomplete_set(&stored, &relays, table).zip(readers.first())
        {
            readers.push(Self {
                set: Some(set.to_owned()),
                is_missing: true,
                published: "false".to_owned(),
                snapshot: literal(&PgSnapshot::default().to_string()),
                ..other.clone()
            });
        }
        Ok(readers)
    }

    /// One for each relay or set of shards.
    pub(super) fn expectations(readers: &[Self]) -> Vec<Expectation> {
        let mut sets: Vec<Expectation> = Vec::new();
        for Self { expected, .. } in readers.iter().filter(|it| !it.is_missing) {
            match sets.iter_mut().find(|it| it.relay == expected.relay) {
                Some(set) => set.merge(expected),
                None => sets.push(expected.clone()),
            }
        }
        sets
    }

    /// The rows whose status leaves it open whether they were delivered.
    pub(super) fn other_status(readers: &[Self], table: &Table) -> Option<OtherStatus> {
        Some(OtherStatus::of(table)?.with_reset(readers.iter().filter_map(|it| it.reset.clone())))
    }

    pub(super) fn holds_back(&self, rows: u64) -> HeldBack {
        let slot = &self.slot;
        if let Self { set: Some(set), is_missing: true, .. } = self {
            let by = format!("the shards of `{set}`, one of which has no state for this table");
            return HeldBack {
                by,
                rows,
                fix: format!("`{INIT}`"),
                reason: HoldReason::Unpublished,
            };
        }
        let drop = DROP.with(["--slot", slot]);
        let (why, fix) = match self {
            Self { set: Some(set), .. } => (
                "which has not published them",
                format!("`pgoutbox status` with the configuration of `{set}` shows the cause"),
            ),
            Self { is_here: false, is_own: true, .. } => {
                ("whose relay state belongs to another server", format!("`{RECOVER}`"))
            }
            Self { is_here: false, .. } => {
                ("whose relay state belongs to another server", format!("`{drop}`"))
            }
            Self { is_there: false, is_own: true, .. } => {
                ("whose slot no longer exists", format!("`{RECOVER}`"))
            }
            Self { is_there: false, .. } => ("whose slot no longer exists", format!("`{drop}`")),
            Self { is_own: true, .. } => {
                ("which has not published them", format!("`{STATUS}` shows the cause"))
            }
            Self { is_pinned: true, .. } => (
                "which has not published them",
                "the status of that relay names the gap and its fix".to_owned(),
            ),
            _ => (
                "which has not published them",
                format!("start that relay, or remove it if it is no longer needed: `{drop}`"),
            ),
        };
        HeldBack {
            by: format!("relay `{slot}`, {why}"),
            rows,
            fix,
            reason: HoldReason::Unpublished,
        }
    }
}

/// Rows that a relay may not have sent because of their status, and that [`TableReader::other_status`] does not find.
/// `table` has the status column of the cleaning relay's configuration.
fn undecided(state: &State, table: &Table, is_own: bool) -> Option<String> {
    if is_own {
        return Some(Mark::of(table).ok()??.is_unsent()).filter(|_| state.lacks_leftovers(table));
    }
    let entry = state
        .entry(table.oid)
        .filter(|it| it.mark.is_none() && OtherStatus::of(table).is_none())?;
    let each = entry.leftovers.iter().filter_map(|it| it.undecided_rows(table));
    each.reduce(|all, next| format!("{all} OR {next}"))
}

/// Rows outside the table that the relay reads are none of its concern.
fn published(state: &State, read: &Table, cleaned: &Table) -> String {
    let outside: Vec<_> =
        cleaned.members.iter().filter(|oid| !read.members.contains(oid)).collect();
    let repeated = state
        .pending_repeat(read.oid)
        .map_or("false".to_owned(), |it| it.progress.unpublished(read));
    format!(
        "({} AND NOT {repeated} OR tableoid = ANY (ARRAY{outside:?}::oid[]))",
        state.published(read)
    )
}

async fn relatives(
    session: &SqlSession,
    source: &PostgresConfig,
    table: &Table,
) -> Result<Vec<Arc<Table>>, Failure> {
    let members: Vec<i64> = table.members.iter().copied().map(i64::from).collect();
    let found = session.query("listing related tables", RELATIVES, &[&members, &table.oid]).await?;
    if found.is_empty() {
        return Ok(Vec::new());
    }
    let none = PostgresConfig { tables: Vec::new(), patterns: Vec::new(), ..source.clone() };
    Ok(Catalog::read(session, &none, found.iter().map(|row| row.get(0)).collect())
        .await?
        .others
        .into_values()
        .collect())
}
