//! Which relays read a table, and which of its rows they have published.

use serde::{Deserialize, Serialize};

use crate::failure::Failure;
use crate::postgres::SqlSession;
use crate::replication::marker::StateFormat;
use crate::replication::quote::literal;
use crate::replication::rows::Rows;
use crate::shell;

// Of a relay that polls, `polled` has the tables that it reads, unless a pattern may take up more: then each table waits for
// it. For a table that it had no grant for, it has a snapshot of its own.
const READERS: &str = "\
SELECT slot, is_here, seen, slot = $1 AS is_own,
       polls OR EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = slot) AS is_there,
       pg_snapshot_xmax(pg_current_snapshot())::text::numeric
           - pg_snapshot_xmin(seen::pg_snapshot)::text::numeric < 2000000000 AS is_near
FROM (
    SELECT slot,
           polled IS NOT NULL AS polls,
           coalesce(polled::json -> 'held' ->> $2, published_to::text) AS seen,
           coalesce(home = 'pgoutbox.relay'::regclass, false)
               OR system_identifier = (SELECT system_identifier::text FROM pg_control_system()) AS is_here
    FROM pgoutbox.relay
    WHERE slot = $1
       OR coalesce(published_of, '{}') = '{}' AND coalesce((polled::jsonb -> 'tables') ? $2, true)
       OR EXISTS (SELECT FROM json_each_text(published_of::json) AS place
                  WHERE split_part(place.value, '/', 1) = to_regclass($2)::oid::text)) AS relay
ORDER BY slot";

/// A relay that reads the table.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct TableReader {
    slot: String,
    is_own: bool,
    /// Its marker is of this server.
    is_here: bool,
    /// It polls, or its slot exists.
    is_there: bool,
    /// The snapshot that sees only rows it has published, or had no need to.
    pub(super) seen: Option<String>,
    /// That is not so old that the number of a row's transaction could mean another one.
    is_near: Option<bool>,
}

/// Rows that are old enough and have to stay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HeldBack {
    /// "relay `orders`, which has not published them".
    pub by: String,
    pub rows: u64,
    /// What to type.
    pub fix: String,
    /// It is a relay that lags behind, and not something that is kept on purpose.
    #[serde(skip)]
    pub is_relay: bool,
}

impl TableReader {
    /// All of the table `rows`, with the relay that has this `slot`.
    pub(super) async fn all(
        session: &SqlSession,
        slot: &str,
        rows: &Rows,
    ) -> Result<Vec<Self>, Failure> {
        let doing = format!("listing the relays that read `{}`", rows.table);
        StateFormat::require_none_newer(session).await?;
        let readers: Vec<Self> = session.read(&doing, READERS, &[&slot, &rows.table.sql()]).await?;
        if readers.iter().any(|reader| reader.is_own) {
            return Ok(readers);
        }
        // Without it, rows that it has yet to send would count as published.
        let message = format!("`pgoutbox.relay` has no relay with slot `{slot}`");
        Err(Failure::fixable(message).fix("`pgoutbox init`"))
    }

    /// A condition in SQL that is true for rows that it has published.
    ///
    /// Their own column says it most exactly. It may be NULL in rows that are older than the column, or have numbers of
    /// another server that the table was copied from; for them, and without such a column, `xmin` does. `is_unsent` is a
    /// condition for rows that the configured relay is to send all the same.
    pub(super) fn published(&self, rows: &Rows, is_unsent: Option<&str>) -> String {
        let Some(seen) = self.seen.as_deref().filter(|_| self.is_here) else {
            return "false".to_owned();
        };
        let seen_by = |rows: &Rows| format!("NOT ({})", rows.unseen_by(Some(seen)));
        let by_column = rows.xid.is_some().then(|| seen_by(rows));
        let is_near = self.is_near == Some(true);
        let by_version = is_near.then(|| seen_by(&Rows { xid: None, ..rows.clone() }));
        let ways: Vec<_> = by_column.into_iter().chain(by_version).collect();
        if ways.is_empty() {
            return "false".to_owned();
        }
        let is_unsent = is_unsent.filter(|_| self.is_own).unwrap_or("false");
        format!("(({}) AND ({is_unsent}) IS NOT TRUE)", ways.join(" OR "))
    }

    /// Its snapshot as SQL, if that can be compared with rows.
    pub(super) fn snapshot(&self) -> Option<String> {
        let seen = self.seen.as_deref().filter(|_| self.is_here && self.is_near == Some(true));
        seen.map(literal)
    }

    pub(super) fn holds_back(&self, rows: u64) -> HeldBack {
        let slot = &self.slot;
        let drop = shell::command(["pgoutbox", "drop", "--slot", slot]);
        let (why, fix) = match self {
            Self { is_here: false, .. } => {
                ("whose relay state belongs to another server", format!("`{drop}`"))
            }
            Self { is_there: false, is_own: true, .. } => {
                ("whose slot no longer exists", "`pgoutbox recover`".to_owned())
            }
            Self { is_there: false, .. } => ("whose slot no longer exists", format!("`{drop}`")),
            Self { is_own: true, .. } => {
                ("which has not published them", "`pgoutbox status` shows the cause".to_owned())
            }
            _ => (
                "which has not published them",
                format!("start that relay, or remove it if it is no longer needed: `{drop}`"),
            ),
        };
        HeldBack { by: format!("relay `{slot}`, {why}"), rows, fix, is_relay: true }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reader() -> TableReader {
        TableReader {
            slot: "orders".to_owned(),
            is_own: true,
            is_here: true,
            is_there: true,
            seen: Some("7:7:".to_owned()),
            is_near: Some(true),
        }
    }

    #[test]
    fn what_is_not_known_to_be_published_is_not() {
        let rows = Rows::default();
        let without_seen = TableReader { seen: None, is_near: None, ..reader() };
        assert_eq!(without_seen.published(&rows, None), "false");
        assert_eq!(TableReader { is_here: false, ..reader() }.published(&rows, None), "false");
        assert_eq!(
            TableReader { is_near: Some(false), ..reader() }.published(&rows, None),
            "false"
        );
        assert!(reader().published(&rows, None).contains("xmin"));
    }
}
