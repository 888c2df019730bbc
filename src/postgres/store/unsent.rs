//! Rows that no slot will bring.

use std::fmt;
use std::sync::Arc;

use postgres_protocol::escape::escape_identifier;
use serde::Deserialize;

use super::View;
use super::state::State;
use crate::config::{PostgresConfig, SourceMode};
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::table::{Catalog, Table};
use crate::primitives::advice::RECOVER;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::unit::counted;

/// The result of the query in [`count_rows`].
#[derive(Deserialize)]
struct CountedRows {
    rows: u64,
}

/// Events that one command leaves out at most.
const MOST: usize = 20;

/// Rows that are not known to be published, of one relay.
#[derive(Clone, Debug)]
pub struct Unsent {
    /// With the SQL condition for these rows.
    tables: Vec<(Arc<Table>, String)>,
    /// Whether there may be events that are in no table.
    has_messages: bool,
    mode: SourceMode,
    /// How many, or why they could not be counted.
    count: Result<u64, String>,
    /// Which rows they are, if one description fits all tables.
    extent: Option<String>,
}

impl Unsent {
    /// Counts them in all configured tables. Without stored state, that is every row.
    pub async fn count(
        session: &SqlSession,
        source: &PostgresConfig,
        view: Option<&View>,
    ) -> Result<Self, Failure> {
        let (state, tables) = match view {
            Some(view) => (view.state.clone(), view.catalog.tables.clone()),
            None => (State::default(), Catalog::read(session, source, Vec::new()).await?.tables),
        };
        Ok(Self::count_in(session, source, &state, tables.into_values().collect()).await)
    }

    /// Counts them in `tables`. Rows that cannot be counted are no error.
    pub async fn count_in(
        session: &SqlSession,
        source: &PostgresConfig,
        state: &State,
        tables: Vec<Arc<Table>>,
    ) -> Self {
        let shared = &state.checkpoint.progress.snapshot;
        let snapshots = || {
            tables.iter().map(|table| {
                let is_uniform = state.pin_of(table.oid).is_none_or(|pin| pin.inherited.is_empty());
                (is_uniform && state.mark(table).is_none())
                    .then(|| state.progress(table.oid).snapshot)
            })
        };
        let extent = match &state.checkpoint.at {
            _ if snapshots().all(|it| it.is_some_and(|it| it.is_empty())) => {
                Some("all existing rows".to_owned())
            }
            Some(at) if snapshots().all(|it| it.is_some_and(|it| it.covers(shared))) => {
                Some(format!("committed after {at}"))
            }
            _ => None,
        };
        let tables: Vec<_> = tables
            .iter()
            .map(|table| (Arc::clone(table), state.pending(table).to_string()))
            .collect();
        let mut count = Ok(0);
        for (table, condition) in &tables {
            let Ok(sum) = count else { break };
            let counted = count_rows(session, table, condition, None).await;
            count = counted
                .map(|rows| sum + rows)
                .map_err(|failure| format!("`{}`: {failure}", table.name));
        }
        Self { tables, has_messages: !source.messages.is_empty(), mode: source.mode, count, extent }
    }

    pub fn is_none(&self) -> bool {
        matches!(self.count, Ok(0))
    }

    /// `12 rows`.
    pub fn rows(&self) -> String {
        self.count.as_ref().map_or("an unknown number of rows".to_owned(), |it| counted(*it, "row"))
    }

    /// What no statement can bring back.
    fn lost_messages(&self) -> &'static str {
        match self.has_messages {
            true => {
                "; logical messages that the slot has not yet streamed are lost because they are \
                 not stored in a table"
            }
            false => "",
        }
    }

    /// What was there and cannot be sent, as far as anybody can tell.
    pub fn lost(&self) -> Option<String> {
        let messages = match self.has_messages {
            true => {
                ", and logical messages that the slot has not streamed, which are not stored \
                     in a table"
            }
            false => "",
        };
        (!self.tables.is_empty() || self.has_messages)
            .then(|| format!("any rows that were deleted before they were published{messages}"))
    }

    /// What to type where a new slot is needed: the rows are read from the table, and that knows where to begin.
    pub fn fix(&self) -> String {
        let source = if self.mode == SourceMode::Wal { "on a new slot" } else { "polling" };
        format!(
            "`{RECOVER}` backfills unpublished rows and resumes {source}{}",
            self.lost_messages()
        )
    }

    /// The failure of a session that ended, as `why` says, at a row that the server cannot send. Names all such rows: the
    /// way around one of them would end at the next.
    pub async fn unsendable(
        &self,
        session: &SqlSession,
        why: &Failure,
    ) -> Result<Failure, Failure> {
        let mut events = Vec::new();
        for (table, condition) in &self.tables {
            let mut wanted = condition.clone();
            while events.len() < MOST
                && let Some(id) = first_unsendable(session, table, &wanted).await?
            {
                wanted = format!("{wanted} AND {}", table.other_than(&id));
                events.push((&table.name, id));
            }
        }
        let lost = self.lost_messages();
        let Some((table, id)) = events.first() else {
            return Ok(Failure::definite(format!("{why}; the row is no longer in its table"))
                .fix(format!("`{RECOVER}` backfills the remaining rows{lost}")));
        };
        let without = events.iter().flat_map(|(_, id)| ["--without", id.as_str()]);
        let recover = RECOVER.with(without);
        Ok(Failure::definite(format!("event `{id}` of `{table}`: {why}")).fix(format!(
            "`{recover}` backfills all other rows; correct the excluded events and insert them \
             again{lost}"
        )))
    }
}

/// `12 rows are not known to be published, all committed after 2026-12-17 …`
impl fmt::Display for Unsent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.count {
            Ok(0) => return f.write_str("every row is known to be published"),
            Ok(1) => write!(f, "1 row is")?,
            Ok(count) => write!(f, "{count} rows are")?,
            Err(reason) => write!(f, "an unknown number of rows ({reason}) is")?,
        }
        f.write_str(" not known to be published")?;
        self.extent.iter().try_for_each(|extent| write!(f, " ({extent})"))
    }
}

/// Counts rows for up to 5 seconds. Rows that a policy hides are an error.
pub async fn count_rows(
    session: &SqlSession,
    table: &Table,
    condition: &str,
    most: Option<u64>,
) -> Result<u64, Failure> {
    let sql = format!(
        "SELECT count(*) AS rows FROM (SELECT FROM {} WHERE {condition} LIMIT {}) AS counted",
        table.name.sql(),
        most.map_or("ALL".to_owned(), |most| most.to_string())
    );
    let CountedRows { rows } = session.fetch_one("counting rows", Limits::COUNT, &sql).await?;
    Ok(rows)
}

/// The tables that `recover --without id` refers to. Tenants can share IDs, so an unsendable row takes precedence.
pub async fn tables_with_event(
    session: &SqlSession,
    view: &View,
    id: &str,
) -> Result<Vec<u32>, Failure> {
    let mut found = Vec::new();
    let mut unsendable = Vec::new();
    for table in
        view.catalog.tables.values().filter(|it| it.may_select() && it.check_shape().is_ok())
    {
        let row = format!("{} AND NOT {}", view.state.unsent(table), table.other_than(id));
        let sql = format!("SELECT FROM {} WHERE {row} LIMIT 1", table.name.sql());
        if session.has_rows(&format!("reading `{}`", table.name), Limits::SCAN, &sql).await? {
            found.push(table);
            unsendable.extend(first_unsendable(session, table, &row).await?.map(|_| table.oid));
        }
    }
    match &found[..] {
        _ if !unsendable.is_empty() => Ok(unsendable),
        [first, second, ..] => Err(Failure::fixable(format!(
            "tables `{}` and `{}` both have an unpublished event `{id}`",
            first.name, second.name
        ))
        .fix("delete the unwanted row, and omit `--without`")),
        _ => Ok(found.iter().map(|table| table.oid).collect()),
    }
}

/// The ID of the first row that meets `condition` and that the server cannot send.
async fn first_unsendable(
    session: &SqlSession,
    table: &Table,
    condition: &str,
) -> Result<Option<String>, Failure> {
    let doing = format!("reading `{}`", table.name);
    let order = table.order_sql().unwrap_or("ctid".to_owned());
    let rows = format!("FROM {} WHERE {condition} ORDER BY {order}", table.name.sql());
    let Some(sent) = session.sent_before_error(&doing, &format!("SELECT * {rows}")).await? else {
        return Ok(None);
    };
    let sql = format!("SELECT {}::text {rows} OFFSET {sent} LIMIT 1", escape_identifier(&table.id));
    Ok(session.query_opt(&doing, &sql, &[]).await?.and_then(|row| row.get(0)))
}

/// The failure to report if a stream ends with [a missing publication](publication::is_missing) though the catalogue has the
/// publication: it was made after the slot's position.
pub fn made_after_slot(publication: &str, slot: &str, position: Lsn, unsent: &Unsent) -> Failure {
    Failure::definite(format!(
        "publication `{publication}` was created after the position of slot `{slot}` \
         ({position}), so the server cannot decode from there; nothing was confirmed, and \
         {unsent}"
    ))
    .fix(format!("{}; `{RECOVER} --skip` skips all existing rows", unsent.fix()))
}
