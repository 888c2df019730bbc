//! Slots as the catalogue shows them, and how one is made, which waits for every transaction that is open
//! at that moment.

mod waited_for;

use std::fmt;
use std::pin::pin;
use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use serde::Deserialize;
use tokio::runtime::Handle;
use tokio::time::{Instant, interval_at};

use self::waited_for::{WaitedFor, gave_up, look_for_waited};
use super::Connection;
use super::quote::literal;
use crate::config::{Origin, PostgresConfig};
use crate::postgres::client::{HasSqlState as _, Limits, Settings, SqlSession, SqlState, connect};
use crate::postgres::replication::walsender::IS_BUSY;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;

/// The only output plugin that the relay reads.
pub const PLUGIN: &str = "pgoutput";

const DESCRIBE: &str = "\
SELECT slot.*, coalesce(slot.database = current_database(), false) AS is_here,
       CASE WHEN slot.active_pid IS NOT NULL THEN json_build_object(
           'pid', slot.active_pid,
           'application_name', nullif(activity.application_name, ''),
           'client_address', host(activity.client_addr),
           'is_busy', $is_busy$ IS TRUE,
           'reported', CASE WHEN sender.state IS NOT NULL
                            THEN coalesce(sender.reply_time::text, 'never') END
       ) END AS holder
FROM pg_replication_slots AS slot
LEFT JOIN pg_stat_activity AS activity ON activity.pid = slot.active_pid
LEFT JOIN pg_stat_replication AS sender ON sender.pid = slot.active_pid
WHERE slot.slot_name = $1::text::name";

// A logical message has its prefix, ended by a zero, after ten bytes.
const EVENTS: &str = "\
SELECT count(*)
FROM pg_logical_slot_peek_binary_changes($1::text::name, NULL, $4, VARIADIC $2::text[])
WHERE get_byte(data, 0) = ascii('I') AND $5
   OR get_byte(data, 0) = ascii('M')
      AND EXISTS (SELECT FROM unnest($3::text[]) AS prefix
                  WHERE position(convert_to(prefix, 'UTF8') || '\\x00'::bytea IN substr(data, 11)) = 1)";

/// What is waited for is logged each time after this long.
const NAME_EVERY: Duration = Duration::from_secs(5);

/// How long a relay that makes a slot by itself waits for one transaction before it tries again.
const PATIENCE: Duration = Duration::from_secs(60);

/// First server version with FAILOVER slots.
const FAILOVER_VERSION: i32 = 170_000;

const BEFOREHAND: &str = "\
SELECT pg_backend_pid(),
       current_setting('server_version_num')::integer";

/// One slot: columns of `pg_replication_slots`, of which an older server may lack some.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct SlotInfo {
    /// `None` for a physical slot, as is `database`.
    pub plugin: Option<String>,
    pub database: Option<String>,
    /// It belongs to the connected database.
    pub is_here: bool,
    pub holder: Option<Holder>,
    /// `reserved`, `extended`, `unreserved` or `lost`; `None` while nothing is reserved.
    pub wal_status: Option<String>,
    /// Why it can no longer be used (17 on).
    pub invalidation_reason: Option<String>,
    /// Everything before this has been confirmed.
    pub confirmed_flush_lsn: Option<Lsn>,
    /// The WAL from here on is kept.
    pub restart_lsn: Option<Lsn>,
    /// It ends with its session.
    pub temporary: bool,
    /// Decodes prepared transactions at PREPARE.
    pub two_phase: bool,
    /// Is copied to standbys (17 on).
    pub failover: bool,
}

/// The backend that holds a slot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct Holder {
    /// The process on the database server. Killing it makes PostgreSQL restart, so never advise stopping it.
    pub pid: i32,
    pub application_name: Option<String>,
    /// `None` for a Unix socket, and for another role's connection without `pg_monitor`.
    pub client_address: Option<String>,
    /// When its client reported last, by the client's own clock, or `never`; unknown without
    /// `pg_monitor`.
    pub reported: Option<String>,
    /// It is decoding, and may not have read its client's reports yet.
    pub is_busy: bool,
}

/// Names the client, which is what an operator can stop, and says whose the pid is.
impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.application_name {
            Some(name) => write!(f, "client `{name}`")?,
            None => f.write_str("a client without an application name")?,
        }
        if let Some(address) = &self.client_address {
            write!(f, " at {address}")?;
        }
        write!(f, " (PostgreSQL backend pid {})", self.pid)
    }
}

impl SlotInfo {
    /// Whether it can be the slot of a relay of the connected database.
    pub fn is_local(&self) -> bool {
        self.is_here && self.plugin.as_deref() == Some(PLUGIN)
    }

    /// Whether the WAL it needs is gone, or it was invalidated for another reason.
    pub fn is_lost(&self) -> bool {
        self.wal_status.as_deref() == Some("lost") || self.invalidation_reason.is_some()
    }
}

/// The slot of this name in the whole cluster, or none.
pub async fn describe(session: &SqlSession, name: &str) -> Result<Option<SlotInfo>, Failure> {
    Ok(session
        .read(&format!("reading slot `{name}`"), &DESCRIBE.replace("$is_busy$", IS_BUSY), &[&name])
        .await?
        .pop())
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Created {
    pub position: Lsn,
    pub failover: bool,
}

/// Whether the session's role may create, read and drop slots.
pub async fn is_permitted(session: &SqlSession) -> Result<bool, Failure> {
    let doing = "checking privileges";
    let sql = "SELECT rolreplication OR rolsuper FROM pg_roles WHERE rolname = current_user";
    if session.query_one(doing, sql, &[]).await?.get(0) {
        return Ok(true);
    }
    // Managed services grant it through roles. The function checks the privilege before its invalid arguments.
    let tried = session.batch(doing, "SELECT pg_replication_slot_advance('', '0/0')").await;
    Ok(!tried.is_err_and(|it| it.is(SqlState::INSUFFICIENT_PRIVILEGE)))
}

/// The statement that makes the slot on a server of this version (`server_version_num`).
pub fn create_sql(name: &str, server_version: i32) -> String {
    let failover = if server_version >= FAILOVER_VERSION { ", failover => true" } else { "" };
    format!(
        "SELECT lsn::text FROM pg_create_logical_replication_slot({}, '{PLUGIN}'{failover})",
        literal(name)
    )
}

/// Creates the slot `name` on `session`, with FAILOVER if the server knows it.
///
/// The server waits for open transactions, in any database; while it does, they are looked up on
/// `watcher`, a second session, and named in the log. After `timeout` the server itself gives up, and
/// then there is no slot; the failure names what it waited for. `session` ends here, because its timeouts
/// are no longer the ordinary ones.
pub async fn create(
    session: SqlSession,
    watcher: &SqlSession,
    name: &str,
    timeout: Duration,
) -> Result<Created, Failure> {
    let doing = format!("creating slot `{name}`");
    let row_before = session.query_one(&doing, BEFOREHAND, &[]).await?;
    let (pid, version): (i32, i32) = (row_before.get(0), row_before.get(1));
    // The server's own clock: a slot that is half made must not outlive a relay that has gone.
    let nonzero_timeout = timeout.max(Duration::from_millis(1));
    let limits = Limits::INHERITED.with_statement(nonzero_timeout).with_lock(Duration::ZERO);
    session.set_limits(&doing, limits).await?;
    let sql = create_sql(name, version);
    let mut creating = pin!(session.query_one(&doing, &sql, &[]));
    let mut looks = interval_at(Instant::now() + NAME_EVERY, NAME_EVERY);
    let mut waited_for: Vec<WaitedFor> = Vec::new();
    let outcome = loop {
        tokio::select! {
            outcome = &mut creating => break outcome,
            _ = looks.tick() => {
                // A look that fails is no reason to leave: the server would go on, and make a slot without a marker.
                let found = look_for_waited(watcher, name, pid).await.unwrap_or_default();
                // A lookup just after the timeout finds nothing, and the error must still name the transaction.
                if !found.is_empty() {
                    waited_for = found;
                }
            }
        }
    };
    match outcome {
        Ok(row) => Ok(Created {
            position: row.get::<_, String>(0).parse().unwrap_or(Lsn::ZERO),
            failover: version >= FAILOVER_VERSION,
        }),
        Err(failure) if failure.is(SqlState::QUERY_CANCELED) => {
            // It answers once the cancelled statement's slot has been cleaned away.
            session.batch(&doing, "SELECT 1").await?;
            Err(gave_up(name, timeout, waited_for.first()))
        }
        Err(failure) => Err(failure),
    }
}

/// Makes the slot `name` with `sql` on a replication connection, and gives the answer's row. Blocks until the server has made it,
/// or gives up because one transaction is waited for too long: it does so by itself, since a process that waits does not notice
/// that its client is gone, and would keep the half-made slot. What is waited for is named on a connection of its own.
pub fn create_on(
    connection: &mut Connection,
    name: &str,
    sql: &str,
    (settings, application_name, runtime): (&Settings, &str, &Handle),
) -> Result<Vec<Option<String>>, Failure> {
    let doing = format!("create slot `{name}`");
    let pid = connection.query(&doing, "SELECT pg_catalog.pg_backend_pid()")?.concat();
    let pid = pid.into_iter().flatten().next().and_then(|pid| pid.parse().ok()).unwrap_or_default();
    connection.query(&doing, &Limits::INHERITED.with_lock(PATIENCE).session_sql())?;
    let settings = settings.clone();
    let watcher_name = application_name.to_owned();
    let slot = name.to_owned();
    let watching = runtime.spawn(async move {
        let mut looks = interval_at(Instant::now() + NAME_EVERY, NAME_EVERY);
        loop {
            looks.tick().await;
            let Ok(watcher) = connect(&settings, &watcher_name).await else { continue };
            while look_for_waited(&watcher, &slot, pid).await.is_some() {
                looks.tick().await;
            }
        }
    });
    let made = connection.query_within(&doing, sql, PATIENCE * 10);
    watching.abort();
    Ok(made?.pop().unwrap_or_default())
}

/// The position to confirm in place of one that is not stored yet. WAL records are aligned to 8 bytes, so this skips the
/// same commits, and a new slot never starts there: a tagged slot was last moved by a relay.
pub fn tagged(position: Lsn) -> Lsn {
    Lsn::new((position.as_u64() & !7).saturating_sub(1))
}

/// The same, but it also tells the next process that receipts were discarded, and that the state does not say so yet.
pub fn tagged_without_receipts(position: Lsn) -> Lsn {
    Lsn::new((position.as_u64() & !7).saturating_sub(2))
}

pub fn lacks_receipts(position: Lsn) -> bool {
    position.as_u64() % 8 == 6
}

pub fn is_tagged(position: Lsn) -> bool {
    position.as_u64() % 8 >= 6
}

/// The position that a slot's confirmed position stands for.
pub fn untagged(position: Lsn) -> Lsn {
    position.plus(u64::from(is_tagged(position)) + u64::from(lacks_receipts(position)))
}

/// Counts the events that the slot would stream, or the first of them. `prefixes` selects logical messages.
pub async fn count_events(
    session: &SqlSession,
    source: &PostgresConfig,
    prefixes: &[String],
    with_rows: bool,
) -> Result<u64, Failure> {
    let publication = escape_identifier(&source.publication);
    let mut options =
        vec!["proto_version", "1", "publication_names", &publication, "messages", "true"];
    if source.origin == Origin::None {
        options.extend(["origin", "none"]);
    }
    // The first changes usually suffice.
    for changes in [Some(1000_i32), None] {
        let doing = "counting pending events in the slot";
        let row = session
            .query_one(doing, EVENTS, &[&source.slot, &options, &prefixes, &changes, &with_rows])
            .await?;
        if let events @ 1.. = row.get::<_, i64>(0) {
            return Ok(events.unsigned_abs());
        }
    }
    Ok(0)
}

/// Drops the slot `name`, which nobody may be reading, if the SQL `condition` holds.
pub async fn drop_slot(session: &SqlSession, name: &str, condition: &str) -> Result<(), Failure> {
    let sql = format!(
        "SET LOCAL synchronous_commit = local; SELECT pg_drop_replication_slot({}) WHERE {condition}",
        literal(name)
    );
    session.texts(&format!("dropping slot `{name}`"), Limits::INHERITED, &sql).await.map(drop)
}
