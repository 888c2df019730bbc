//! Runs the tracker's queries on the WAL guard's SQL session, and converts their results into the
//! tracker's responses.

use std::sync::Arc;

use pgoutbox_postgres_client::{Recurring, SqlSession, functions};
use pgoutbox_postgres_replication::publication::{self, Coverage, coverage};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_replication::walsender::WalsenderSample;
use pgoutbox_postgres_store::StateOwner;
use pgoutbox_postgres_store::relay_row::relays;
use pgoutbox_postgres_table::{Catalog, Progress};
use pgoutbox_primitives::failure::Failure;
use tokio::time::Instant;

use super::Subscription;
use super::link::{Link, WalsenderObservation};
use crate::progress::{Query, Response, WalSnapshot};
use crate::survey::Surveys;

const READING_SNAPSHOT: &str = "reading the server's position";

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
    subscription: Arc<Subscription>,
    link: Arc<Link>,
    /// The right to write the stored state, and the background surveys that measure backfills. It
    /// is `None` if the session stores nothing, because its slot is temporary.
    pub(super) owned: Option<(StateOwner, Surveys)>,
    /// The catalog that was found up to date since the last snapshot, if any. The next check will
    /// probably ask again, so its snapshot's statement reads the signature too.
    verified_catalog: Option<Arc<Catalog>>,
    /// That catalog, and the signature that was read with the latest snapshot.
    sampled_signature: Option<(Arc<Catalog>, String)>,
}

impl Queries {
    pub(super) fn new(
        subscription: Arc<Subscription>,
        link: Arc<Link>,
        owned: Option<(StateOwner, Surveys)>,
    ) -> Self {
        Self { subscription, link, owned, verified_catalog: None, sampled_signature: None }
    }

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
                let catalog = self.verified_catalog.take();
                let (snapshot, signature) = sample_with_snapshot(
                    &self.subscription,
                    &self.link,
                    session,
                    owner,
                    catalog.as_deref(),
                )
                .await?;
                self.sampled_signature = catalog.zip(signature);
                Response::Snapshot(snapshot)
            }
            // The response is a new catalog, or `None` if `current` is up to date. `known` has the
            // OIDs of the tables that the relay has on record, which may have been renamed.
            Query::Catalog { current, known } => {
                let is_stale = match self.sampled_signature.take() {
                    Some((catalog, signature)) if Arc::ptr_eq(&catalog, &current) => {
                        current.is_stale_at(&signature)
                    }
                    _ => current.is_stale(session, source).await?,
                };
                if is_stale {
                    Response::Catalog(Some(Catalog::read(session, source, known).await?))
                } else {
                    self.verified_catalog = Some(current);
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

    /// Samples the walsender without a snapshot, so that it works without the stored state.
    pub(super) async fn sample_walsender(&self, session: &SqlSession) -> Result<(), Failure> {
        let pid = self.link.walsender_to_observe.lock().take();
        let at = Instant::now();
        let sample =
            WalsenderSample::read(session, &self.subscription.application_name, pid).await?;
        share_sample(&self.subscription, &self.link, &sample, pid, at)
    }
}

/// Takes a snapshot, samples the walsender, and reads the current signature for `catalog` if one is
/// given, all in one statement. Fails if `owner` is fenced.
async fn sample_with_snapshot(
    subscription: &Subscription,
    link: &Link,
    session: &SqlSession,
    owner: &StateOwner,
    catalog: Option<&Catalog>,
) -> Result<(WalSnapshot, Option<String>), Failure> {
    let pid = link.walsender_to_observe.lock().take();
    let signature = catalog.map(|it| it.signature_sql(&subscription.source));
    let sql = format!(
        "SELECT {}, {} AS wal_snapshot, {} AS is_owner, ({}\n) AS signature",
        WalsenderSample::columns_sql(pid),
        snapshot_sql(),
        owner.claim.has_epoch_sql(),
        signature.as_deref().unwrap_or("NULL::text")
    );
    // A session keeps one statement for each label, so each variant has its own.
    let label = match (pid, catalog) {
        (None, None) => "check",
        (None, Some(_)) => "check_catalog",
        (Some(_), None) => "check_walsender",
        (Some(_), Some(_)) => "check_walsender_catalog",
    };

    let at = Instant::now();
    let row = Recurring::new(session, label).query_one(session, READING_SNAPSHOT, sql).await?;
    if !row.get::<_, bool>("is_owner") {
        return Err(owner.fencing_failure(session).await);
    }
    let sample = WalsenderSample::from_row(&row, &subscription.application_name);
    share_sample(subscription, link, &sample, pid, at)?;
    Ok((parse_snapshot(row.get("wal_snapshot"))?, row.get("signature")))
}

/// Tells the reader and the relay what a sample, whose query was sent at `at`, has found:
///
/// - whether `synchronous_standby_names` is set, and whether it matches the relay;
/// - where the WAL ends, to compare the slot's lag with the WAL budget;
/// - what the walsender `pid` is doing, if the reader has asked.
fn share_sample(
    subscription: &Subscription,
    link: &Link,
    sample: &WalsenderSample,
    pid: Option<i32>,
    at: Instant,
) -> Result<(), Failure> {
    link.standbys.record(sample, at)?;
    *link.retained_wal.lock() = subscription.budget.retained_wal(sample);
    if let (Some(pid), Some(activity)) = (pid, sample.activity) {
        *link.observation.lock() = Some(WalsenderObservation { pid, activity, at });
    }
    Ok(())
}

/// Reads a snapshot and the end of the WAL.
pub async fn read_snapshot(session: &SqlSession) -> Result<WalSnapshot, Failure> {
    let sql = format!("SELECT {}", snapshot_sql());
    let row = session.query_one(READING_SNAPSHOT, &sql, &[]).await?;
    parse_snapshot(row.get(0))
}

/// Returns an SQL expression for a [`WalSnapshot`] as JSON. The snapshot is the statement's own, so
/// every commit that it sees precedes the end of the WAL.
fn snapshot_sql() -> String {
    format!(
        "json_build_object('progress', {}, 'wal_end', pg_current_wal_insert_lsn(), \
         'at', now()::text, 'server_time', now())::text",
        Progress::CURRENT_SQL
    )
}

fn parse_snapshot(json: &str) -> Result<WalSnapshot, Failure> {
    serde_json::from_str(json).map_err(|error| Failure::definite(READING_SNAPSHOT).cause(error))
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
