//! Reads listed rows by their IDs.

use std::collections::HashMap;
use std::time::Duration;

use postgres_protocol::escape::escape_identifier;

use super::machine::{PAGE_BYTES, ReadRow, ResendRow};
use super::rows::ResendTable;
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::replication::quote::text_array;
use crate::postgres::store::parked::are_stored;
use crate::postgres::table::page::{PageLimits, PageQuery, select};
use crate::primitives::failure::Failure;

impl ResendTable {
    /// The first of `wanted` that fit into a page, at least one. A deleted row is `None`.
    pub(super) async fn read_rows(
        &self,
        session: &SqlSession,
        slot: &str,
        wanted: &[ResendRow],
        max_event_size: usize,
    ) -> Result<Vec<Option<ReadRow>>, Failure> {
        let Self { table, key, place, .. } = self;
        let ids: Vec<String> = wanted.iter().map(|row| row.id.clone()).collect();
        if ids.is_empty() || !table.has_column(&table.id) {
            return Ok(vec![None; ids.len()]);
        }
        // An ID may be unique only within its key.
        let names = text_array(wanted.iter().map(|row| format!("{}:{}", row.key, row.id)));
        let id = escape_identifier(&table.id);
        let position = format!("array_position({names}, concat({key}, ':', {id}))");
        let rows = format!(
            "{} WHERE {} AND {position} IS NOT NULL",
            select(table, &position, Some(&format!("{place}::text"))),
            table.has_id_in(&ids)
        );
        let limits = PageLimits { rows: ids.len(), bytes: PAGE_BYTES, event: max_event_size };
        let statement_limits = Limits::PAGE.with_lock(Duration::from_secs(10));
        let page = PageQuery { statement_limits, ..PageQuery::new(rows) }
            .read(session, table, None, limits)
            .await?;
        // Positions are counted from 1.
        let count =
            page.cut_at().map_or(ids.len(), |position| usize::try_from(position).unwrap_or(1));
        let mut found = HashMap::<_, Vec<ReadRow>>::new();
        let stored = are_stored(
            session,
            slot,
            &table.name,
            &Vec::from_iter(page.rows.iter().map(|it| &it.event)),
        )
        .await?;
        for (row, is_stored) in page.rows.into_iter().zip(stored) {
            let parse = || {
                wanted
                    .get(usize::try_from(row.place - 1).ok()?)
                    .zip(row.identity.as_ref()?.parse().ok())
            };
            let (name, place) = parse().ok_or_else(|| {
                Failure::definite("reading events to resend: unexpected query result")
            })?;
            found.entry((name.key, name.id.clone())).or_default().push(ReadRow {
                event: row.event,
                xid: row.xid,
                place,
                is_stored,
            });
        }
        let take = |row: &ResendRow| {
            let namesakes = found.get_mut(&(row.key, row.id.clone()))?;
            match namesakes.iter().position(|it| it.place == row.place) {
                Some(index) if namesakes.len() > 1 => Some(namesakes.remove(index)),
                _ => namesakes.iter().max_by_key(|it| it.place).cloned(),
            }
        };
        Ok(wanted.iter().take(count).map(take).collect())
    }
}
