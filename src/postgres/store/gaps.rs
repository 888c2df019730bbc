//! Describes pinned tables for operators.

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

/// Rows are counted up to this number.
const MOST: u64 = 100_000;
/// After this time, the remaining tables are reported without a count.
const BUDGET: Duration = Duration::from_secs(3);
/// How long a replaced slot is reported, although its tables are backfilled sooner.
const REPLACED_SECONDS: f64 = 3600.0;

impl State {
    /// Whether [`State::gaps`] can report anything.
    pub fn may_have_gaps(&self) -> bool {
        self.replaced_slot().is_some()
            || self.registry.tables.values().any(|entry| entry.pin.is_some())
    }

    /// The pinned tables that have pending rows. `role` is the relay's.
    pub async fn gaps(
        &self,
        session: &SqlSession,
        source: &PostgresConfig,
        catalog: &Catalog,
        role: &str,
    ) -> Vec<TableGap> {
        let began = Instant::now();
        let mut gaps = Vec::from_iter(self.replaced_slot());
        for (oid, entry) in &self.registry.tables {
            let Some((pin, table)) = entry.pin.as_ref().zip(catalog.get(*oid)) else { continue };
            let rows = match began.elapsed() < BUDGET {
                true => {
                    count_rows(session, table, self.pending(table).as_str(), Some(MOST)).await.ok()
                }
                false => None,
            };
            let (reason, fix) = match catalog.tables.contains_key(oid) {
                true => self.explain(source, table, pin, role),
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

    pub fn replaced_slot(&self) -> Option<TableGap> {
        let at = self
            .checkpoint
            .replaced_at
            .filter(|at| Timestamp::now().seconds_since(*at) < REPLACED_SECONDS)?;
        let what = match self.checkpoint.was_invalidated {
            true => "invalidated by PostgreSQL and recovered automatically",
            false => "recreated or advanced by another client",
        };
        let reason = format!(
            "the slot was {what} (detected at {}); rows are backfilled, but deleted rows and \
             logical messages that it skipped are lost",
            at.second()
        );
        Some(TableGap {
            reason,
            fix: Some(format!("acknowledge this with `{RECOVER}`")),
            ..TableGap::default()
        })
    }

    /// Why the table is pinned, and the fix unless the relay repairs it automatically.
    pub fn explain(
        &self,
        source: &PostgresConfig,
        table: &Table,
        pin: &Pin,
        role: &str,
    ) -> (String, Option<String>) {
        let is_streamed = self.checkpoint.source == Source::Slot;
        let (obstacle, fix) = if is_streamed && table.fingerprint.is_none() {
            let fix = match source.mode {
                SourceMode::Wal => format!("`{INIT}`"),
                SourceMode::Table => {
                    "if the switch to polling stalls, run the relay with its previous configuration and repair the publication".to_owned()
                }
            };
            ("the publication does not cover it".to_owned(), fix)
        } else if !table.may_select() {
            (format!("role `{role}` cannot read all its rows"), table.select_fix(role))
        } else if let Err(failure) = table.check_shape() {
            (failure.to_string(), failure.known_fix().unwrap_or(&format!("`{CHECK}`")).to_owned())
        } else if let Some(error) = &pin.error {
            error.clone()
        } else if !is_streamed || self.backfills(source, table) {
            return (pin.reason.clone(), None);
        } else if source.origin == Origin::None {
            (
                "a backfill cannot apply `origin: none`".to_owned(),
                format!("`{RECOVER}` sends these rows whatever their origin"),
            )
        } else {
            (
                "it has no identity or serial column".to_owned(),
                format!("`{RECOVER}` sends these rows, but not in order"),
            )
        };
        (format!("{}; {obstacle}", pin.reason), Some(fix))
    }
}
