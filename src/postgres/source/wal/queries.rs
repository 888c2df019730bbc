//! Runs the tracker's queries.

use std::sync::Arc;

use serde::Deserialize;

use super::Subscription;
use crate::postgres::client::{SqlSession, functions};
use crate::postgres::replication::publication::{self, Coverage, coverage};
use crate::postgres::replication::quote::TableName;
use crate::postgres::source::progress::{Query, Response, WalSnapshot};
use crate::postgres::source::survey::Surveys;
use crate::postgres::store::{Owner, StateFormat, relays};
use crate::postgres::table::{Catalog, Progress};
use crate::primitives::failure::Failure;

const WRITES: &str = "\
SELECT coalesce(sum(pg_stat_get_tuples_inserted(it) + pg_stat_get_tuples_updated(it)), 0)::bigint
FROM unnest($1::bigint[]::oid[]) AS it";

// Running transactions can have IDs beyond the snapshot's `xmax`. `age` counts up to the next ID, without assigning one.
const SLOT: &str = "\
SELECT ended::text::bigint + age(xid(ended)) AS next_xid, pg_current_wal_lsn() AS wal_end,
       confirmed_flush_lsn AS confirmed, restart_lsn AS restart,
       (SELECT spill_count FROM pg_stat_replication_slots WHERE slot_name = $1::text) AS spills
FROM pg_snapshot_xmax(pg_current_snapshot()) AS ended
LEFT JOIN pg_replication_slots ON slot_name = $1::text::name";

#[derive(Debug)]
pub(super) struct Queries {
    pub(super) subscription: Arc<Subscription>,
    /// `None` for a temporary slot and under state format 0.
    pub(super) owned: Option<(Owner, Surveys)>,
}

#[derive(Deserialize)]
struct SnapshotRow {
    #[serde(flatten)]
    snapshot: WalSnapshot,
    holds: bool,
}

impl Queries {
    /// Safe to cancel.
    pub(super) async fn run(
        &mut self,
        session: &SqlSession,
        query: Query,
    ) -> Result<Response, Failure> {
        let source = &self.subscription.source;
        let owned =
            self.owned.as_mut().ok_or_else(|| Failure::definite("the relay has no stored state"));
        Ok(match query {
            Query::Statistics(oids) => {
                let oids: Vec<i64> = oids.into_iter().map(i64::from).collect();
                let row = session.query_one("reading table statistics", WRITES, &[&oids]).await?;
                Response::Statistics(row.get(0))
            }
            Query::Snapshot => {
                let (owner, _) = owned?;
                match read_snapshot(session, &owner.holder.has_epoch()).await? {
                    (snapshot, true) => Response::Snapshot(snapshot),
                    (_, false) => return Err(owner.fenced(session).await),
                }
            }
            Query::Catalog { current, known } => match current.is_stale(session, source).await? {
                true => Response::Catalog(Some(Catalog::read(session, source, known).await?)),
                false => Response::Catalog(None),
            },
            Query::Survey { state, tables } => Response::Surveys(owned?.1.sync(&state, tables)),
            Query::Slot => {
                let doing = "reading the slot";
                let slot = source.slot.as_deref().unwrap_or_default();
                Response::Slot(
                    session
                        .read(doing, SLOT, &[&slot])
                        .await?
                        .pop()
                        .ok_or_else(|| Failure::transient(doing))?,
                )
            }
            Query::Coverage => Response::Coverage(
                covered(&self.subscription, session).await?.gaps.into_iter().next(),
            ),
            Query::Write(change) => {
                let (owner, _) = owned?;
                owner.update(session, |state| change.apply(state)).await?;
                Response::Written {
                    state: owner.state().clone(),
                    own_transactions: owner.transactions().clone(),
                }
            }
            Query::WalEnd => Response::WalEnd(functions::wal_end(session).await?),
            Query::Format => {
                let format =
                    StateFormat::read(session, source.slot.as_deref().unwrap_or_default()).await?;
                Response::Format { is_migrated: format != StateFormat::V0 }
            }
        })
    }
}

/// Also evaluates the SQL `condition`. The snapshot is the statement's own, and so older than the end of the WAL.
pub async fn read_snapshot(
    session: &SqlSession,
    condition: &str,
) -> Result<(WalSnapshot, bool), Failure> {
    let doing = "reading the server's position";
    let sql = format!(
        "SELECT {} AS progress, pg_current_wal_insert_lsn() AS wal_end, now()::text AS at, {condition} AS holds",
        Progress::NOW
    );
    let row: Option<SnapshotRow> = session.read(doing, &sql, &[]).await?.pop();
    row.map(|row| (row.snapshot, row.holds)).ok_or_else(|| Failure::transient(doing))
}

/// Tables come and go between two statements, so only what is missing twice is missing.
async fn covered(subscription: &Subscription, session: &SqlSession) -> Result<Coverage, Failure> {
    let found = covered_now(subscription, session).await?;
    if found.gaps.is_empty() { Ok(found) } else { covered_now(subscription, session).await }
}

async fn covered_now(
    subscription: &Subscription,
    session: &SqlSession,
) -> Result<Coverage, Failure> {
    let source = &subscription.source;
    let tables = publication::tables(session, source).await?;
    let needed = tables.iter().map(|table| subscription.needed.get(&TableName::from(table)));
    let needed: Vec<_> = needed.map(|columns| columns.cloned().unwrap_or_default()).collect();
    let filters = Catalog::shard_filters(session, source).await?;
    let mut found = coverage(session, source, &tables, &needed, &filters).await?;
    relays::explain_missing(session, &mut found).await?;
    Ok(found)
}
