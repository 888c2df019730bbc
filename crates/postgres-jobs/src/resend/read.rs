//! Reads one page of full rows for the resend worker, which has listed their IDs before.

use std::collections::HashMap;
use std::time::Duration;

use pgoutbox_postgres_client::{Limits, QuerySetting, SqlSession};
use pgoutbox_postgres_replication::quote::text_array;
use pgoutbox_postgres_store::parked::RowStates;
use pgoutbox_postgres_table::page::{PageLimits, PageQuery, select_rows_sql};
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;

use super::machine::{MAX_PAGE_BYTES, ReadRow, ResendRow};
use super::rows::ResendTable;

impl ResendTable {
    /// Reads as many of the `wanted` rows as fit into a page, but at least one. The result is in
    /// the same order, and has `None` for a deleted row. `slot` names the relay, for
    /// [`ReadRow::stored_state`].
    pub(super) async fn read_rows(
        &self,
        session: &SqlSession,
        slot: &str,
        wanted: &[ResendRow],
        max_event_size: usize,
    ) -> Result<Vec<Option<ReadRow>>, Failure> {
        let Self { table, key, place, .. } = self;
        let ids: Vec<String> = wanted.iter().map(|row| row.id.clone()).collect();
        if ids.is_empty() || !table.has_column(&table.id_column) {
            return Ok(vec![None; ids.len()]);
        }

        // The query joins the rows with their first positions in `wanted`. It matches on the key
        // too, because an ID may be unique only within its key. The prefix keeps the names apart
        // from those of the table's columns.
        let numbers = Vec::from_iter(wanted.iter().map(|row| row.key.to_string())).join(",");
        let positions = format!(
            "(SELECT key, id, min(position)
              FROM unnest('{{{numbers}}}'::bigint[], {}) WITH ORDINALITY AS listed (key, id, position)
              GROUP BY key, id) AS pgoutbox_wanted (pgoutbox_key, pgoutbox_id, pgoutbox_position)",
            text_array(&ids)
        );
        let id = escape_identifier(&table.id_column);
        // `select_rows_sql` selects the table's columns and two more values, which become fields of
        // each row of the page:
        // - The page's sort key becomes `row.place`. Despite that name, it is the row's position in
        //   `wanted` here.
        // - An arbitrary text becomes `row.identity`. Here, it carries the row's place within its
        //   key.
        let place_as_text = format!("{place}::text");
        // A `JOIN` clause would hide the table's system columns.
        let sql = format!(
            "{}, {positions} WHERE {} AND {key} = pgoutbox_key AND concat({id}) = pgoutbox_id",
            select_rows_sql(table, "pgoutbox_position", Some(&place_as_text)),
            table.id_in_sql(&ids)
        );
        let limits =
            PageLimits { rows: ids.len(), bytes: MAX_PAGE_BYTES, max_event_bytes: max_event_size };
        // With outdated statistics, the server could otherwise compare each row with each position.
        let statement_limits =
            Limits::PAGE.with(QuerySetting::NoNestedLoop).with_lock(Duration::from_secs(10));
        let no_server_restart_check = None;
        let page = PageQuery { statement_limits, ..PageQuery::new(sql) }
            .read(session, table, no_server_restart_check, limits)
            .await?;

        // If the page has reached its byte limit, `cut_at` is the position of its last row.
        // Positions are counted from 1, so that is also the number of wanted rows that the
        // page covers.
        let count =
            page.cut_at().map_or(ids.len(), |position| usize::try_from(position).unwrap_or(1));
        let mut found = HashMap::<_, Vec<ReadRow>>::new();
        let stored = {
            let events = Vec::from_iter(page.rows.iter().map(|row| &row.event));
            RowStates::of_events(session, slot, table, &events).await?
        };
        for row in page.rows {
            let position_in_wanted = row.place;
            let place_within_key = row.identity.as_ref();
            let listed =
                usize::try_from(position_in_wanted - 1).ok().and_then(|index| wanted.get(index));
            let place = place_within_key.and_then(|text| text.parse::<i64>().ok());
            let (Some(listed), Some(place)) = (listed, place) else {
                return Err(Failure::definite("reading events to resend: unexpected query result"));
            };
            found.entry((listed.key, listed.id.clone())).or_default().push(ReadRow {
                stored_state: stored.state_of(&row.event, Some(row.xid)),
                event: row.event,
                xid: row.xid,
                place,
            });
        }

        // Pair each wanted row with a row that was read. Several rows of a key can share an ID, so
        // prefer the candidate at the listed place, and otherwise take the newest. Remove an exact
        // match, so that it is not used twice. But keep it if it is the only candidate left, or a
        // further wanted row with this ID would be reported as deleted.
        let take_match = |row: &ResendRow| {
            let candidates = found.get_mut(&(row.key, row.id.clone()))?;
            match candidates.iter().position(|it| it.place == row.place) {
                Some(index) if candidates.len() > 1 => Some(candidates.remove(index)),
                _ => candidates.iter().max_by_key(|it| it.place).cloned(),
            }
        };
        Ok(wanted.iter().take(count).map(take_match).collect())
    }
}
