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

/// The rows with these keys and IDs, in that order, as far as they fit into `bytes`, but at least one. `key` is the SQL for a row's
/// key, because an ID may be unique only within it. Also returns how many of `wanted` are done: some rows may be gone.
pub async fn read_chosen(
    session: &SqlSession,
    table: &Table,
    key: &str,
    wanted: &[(i64, String)],
    bytes: usize,
    max_event_size: usize,
) -> Result<(Vec<ChosenRow>, usize), Failure> {
    let ids: Vec<String> = wanted.iter().map(|(_, id)| id.clone()).collect();
    if ids.is_empty() || !table.has_column(&table.id) {
        return Ok((Vec::new(), ids.len()));
    }
    let names = text_array(wanted.iter().map(|(key, id)| format!("{key}:{id}")));
    let id = escape_identifier(&table.id);
    let place = format!("array_position({names}, concat({key}, ':', {id}))");
    // A live event's ID can equal its column without having the same text, as with `char(n)`.
    let is_wanted = format!("{place} IS NOT NULL OR concat({id}) <> ALL ({})", text_array(&ids));
    let rows = format!(
        "{} WHERE {} AND ({is_wanted})",
        select(table, &place, None),
        table.has_id_in(&ids)
    );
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
