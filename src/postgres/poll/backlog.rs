//! How much of the polled tables is still to be sent.

use postgres_protocol::escape::escape_identifier;

use super::held::DENIED;
use super::ledger::{HalfRound, Polled, Progress};
use super::polled_table::{PolledTable, PollingWay};
use super::snapshot::snapshot;
use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;

/// More rows of a table are not counted.
const MOST: u64 = 100_000;

// An index scan counts what is new, a sequential one reads everything.
const PINNED: &str = "SET LOCAL enable_seqscan = off; SET LOCAL statement_timeout = '5s'; \
                      SET LOCAL timezone = 'UTC'; ";

/// Rows that are not known to be settled.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backlog {
    /// At most some 100,000 of each table.
    pub rows: u64,
    /// Since the oldest was written, as far as the tables say so; 0 if there is none.
    pub oldest_seconds: Option<f64>,
}

impl Backlog {
    /// That of the relay `name`.
    pub async fn count(
        session: &SqlSession,
        name: &str,
        tables: &[PolledTable],
    ) -> Result<Self, Failure> {
        let progress = Progress::read(session, name).await?;
        let mut backlog = Self { rows: 0, oldest_seconds: Some(0.0) };
        for table in tables {
            let sql = format!("{PINNED}{}", statement(table, &progress)?);
            let doing = format!("counting new rows of `{}`", table.name);
            let answer = match session.texts(&doing, &sql).await {
                // `check` names it.
                Err(failure) if failure.peer_code() == Some(DENIED) => continue,
                answer => answer?,
            };
            let text = |column: usize| answer.first().and_then(|row| row.get(column));
            let rows = text(0).and_then(|rows| rows.parse().ok()).unwrap_or(0);
            if rows > 0 {
                let age: Option<f64> = text(1).and_then(|age| age.parse().ok());
                let oldest = backlog.oldest_seconds;
                backlog.oldest_seconds = oldest.zip(age).map(|(oldest, age)| oldest.max(age));
            }
            backlog.rows += rows;
        }
        Ok(backlog)
    }
}

fn statement(table: &PolledTable, progress: &Progress) -> Result<String, Failure> {
    let name = table.name.sql();
    let created_at = table.shape.created_at.and_then(|index| table.shape.columns.get(index));
    let created_at = created_at.map_or("NULL".to_owned(), |it| escape_identifier(&it.name));
    let conditions = match &table.way {
        PollingWay::Mark(mark) => vec![mark.is_unsent.clone()],
        // No relay that goes on polling has such a table.
        PollingWay::RowVersion { .. } => vec!["false".to_owned()],
        PollingWay::Transaction { xid, order } => {
            let (xid, order) = (escape_identifier(xid), escape_identifier(order));
            let held = progress.held();
            let seen = held.get(&name).unwrap_or(&progress.seen);
            let (seen, done) = (snapshot(seen)?, done(&name, &xid, &order, progress));
            let rest = format!("{done} AND {}", table.are_events);
            seen.unseen(&xid).into_iter().map(|unseen| unseen + &rest).collect()
        }
    };
    let parts = conditions
        .into_iter()
        .map(|it| format!("SELECT {created_at}::timestamptz AS created_at FROM {name} WHERE {it}"));
    Ok(format!(
        "SELECT count(*), extract(epoch FROM clock_timestamp() - min(created_at)) \
         FROM (SELECT * FROM ({}) AS parts LIMIT {MOST}) AS unsent",
        parts.collect::<Vec<_>>().join(" UNION ALL ")
    ))
}

/// Leaves out what a round that is not over has done of the table `name`.
fn done(name: &str, xid: &str, order: &str, progress: &Progress) -> String {
    let Some(Polled { round: Some(HalfRound { to, table, after, .. }), .. }) = &progress.polled
    else {
        return String::new();
    };
    let is_done = match after {
        Some(after) if name == table => format!("{order} <= {after}"),
        _ if name <= &**table => "true".to_owned(),
        _ => return String::new(),
    };
    format!(" AND NOT (pg_visible_in_snapshot({xid}, '{to}') AND {is_done})")
}
