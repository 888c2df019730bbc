//! Rows that no slot will bring.

use std::fmt;

use super::{Marker, Published};
use crate::config::SourceConfig;
use crate::postgres::client::SqlSession;
use crate::postgres::replication::publication;
use crate::postgres::replication::rows::Rows;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::shell;

/// Events that one command leaves out at most.
const MOST: usize = 20;

/// Rows that are not known to be published, of one relay.
#[derive(Clone, Debug)]
pub struct Unsent {
    tables: Vec<Rows>,
    /// Whether there may be events that are in no table.
    has_messages: bool,
    /// How many, or why they could not be counted.
    count: Result<i64, String>,
    published: Option<Published>,
}

impl Unsent {
    /// Counts them in the tables of `source`, by what the marker knows to be published. Rows that cannot be counted
    /// are no error.
    pub async fn count(
        session: &SqlSession,
        source: &SourceConfig,
        marker: Option<&Marker>,
    ) -> Result<Self, Failure> {
        Self::count_before(session, source, marker, None).await
    }

    /// The same for rows of transactions before `xid`, if one is given.
    pub async fn count_before(
        session: &SqlSession,
        source: &SourceConfig,
        marker: Option<&Marker>,
        xid: Option<&str>,
    ) -> Result<Self, Failure> {
        let published = marker.and_then(|marker| marker.published.clone());
        let mut unsent = Self {
            tables: Vec::new(),
            has_messages: !source.messages.is_empty(),
            count: Ok(0),
            published,
        };
        // A large table is not worth a long wait, and rows that a policy hides are an error, not none: the
        // number is then not known.
        let bounds = "SET statement_timeout = '5s'; SET row_security = off";
        session.batch("setting the statement timeout", bounds).await?;
        for table in &publication::tables(session, source).await? {
            let rows = Rows::describe(session, source, table).await?;
            let mut condition = unsent.condition(&rows);
            if let Some(xid) = xid {
                condition = format!("{condition} AND {}", rows.older_than(xid));
            }
            if let Ok(sum) = unsent.count {
                let sql = format!("SELECT count(*) FROM {} WHERE {condition}", rows.table.sql());
                let counted = session.query_one("counting rows", &sql, &[]).await;
                let added = counted.map(|row| sum + row.get::<_, i64>(0));
                unsent.count = added.map_err(|failure| format!("`{}`: {failure}", rows.table));
            }
            unsent.tables.push(rows);
        }
        let bounds = "SET statement_timeout = '30s'; RESET row_security";
        session.batch("setting the statement timeout", bounds).await?;
        Ok(unsent)
    }

    pub fn is_none(&self) -> bool {
        matches!(self.count, Ok(0))
    }

    fn snapshot(&self) -> Option<&str> {
        self.published.as_ref().map(|published| &*published.snapshot)
    }

    /// Which of the rows are meant, in SQL.
    fn condition(&self, rows: &Rows) -> String {
        format!("{} AND {}", rows.unseen_by(self.snapshot()), rows.are_events())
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
        format!(
            "`pgoutbox recover` backfills unpublished rows and resumes on a new slot{}",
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
        for rows in &self.tables {
            let mut wanted = self.condition(rows);
            while events.len() < MOST
                && let Some(id) = rows.unsendable(session, &wanted).await?
            {
                wanted = format!("{wanted} AND {}", rows.other_than(&id));
                events.push((&rows.table, id));
            }
        }
        let lost = self.lost_messages();
        let Some((table, id)) = events.first() else {
            return Ok(Failure::definite(format!("{why}; the row is no longer in its table"))
                .fix(format!("`pgoutbox recover` backfills the remaining rows{lost}")));
        };
        let without = events.iter().flat_map(|(_, id)| ["--without", id.as_str()]);
        let recover = shell::command(["pgoutbox", "recover"].into_iter().chain(without));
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
        match &self.published {
            Some(Published { at, .. }) => write!(f, " (committed after {at})"),
            None => f.write_str(" (all existing rows)"),
        }
    }
}

/// The failure to report if a stream ends with [a missing publication](publication::is_missing) though the catalogue has the
/// publication: it was made after the slot's position.
pub fn made_after_slot(publication: &str, slot: &str, position: Lsn, unsent: &Unsent) -> Failure {
    Failure::definite(format!(
        "publication `{publication}` was created after the position of slot `{slot}` \
         ({position}), so the server cannot decode from there; nothing was confirmed, and \
         {unsent}"
    ))
    .fix(format!("{}; `pgoutbox recover --skip` skips all existing rows", unsent.fix()))
}
