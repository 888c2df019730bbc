//! Describes a relay's gaps for operators: how many rows each pinned table has left, why it is pinned, and the fix.
//!
//! A slot that was recently replaced is reported as a gap too, because events that only the slot had are lost.
//!
//! In the stored [`State`], the `registry` has an entry for each table, and the `checkpoint` has what concerns the whole relay.

use std::time::Duration;

use tokio::time::Instant;

use super::state::{Pin, Source, State};
use super::unsent::count_rows;
use crate::config::{Origin, PostgresConfig, SourceMode};
use crate::postgres::client::SqlSession;
use crate::postgres::store::gap::TableGap;
use crate::postgres::table::{Catalog, Table};
use crate::primitives::advice::{CHECK, INIT, RECOVER};
use crate::primitives::timestamp::Timestamp;

const MAX_COUNTED_ROWS: u64 = 100_000;
/// After this time, the remaining tables are reported without a count.
const COUNT_TIME_BUDGET: Duration = Duration::from_secs(3);
/// How long a replaced slot is reported, although its tables are backfilled sooner.
const REPLACED_SLOT_REPORT_SECONDS: f64 = 3600.0;

impl State {
    /// Whether [`State::gaps`] can report anything.
    pub fn may_have_gaps(&self) -> bool {
        self.replaced_slot_gap().is_some()
            || self.registry.tables.values().any(|entry| entry.pin.is_some())
    }

    /// Returns a gap for a recently replaced slot, and one for each pinned table that may have rows left to send.
    /// `role` is the relay's database role, which the fixes name.
    pub async fn gaps(
        &self,
        session: &SqlSession,
        source: &PostgresConfig,
        catalog: &Catalog,
        role: &str,
    ) -> Vec<TableGap> {
        let began = Instant::now();
        let mut gaps = Vec::from_iter(self.replaced_slot_gap());
        for (oid, entry) in &self.registry.tables {
            let Some((pin, table)) = entry.pin.as_ref().zip(catalog.get(*oid)) else { continue };
            // `pending_sql` selects the rows that are still to be sent. `rows` is `None` if they were not counted.
            let rows = if began.elapsed() < COUNT_TIME_BUDGET {
                count_rows(session, table, self.pending_sql(table).as_str(), Some(MAX_COUNTED_ROWS))
                    .await
                    .ok()
            } else {
                None
            };

            // `catalog.get` also finds tables that have left the configuration, whereas `catalog.tables` has only the configured ones.
            let is_configured = catalog.tables.contains_key(oid);
            let (reason, fix) = match is_configured {
                true => self.explain_pin(source, table, pin, role),
                false if self.waiting_successor(source, catalog, *oid).is_some() => {
                    let reason =
                        format!("`{}` has replaced it, and waits for its rows", entry.name);
                    match &pin.error {
                        Some((error, fix)) => (format!("{reason}; {error}"), Some(fix.clone())),
                        None => (reason, None),
                    }
                }
                false if entry.is_superseded => (
                    format!(
                        "it is not in this relay's configuration, because `{}` has replaced it",
                        entry.name
                    ),
                    Some(Self::superseded_table_fix(table)),
                ),
                false => (
                    "it is not in this relay's configuration".to_owned(),
                    Some(format!(
                        "list `{}` in `source.postgres.tables`, or stop relaying it with `{INIT} --prune`",
                        table.name
                    )),
                ),
            };
            if rows != Some(0) {
                gaps.push(TableGap { table: Some(table.name.to_string()), rows, reason, fix });
            }
        }
        gaps
    }

    /// Returns the fix for unprocessed rows in a replaced table whose successor no longer waits for them.
    pub fn superseded_table_fix(table: &Table) -> String {
        format!(
            "list `{}` in `source.postgres.tables`, which sends its rows after newer events of their keys, \
             or stop relaying it with `{INIT} --prune`",
            table.name
        )
    }

    /// Returns a gap for the whole slot if the relay found it invalidated, recreated or advanced within the last hour.
    pub fn replaced_slot_gap(&self) -> Option<TableGap> {
        let detected_at = self.checkpoint.replaced_at.filter(|detected_at| {
            Timestamp::now().seconds_since(*detected_at) < REPLACED_SLOT_REPORT_SECONDS
        })?;
        let cause = match self.checkpoint.was_invalidated {
            true => "invalidated by PostgreSQL and recovered automatically",
            false => "recreated or advanced by another client",
        };
        let reason = format!(
            "the slot was {cause} (detected at {}); rows are backfilled, but deleted rows and \
             logical messages that it skipped are lost",
            detected_at.format_time_of_day()
        );
        Some(TableGap {
            reason,
            fix: Some(format!("acknowledge this with `{RECOVER}`")),
            ..TableGap::default()
        })
    }

    /// Returns why the table is pinned, and the fix. The fix is `None` if the relay repairs the gap automatically.
    pub fn explain_pin(
        &self,
        source: &PostgresConfig,
        table: &Table,
        pin: &Pin,
        role: &str,
    ) -> (String, Option<String>) {
        let is_streamed = self.checkpoint.source == Source::Slot;
        // A fingerprint summarizes the catalog rows that publish the table, so a table that is not covered has none.
        let is_covered_by_publication = table.fingerprint.is_some();
        let (obstacle, fix) = if is_streamed && !is_covered_by_publication {
            let fix = match source.mode {
                SourceMode::Wal => format!("`{INIT}`"),
                SourceMode::Table => {
                    "if the switch to polling stalls, run the relay with its previous configuration and repair the publication".to_owned()
                }
            };
            ("the publication does not cover it".to_owned(), fix)
        } else if !table.may_select() {
            let fix = match source.mode {
                SourceMode::Wal => table.select_fix(role),
                SourceMode::Table => table.polling_fix(role),
            };
            (format!("role `{role}` cannot read all its rows"), fix)
        } else if let Err(failure) = table.check_shape() {
            (failure.to_string(), failure.known_fix().unwrap_or(&format!("`{CHECK}`")).to_owned())
        } else if let Some(last_read_error_and_fix) = &pin.error {
            last_read_error_and_fix.clone()
        } else if !is_streamed || self.will_backfill(source, table) {
            // No fix is needed, because the next poll or an automatic backfill reads the rows.
            return (pin.reason.clone(), None);
        } else if source.origin == Origin::None {
            // The setting `origin: none` excludes rows that were replicated from elsewhere, but only the WAL records a row's origin.
            (
                "a backfill cannot apply `origin: none`".to_owned(),
                format!("`{RECOVER}` sends these rows whatever their origin"),
            )
        } else {
            // The only other obstacle to an automatic backfill is that the table does not record the order of its rows.
            (
                "it has no identity or serial column".to_owned(),
                format!("`{RECOVER}` sends these rows, but not in order"),
            )
        };
        (format!("{}; {obstacle}", pin.reason), Some(fix))
    }
}
