//! Rows that are read by their ids, as events that are sent again.

use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use tokio::time::sleep;

use super::page::{PageLimits, PageQuery, select};
use super::{Progress, Table};
use crate::outbox::OutboxEvent;
use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::text_array;
use crate::primitives::failure::Failure;

/// Between two looks whether a transaction is visible.
const LOOK: Duration = Duration::from_millis(5);

#[derive(Debug)]
pub struct ChosenRow {
    pub xid: u32,
    pub event: OutboxEvent,
}

/// The rows with these ids, in their order, as far as they fit into so many `bytes`, but at least one. Also gives how many of
/// the ids are done with that: some rows may be gone.
pub async fn read_chosen(
    session: &SqlSession,
    table: &Table,
    ids: &[String],
    bytes: usize,
    max_event_size: usize,
) -> Result<(Vec<ChosenRow>, usize), Failure> {
    if ids.is_empty() || !table.has_column(&table.id) {
        return Ok((Vec::new(), ids.len()));
    }
    let place =
        format!("array_position({}, concat({}))", text_array(ids), escape_identifier(&table.id));
    let rows = format!("{} WHERE {}", select(table, &place, None), table.has_id_in(ids));
    let limits = PageLimits { rows: ids.len(), bytes, event: max_event_size };
    let page = PageQuery { lock_timeout: "10s", ..PageQuery::new(rows) }
        .read(session, table, None, limits)
        .await?;
    // Places are counted from 1.
    let done = page.cut_at().map_or(ids.len(), |place| usize::try_from(place).unwrap_or(1));
    let rows = page.rows.into_iter().map(|row| ChosenRow { xid: row.xid, event: row.event });
    Ok((rows.collect(), done))
}

/// Waits until queries see these transactions, all of which have been committed. A slot may give what a transaction has written
/// before that, and long before if a standby has to confirm it first.
pub async fn until_seen(session: &SqlSession, xids: &[u32]) -> Result<(), Failure> {
    loop {
        let now = Progress::now(session).await?.snapshot;
        if xids.iter().all(|xid| now.sees(now.whole(*xid))) {
            return Ok(());
        }
        sleep(LOOK).await;
    }
}
