//! Runs the tracker's queries on the WAL guard's SQL session, and converts their results into the
//! tracker's responses.

use std::sync::Arc;

use serde::Deserialize;

use super::Subscription;
use crate::postgres::client::{SqlSession, functions};
use crate::postgres::replication::publication::{self, Coverage, coverage};
use crate::postgres::replication::quote::TableName;
use crate::postgres::source::progress::{Query, Response, WalSnapshot};
use crate::postgres::source::survey::Surveys;
use crate::postgres::store::StateOwner;
use crate::postgres::store::relay_row::relays;
use crate::postgres::table::{Catalog, Progress};
use crate::primitives::failure::Failure;

/// Sums the statistics counters of inserted and updated rows over the relations with the OIDs in
/// `$1`.
const WRITTEN_ROWS_SQL: &str = "\
SELECT coalesce(sum(pg_stat_get_tuples_inserted(it) + pg_stat_get_tuples_updated(it)), 0)::bigint
FROM unnest($1::bigint[]::oid[]) AS it";

/// Samples the slot `$1` and the server's next transaction ID.
///
/// `ended` is the snapshot's `xmax`, which is one past the newest transaction that has ended.
/// Running transactions can have higher IDs. `age` returns the distance from `ended` to the next ID
/// without assigning one, so their sum is the next ID.
const SLOT_SAMPLE_SQL: &str = "\
SELECT ended::text::bigint + age(xid(ended)) AS next_xid, pg_current_wal_lsn() AS wal_end,
       confirmed_flush_lsn AS confirmed, restart_lsn AS restart,
       (SELECT spill_count FROM pg_stat_replication_slots WHERE slot_name = $1::text) AS spills
FROM pg_snapshot_xmax(pg_current_snapshot()) AS ended
LEFT JOIN pg_replication_slots ON slot_name = $1::text::name";

/// Runs the tracker's queries for one session.
#[derive(Debug)]
pub(super) struct Queries {
    pub(super) subscription: Arc<Subscription>,
    /// The right to write the stored state, and the background surveys that measure backfills. It
    /// is `None` if the session stores nothing, because its slot is temporary.
    pub(super) owned: Option<(StateOwner, Surveys)>,
}

#[derive(Deserialize)]
struct SnapshotRow {
    #[serde(flatten)]
    snapshot: WalSnapshot,
    /// The value of the caller's SQL condition.
    holds: bool,
}

impl Queries {
    /// Runs one query. Safe to cancel.
    pub(super) async fn run(
        &mut self,
        session: &SqlSession,
        query: Query,
    ) -> Result<Response, Failure> {
        let source = &self.subscription.source;
        // Only the queries that need the stored state return this error.
        let owned =
            self.owned.as_mut().ok_or_else(|| Failure::definite("the relay has no stored state"));
        Ok(match query {
            Query::Statistics(oids) => {
                let oids: Vec<i64> = oids.into_iter().map(i64::from).collect();
                let row = session
                    .query_one("reading table statistics", WRITTEN_ROWS_SQL, &[&oids])
                    .await?;
                Response::Statistics(row.get(0))
            }
            Query::Snapshot => {
                let (owner, _) = owned?;
                let (snapshot, is_still_owner) =
                    read_snapshot(session, &owner.claim.has_epoch_sql()).await?;
                if !is_still_owner {
                    return Err(owner.fencing_failure(session).await);
                }
                Response::Snapshot(snapshot)
            }
            // The response is a new catalog, or `None` if `current` is up to date. `known` has the
            // OIDs of the tables that the relay has on record, which may have been renamed.
            Query::Catalog { current, known } => {
                if current.is_stale(session, source).await? {
                    Response::Catalog(Some(Catalog::read(session, source, known).await?))
                } else {
                    Response::Catalog(None)
                }
            }
            // Start or continue the surveys of `tables`, and cancel all others.
            Query::Survey { state, tables } => {
                let (_, surveys) = owned?;
                Response::Surveys(surveys.sync(&state, tables))
            }
            Query::Slot => {
                let error_context = "reading the slot";
                let slot = source.slot.as_deref().unwrap_or_default();
                Response::Slot(
                    session
                        .read(error_context, SLOT_SAMPLE_SQL, &[&slot])
                        .await?
                        .pop()
                        .ok_or_else(|| Failure::transient(error_context))?,
                )
            }
            // Respond with the publication's first defect, such as an omitted table, or `None`.
            Query::Coverage => Response::Coverage(
                verified_coverage(&self.subscription, session).await?.omissions.into_iter().next(),
            ),
            Query::Write(change) => {
                let (owner, _) = owned?;
                owner.update(session, |state| change.apply(state)).await?;
                Response::Written {
                    state: owner.state().clone(),
                    // These are the transactions in which the relay has written its state. The
                    // tracker must distinguish them from the application's
                    // transactions, which may have added outbox rows.
                    own_transactions: owner.transactions().clone(),
                }
            }
            Query::WalEnd => Response::WalEnd(functions::wal_end(session).await?),
        })
    }
}

/// Reads a snapshot and the end of the WAL, and returns them with the value of the SQL `condition`.
/// The snapshot is the statement's own, so every commit that it sees precedes that end.
pub async fn read_snapshot(
    session: &SqlSession,
    condition: &str,
) -> Result<(WalSnapshot, bool), Failure> {
    let error_context = "reading the server's position";
    let sql = format!(
        "SELECT {} AS progress, pg_current_wal_insert_lsn() AS wal_end, now()::text AS at, \
         now() AS server_time, {condition} AS holds",
        Progress::CURRENT_SQL
    );
    let row: Option<SnapshotRow> = session.read(error_context, &sql, &[]).await?.pop();
    row.map(|row| (row.snapshot, row.holds)).ok_or_else(|| Failure::transient(error_context))
}

/// Finds out what the publication omits. A table that is created or dropped between two statements
/// can look like an omission, so any omission is verified with a second read.
async fn verified_coverage(
    subscription: &Subscription,
    session: &SqlSession,
) -> Result<Coverage, Failure> {
    let found = read_coverage(subscription, session).await?;
    if found.omissions.is_empty() { Ok(found) } else { read_coverage(subscription, session).await }
}

async fn read_coverage(
    subscription: &Subscription,
    session: &SqlSession,
) -> Result<Coverage, Failure> {
    let source = &subscription.source;
    let tables = publication::configured_tables(session, source).await?;
    let required_columns =
        tables.iter().map(|table| subscription.required_columns.get(&TableName::from(table)));
    let required_columns: Vec<_> =
        required_columns.map(|columns| columns.cloned().unwrap_or_default()).collect();
    // If the relay is a shard, these are the row filters that select its share of each table.
    let filters = Catalog::shard_filters(session, source).await?;
    let mut found = coverage(session, source, &tables, &required_columns, &filters).await?;
    // This only improves the error message for each table that does not exist.
    relays::explain_missing_tables(session, &mut found).await?;
    Ok(found)
}
