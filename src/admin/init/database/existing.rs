//! Rows that are there before the relay's first start, such as those that a poller has left.

use std::collections::BTreeMap;

use super::Init;
use crate::config::SourceMode;
use crate::postgres::poll::{PolledTable, PollingWay, Recovery};
use crate::postgres::setup::live;
use crate::postgres::store::marker;
use crate::primitives::failure::{Class, Failure};
use crate::primitives::unit::counted;

/// From so many rows on, a table gets an index for them.
const MANY: i64 = 50_000;

impl Init<'_> {
    /// How the relay begins if they are to be sent first.
    pub(super) async fn existing(&mut self) -> Result<Option<Recovery>, Failure> {
        let (source, session) = (&self.context.config.source, self.context.session);
        let tables = match PolledTable::unpolled(session, source).await {
            // Otherwise the rows of a table that cannot be read now would count as published.
            Err(failure) if failure.class() == Class::Transient => return Err(failure),
            // `run` says what is wrong with a table that cannot be read.
            tables => tables.unwrap_or_default(),
        };
        let (mut found, mut only) = (Vec::new(), BTreeMap::new());
        for table in tables {
            // There the mark says it.
            if source.mode == SourceMode::Table && matches!(table.way, PollingWay::Mark(_)) {
                continue;
            }
            let condition = self.options.existing_where.as_ref().or(table.is_unsent.as_ref());
            let condition = condition.cloned().unwrap_or_else(|| "true".to_owned());
            let rows = live::count_rows(session, &table, &condition).await?;
            if rows != Some(0) {
                only.insert(table.name.sql(), condition);
                found.push((table, rows));
            }
        }
        if found.is_empty() || !self.wants_existing(&found)? {
            return Ok(None);
        }
        for (table, rows) in &found {
            if rows.is_none_or(|rows| rows >= MANY) {
                self.index(table, table.order_index()).await?;
            }
        }
        Ok(Some(Recovery { only, ..Recovery::default() }))
    }

    fn wants_existing(&mut self, found: &[(PolledTable, Option<i64>)]) -> Result<bool, Failure> {
        let rows = |(table, rows): &(PolledTable, Option<i64>)| {
            let rows = rows.map_or("many rows".to_owned(), |it| counted(it.unsigned_abs(), "row"));
            format!("{rows} of {}", table.name)
        };
        let rows = found.iter().map(rows).collect::<Vec<_>>().join(", ");
        let sends = match self.options.backfill {
            Some(backfill) => backfill,
            None => self.options.is_manual && self.observer.confirm_backfill(&rows)?,
        };
        let source = &self.context.config.source;
        let is_marked =
            source.mode == SourceMode::Wal && source.kinds().any(|table| table.mark.is_some());
        let mark = if is_marked { ", and `run` updates their status column" } else { "" };
        match sends {
            true => self.say("backfill", &format!("{rows}: the relay sends them first"))?,
            false => self.say(
                "skipped",
                &format!(
                    "{rows}: treated as already sent{mark} (`--existing send` would backfill them)"
                ),
            )?,
        }
        Ok(sends)
    }

    /// Leaves the slot to `run`: it is made once the rows are sent, so that the server keeps no WAL meanwhile.
    pub(super) async fn begin_with_tables(
        &mut self,
        name: &str,
        recovery: Recovery,
    ) -> Result<(), Failure> {
        let session = self.context.session;
        let (server, end) = (marker::server(session).await?, marker::wal_end(session).await?);
        marker::write(session, name, &server, end, None).await?;
        recovery.write(session, name).await?;
        self.say("deferred", &format!("slot {name}: `run` creates it after the backfill"))
    }
}
