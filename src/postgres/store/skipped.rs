//! Counts the rows that become published without being sent, and builds the commands that send them afterwards.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::Deserialize;
use tokio::time::Instant;

use super::state::State;
use crate::config::PostgresConfig;
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::table::{Catalog, Mark, PgSnapshot, Table};
use crate::primitives::advice::{RECOVER, RESEND};
use crate::primitives::unit::counted;

/// After this time, the remaining tables are reported without a count.
const BUDGET: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub struct SkipNotice {
    pub message: String,
    /// Works once the change is stored, whether or not the relay has run since.
    pub fix: String,
}

/// The skipped rows of one table.
pub struct SkippedRows<'a> {
    table: &'a Table,
    /// In SQL.
    condition: String,
    selector: Selector,
}

/// How a later command finds the rows.
enum Selector {
    All,
    Unsent(Mark),
    /// From the lowest order value on, because the relay overwrites the status column.
    FromFirst,
    NotVisibleIn(PgSnapshot),
    /// No backfill reads the marked rows of a table that is polled by its status column.
    Resend,
}

#[derive(Default, Deserialize)]
struct SkipCount {
    /// `None` if the rows could not be counted.
    rows: Option<u64>,
    first_order: Option<String>,
    first_time: Option<String>,
}

impl SkipNotice {
    /// `None` if no row is skipped. `reason` continues the words "treated as already sent". Call it outside a transaction.
    pub async fn count(
        session: &SqlSession,
        source: &PostgresConfig,
        catalog: &Catalog,
        skipped: &[SkippedRows<'_>],
        reason: &str,
    ) -> Option<Self> {
        let began = Instant::now();
        let mut counts = Vec::new();
        let mut backfills = BTreeMap::<_, Vec<_>>::new();
        let mut resent = Vec::new();
        for rows in skipped {
            let found = if began.elapsed() < BUDGET { rows.measure(session).await } else { None };
            let found = found.unwrap_or_default();
            if found.rows == Some(0) {
                continue;
            }
            let count =
                found.rows.map_or("an unknown number of rows".to_owned(), |it| counted(it, "row"));
            counts.push(format!("{count} of {}", rows.table.name));
            match rows.recover_arguments(&found) {
                Some(arguments) => backfills.entry(arguments).or_default().push(rows.table),
                None => resent.push(found.first_time),
            }
        }
        let backfills = backfills.into_iter().map(|(mut arguments, tables)| {
            if tables.len() < catalog.tables.len() {
                arguments.extend(
                    tables.iter().flat_map(|it| ["--table".to_owned(), it.name.to_string()]),
                );
            }
            RECOVER.with(arguments)
        });
        let resend =
            resent.into_iter().min().map(|since| resend_command(catalog, since.as_deref()));
        let shard =
            source.sharding.own.label().map(|it| format!(" --shard {it}")).unwrap_or_default();
        let commands: Vec<_> = backfills.chain(resend).map(|it| format!("`{it}{shard}`")).collect();
        (!counts.is_empty()).then(|| Self {
            message: format!("{}: treated as already sent{reason}", counts.join(", ")),
            fix: format!("to send them, followed by the later rows: {}", commands.join(", ")),
        })
    }

    /// The same for a slot that another client has created. Which rows it still holds is unknown.
    pub async fn of_adopted_slot(
        session: &SqlSession,
        source: &PostgresConfig,
        catalog: &Catalog,
    ) -> Option<Self> {
        let rows: Vec<_> =
            catalog.tables.values().map(|it| SkippedRows::existing(it, "true")).collect();
        let reason =
            " unless the slot still holds them, because it is adopted without `--existing send`";
        Self::count(session, source, catalog, &rows, reason).await
    }
}

impl fmt::Display for SkipNotice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.message, self.fix)
    }
}

impl<'a> SkippedRows<'a> {
    /// The rows of a new table that meet the SQL `condition`, unless its status column says that they were sent.
    pub fn existing(table: &'a Table, condition: &str) -> Self {
        let mark = Mark::of(table).ok().flatten();
        let is_unsent = mark.as_ref().map_or("true".to_owned(), Mark::is_unsent);
        let is_event = table.filter.as_deref().unwrap_or("true");
        let selector = match mark {
            Some(_) if table.config.mark.is_some() => Selector::FromFirst,
            Some(mark) => Selector::Unsent(mark),
            None => Selector::All,
        };
        Self {
            table,
            condition: format!("({condition}) AND {is_unsent} AND ({is_event})"),
            selector,
        }
    }

    #[must_use]
    pub fn polled_by_mark(self) -> Self {
        Self { selector: Selector::Resend, ..self }
    }

    /// The rows that are pending in the state `before`, and published in the state `after`.
    pub fn between(table: &'a Table, before: &State, after: &State) -> Self {
        let selector = match before.progress(table.oid).snapshot {
            _ if before.mark(table).is_some() => Selector::Resend,
            snapshot if snapshot.is_empty() => Selector::All,
            snapshot => Selector::NotVisibleIn(snapshot),
        };
        let condition = format!("{} AND {}", before.pending(table), after.published(table));
        Self { table, condition, selector }
    }

    /// `None` after a timeout, or without the privilege.
    async fn measure(&self, session: &SqlSession) -> Option<SkipCount> {
        let Self { table, condition, .. } = self;
        // A NULL sorts first, and no lower bound includes it.
        let first = |column: Option<String>| {
            column.map_or("NULL".to_owned(), |it| {
                format!("CASE count({it}) WHEN count(*) THEN min({it}) END")
            })
        };
        let sql = format!(
            "SELECT count(*) AS rows, ({})::text AS first_order, ({})::text AS first_time FROM {} WHERE {condition}",
            first(table.order_sql()),
            first(table.created_at_sql()),
            table.name.sql()
        );
        session.fetch_one("counting skipped rows", Limits::COUNT, &sql).await.ok()
    }

    /// `None` if `recover` cannot send the rows.
    fn recover_arguments(&self, found: &SkipCount) -> Option<Vec<String>> {
        let condition = match &self.selector {
            Selector::Resend => return None,
            Selector::NotVisibleIn(snapshot) => {
                return Some(vec!["--from".to_owned(), snapshot.to_string()]);
            }
            Selector::All => None,
            Selector::Unsent(mark) => Some(mark.is_unsent()),
            Selector::FromFirst => {
                let bound = self.table.order_sql().zip(found.first_order.as_ref());
                bound.map(|(order, first)| format!("{order} >= {first}"))
            }
        };
        let condition = condition.into_iter().flat_map(|it| ["--where".to_owned(), it]);
        Some(["--all".to_owned()].into_iter().chain(condition).collect())
    }
}

fn resend_command(catalog: &Catalog, since: Option<&str>) -> String {
    let mut arguments = since.map_or(vec!["--all"], |time| vec!["--since", time]);
    let is_unordered =
        catalog.tables.values().any(|it| it.order.is_none() && it.created_at_sql().is_none());
    arguments.extend((is_unordered && since.is_none()).then_some("--only"));
    arguments.push("--no-wait");
    RESEND.with(arguments)
}
