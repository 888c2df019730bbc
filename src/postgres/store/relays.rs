//! Questions about all relays of a database.

use postgres_protocol::escape::escape_identifier;

use super::Stored;
use super::incomplete;
use super::state::{Entry, Membership, Source};
use crate::postgres::client::SqlSession;
use crate::postgres::replication::publication::{self, Coverage};
use crate::postgres::replication::quote::{TableName, literal, text_array};
use crate::postgres::table::{Mark, Table};
use crate::primitives::advice::DROP;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::sabotage::{self, Fault};

const NAMES: &str = "\
SELECT schema.nspname AS schema, class.relname AS table
FROM pg_class AS class JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
WHERE class.oid = ANY ($1::bigint[]::oid[])";

/// Changes when a relay is added, starts a session, is recovered or registers a table; not when it merely advances.
const REVISION: &str = "\
(SELECT string_agg(concat(slot, ':', CASE WHEN slot LIKE '%/state' THEN hashtextextended(resend::text, 0) ELSE epoch END), ',' ORDER BY slot)
 FROM pgoutbox.relay)";

/// An SQL condition that holds as long as no relay can have lost progress. Read it before the relays' state.
pub async fn unchanged(session: &SqlSession) -> Result<String, Failure> {
    let row = session
        .query_one("reading `pgoutbox.relay`", &format!("SELECT coalesce({REVISION}, '')"), &[])
        .await?;
    Ok(format!("{REVISION} = {}", literal(row.get(0))))
}

/// The failure to report if a relay other than `slot` polls rows of `table` by this status column.
///
/// Different row filters are taken to be disjoint.
pub fn mark_conflict(
    relays: &[Stored],
    slot: &str,
    table: &Table,
    filter: Option<&String>,
    mark: &Mark,
) -> Option<Failure> {
    let competes = |entry: &Entry| {
        let is_disjoint = entry.key.is_none()
            && table.shard_key.is_none()
            && entry.filter.as_ref().zip(filter).is_some_and(|(theirs, ours)| theirs != ours);
        entry.mark.as_ref().is_some_and(|it| it.column == mark.column) && !is_disjoint
    };
    let polls = |relay: &&Stored| relay.entry(table).is_some_and(competes);
    // The shards of a set divide the rows, and `reshard` runs only one set at a time.
    let set = relays.iter().find(|it| it.row.slot == slot).map_or(slot, Stored::set);
    let other = relays.iter().filter(|relay| relay.set() != set).find(polls);
    let other = other.filter(|_| !sabotage::active(Fault::ShareMark))?.set();
    let own = format!("{set}_sent_at");
    let failure = Failure::fixable(format!(
        "relay `{other}` polls table `{}` by status column `{}`, so each relay would miss the rows that the other marks",
        table.name, mark.column
    ));
    Some(failure.fix(format!(
        "`ALTER TABLE {} ADD COLUMN {} timestamptz`, and set `mark: {own}` for this table; or remove the other relay: `{}`",
        table.name.sql(),
        escape_identifier(&own),
        DROP.with(["--slot", other])
    )))
}

/// The failure for a configured table that does not exist, with its new name if a relay has read it.
pub async fn missing_table(session: &SqlSession, name: &TableName) -> Result<Failure, Failure> {
    const OTHER_CASE: &str = "\
        SELECT format('%I.%I', nspname, relname)
        FROM pg_class JOIN pg_namespace AS schema ON schema.oid = relnamespace
        WHERE lower(nspname) = lower($1::text) AND lower(relname) = lower($2::text)
          AND relkind IN ('r', 'p') LIMIT 1";
    if let Some(now) = renamed(session, name).await? {
        return Ok(publication::no_table(name, Some(now)));
    }
    let similar = session
        .query_opt("looking for the table", OTHER_CASE, &[&name.schema, &name.table])
        .await?;
    Ok(match similar.map(|row| row.get::<_, String>(0)) {
        Some(similar) => Failure::fixable(format!("table `{name}` does not exist"))
            .fix(format!("names are case-sensitive: list `{similar}` in `source.postgres.tables`")),
        None => publication::no_table(name, None),
    })
}

/// The current name of the table that a relay has read as `name`.
pub async fn renamed(session: &SqlSession, name: &TableName) -> Result<Option<TableName>, Failure> {
    // The state may be unreadable, which is reported elsewhere.
    let relays = Stored::all(session).await.unwrap_or_default();
    let tables = relays.iter().filter(|relay| relay.is_trusted).flat_map(Stored::tables);
    let oids: Vec<u32> = tables.filter(|(_, known)| known == name).map(|(oid, _)| oid).collect();
    Ok(names(session, &oids).await?.pop())
}

/// Adds the new names to the gaps of missing tables.
pub async fn explain_missing(session: &SqlSession, coverage: &mut Coverage) -> Result<(), Failure> {
    for (index, name) in &coverage.missing {
        if let Some(gap) = coverage.gaps.get_mut(*index) {
            *gap = missing_table(session, name).await?;
        }
    }
    Ok(())
}

/// The current names of the tables that a relay has read or would read.
pub async fn tables_of(session: &SqlSession, relay: &Stored) -> Result<Vec<TableName>, Failure> {
    let mut tables = names(session, &relay.oids()).await?;
    for registry in relay.documents.iter().map(|state| &state.registry) {
        tables.extend(registry.names.iter().cloned());
        for (schema, table) in &registry.patterns {
            tables.extend(publication::matching(session, schema, table).await?);
        }
    }
    Ok(tables)
}

/// How many rows of a table in `pgoutbox` belong to the relay `slot` and to relays that are not `leaving`, and the statement that deletes the former.
pub async fn removal(
    session: &SqlSession,
    table: &str,
    slot: &str,
    leaving: &[&str],
) -> Result<(u64, u64, String), Failure> {
    let is_own = format!("slot IN ({0}, {0} || '/state')", literal(slot));
    let sql = format!(
        "SELECT count(*) FILTER (WHERE {is_own}), count(*) FILTER (WHERE slot <> ALL ({}) AND slot NOT LIKE '%/state') FROM pgoutbox.{table}",
        text_array(leaving)
    );
    let row =
        session.query_one(&format!("counting the rows of `pgoutbox.{table}`"), &sql, &[]).await?;
    let count = |column: usize| row.get::<_, i64>(column).unsigned_abs();
    let lists =
        if table == "relay" { incomplete::is_orphaned(&is_own) } else { "false".to_owned() };
    Ok((count(0), count(1), format!("DELETE FROM pgoutbox.{table} WHERE {is_own} OR {lists}")))
}

/// How many events of the relay `slot` are stored and not skipped.
pub async fn undelivered_events(session: &SqlSession, slot: &str) -> Result<u64, Failure> {
    let sql = "SELECT count(*) FROM pgoutbox.parked WHERE slot = $1 AND fate <> 'skipped'";
    Ok(session
        .query_one("counting parked events", sql, &[&slot])
        .await?
        .get::<_, i64>(0)
        .unsigned_abs())
}

/// The position of the last skipped event of the relay `slot`; zero if it has none.
pub async fn last_skipped(session: &SqlSession, slot: &str) -> Result<Lsn, Failure> {
    let sql = "SELECT commit_lsn FROM pgoutbox.parked WHERE slot = $1 AND fate = 'skipped' ORDER BY commit_lsn DESC LIMIT 1";
    #[derive(serde::Deserialize)]
    struct Row {
        commit_lsn: Lsn,
    }
    let last: Option<Row> = session.read("reading `pgoutbox.parked`", sql, &[&slot]).await?.pop();
    Ok(last.map_or(Lsn::ZERO, |row| row.commit_lsn))
}

/// When the streaming relay `slot` last published an event, if that was within the last hour.
pub async fn published_lately(session: &SqlSession, slot: &str) -> Result<Option<String>, Failure> {
    let sql = "SELECT published_at::text FROM pgoutbox.relay
               WHERE slot = $1 AND polled IS NULL AND published_at > greatest(now() - interval '1 hour', created_at)";
    Ok(session
        .query_opt("reading the last publish time", sql, &[&slot])
        .await?
        .map(|row| row.get(0)))
}

/// The current names of the tables with these OIDs.
async fn names(session: &SqlSession, oids: &[u32]) -> Result<Vec<TableName>, Failure> {
    let oids: Vec<i64> = oids.iter().copied().map(i64::from).collect();
    session.read("looking up table names", NAMES, &[&oids]).await
}

impl Stored {
    pub fn membership(&self) -> Option<&Membership> {
        self.documents.as_ref()?.registry.shard.as_ref()
    }

    /// The `slot` of its configuration, which all shards of a set have in common.
    pub fn set(&self) -> &str {
        self.membership().map_or(&self.row.slot, |it| &it.set)
    }

    /// Its entry for `table`. A copy of the database keeps only the names.
    pub fn entry(&self, table: &Table) -> Option<&Entry> {
        let tables = &self.documents.as_ref()?.registry.tables;
        match self.is_trusted {
            true => tables.get(&table.oid),
            false => tables.values().find(|entry| entry.name == table.name),
        }
    }

    /// The OID and the stored name of each table that the relay is known to read.
    pub fn tables(&self) -> Vec<(u32, TableName)> {
        if let Some(state) = self.current() {
            return state
                .registry
                .tables
                .iter()
                .map(|(oid, entry)| (*oid, entry.name.clone()))
                .collect();
        }
        let named = |(name, oid): (&str, u32)| {
            let (schema, table) = name.split_once('.')?;
            Some((oid, TableName { schema: schema.to_owned(), table: table.to_owned() }))
        };
        self.row.streamed().filter_map(named).collect()
    }

    /// The publication that the relay reads, if that is recorded.
    pub async fn publication(&self, session: &SqlSession) -> Result<Option<String>, Failure> {
        if let Some(state) = self.current() {
            return Ok(Some(state.registry.publication.clone()));
        }
        let Some(oid) = self.row.publication() else { return Ok(None) };
        let sql = "SELECT pubname::text FROM pg_publication WHERE oid = $1";
        Ok(session.query_opt("looking up a publication", sql, &[&oid]).await?.map(|row| row.get(0)))
    }

    /// Whether a slot of the relay's name can be its own. A polling relay merely shares the name.
    pub fn may_own_slot(&self) -> bool {
        self.current().is_none_or(|state| {
            state.checkpoint.source == Source::Slot || state.checkpoint.owns_slot
        })
    }

    /// The transaction that last wrote the checkpoint.
    pub fn writer(&self) -> Option<u64> {
        self.writer.map(i64::unsigned_abs)
    }
}

/// Another relay that streams `publication`, if the relay `slot` is new.
pub async fn other_reader(
    session: &SqlSession,
    slot: &str,
    publication: &str,
) -> Result<Option<String>, Failure> {
    if Stored::read(session, slot).await?.is_some() {
        return Ok(None);
    }
    for relay in Stored::all(session)
        .await?
        .iter()
        .filter(|it| it.source() == Source::Slot && it.row.has_slot())
    {
        if !relay.tables().is_empty()
            && relay.publication(session).await?.as_deref() == Some(publication)
        {
            return Ok(Some(relay.row.slot.clone()));
        }
    }
    Ok(None)
}
