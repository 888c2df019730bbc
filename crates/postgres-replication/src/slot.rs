//! Describes, creates, copies and drops replication slots.
//!
//! Creating a slot waits for every transaction that is open at that moment, so [`waited_for`] finds
//! and logs those transactions meanwhile.
//!
//! The module also computes tagged positions. WAL records are aligned to 8 bytes, so the relay can
//! confirm a position 1 or 2 bytes before an aligned one, and the stream still resumes with the
//! same transaction. A new slot never starts at such a position, so a tag proves to the next
//! process that a relay last moved the slot.
//!
//! The usual tag is 1 byte short. A tag of 2 bytes also says that the relay has confirmed events
//! without storing their receipts.

mod waited_for;
mod copy;

use std::fmt;
use std::pin::pin;
use std::time::Duration;

use pgoutbox_config::{Origin, PostgresConfig};
use pgoutbox_postgres_client::{HasSqlState as _, Limits, Settings, SqlSession, SqlState, connect};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use postgres_protocol::escape::escape_identifier;
use serde::Deserialize;
use tokio::runtime::Handle;
use tokio::time::{Instant, interval_at, sleep};

pub use self::copy::{copy, enable_failover, supports_failover};
use self::waited_for::{SlotCreationBlocker, creation_timeout_failure, find_and_log_blockers};
use super::Connection;
use super::quote::literal;
use crate::walsender::IS_BUSY_SQL;

/// The only output plugin that the relay reads.
pub const PLUGIN: &str = "pgoutput";

/// Returns the [`SlotInfo`] of the slot `$1`. [`describe`] replaces `$is_busy$` with the expression
/// for [`Holder::is_busy`].
const DESCRIBE_SQL: &str = "\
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

/// Counts the events among the first `$4` changes of the slot `$1`, decoded with the pgoutput
/// options `$2`. It counts inserts if `$5` is true, and logical messages with one of the prefixes
/// `$3`. A message's NUL-terminated prefix follows a header of ten bytes.
const COUNT_EVENTS_SQL: &str = "\
SELECT count(*)
FROM pg_logical_slot_peek_binary_changes($1::text::name, NULL, $4, VARIADIC $2::text[])
WHERE get_byte(data, 0) = ascii('I') AND $5
   OR get_byte(data, 0) = ascii('M')
      AND EXISTS (SELECT FROM unnest($3::text[]) AS prefix
                  WHERE position(convert_to(prefix, 'UTF8') || '\\x00'::bytea IN substr(data, 11)) = 1)";

/// How often to log the transactions that block the creation of a slot.
const BLOCKER_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// How long the creation of a slot on a replication connection may wait for one transaction. The
/// relay then retries.
const CREATE_LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// First server version with FAILOVER slots.
const FAILOVER_VERSION: i32 = 170_000;

const PID_AND_VERSION_SQL: &str = "\
SELECT pg_backend_pid(),
       current_setting('server_version_num')::integer";

/// Makes a waiting backend notice that its client is gone, so that an interrupted creation leaves
/// no slot that retains WAL.
const CHECK_CLIENT_SQL: &str = "SET client_connection_check_interval = '1s'";

/// How often [`wait_until_created`] looks at the slot.
const CREATION_POLL_INTERVAL: Duration = Duration::from_millis(250);

const WAL_ALIGNMENT_BYTES: u64 = 8;
/// How far an ordinary tag lies before the aligned position.
const TAG_OFFSET_BYTES: u64 = 1;
/// How far the tag for discarded receipts lies before the aligned position.
const NO_RECEIPTS_TAG_OFFSET_BYTES: u64 = 2;

/// One slot: columns of `pg_replication_slots`, of which an older server may lack some.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct SlotInfo {
    /// `None` for a physical slot, as is `database`.
    pub plugin: Option<String>,
    pub database: Option<String>,
    /// Whether the slot belongs to the connected database.
    pub is_here: bool,
    pub holder: Option<Holder>,
    /// `reserved`, `extended`, `unreserved` or `lost`; `None` while nothing is reserved.
    pub wal_status: Option<String>,
    /// Why the server invalidated the slot (PostgreSQL 17 and later).
    pub invalidation_reason: Option<String>,
    pub confirmed_flush_lsn: Option<Lsn>,
    pub restart_lsn: Option<Lsn>,
    /// Whether the slot is dropped when the connection that created it ends.
    pub temporary: bool,
    /// Whether the slot decodes prepared transactions at PREPARE.
    pub two_phase: bool,
    /// Whether the slot is enabled for synchronization to standbys (PostgreSQL 17 and later).
    pub failover: bool,
}

/// The backend that holds a slot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct Holder {
    /// The process on the database server. Messages must not suggest killing it, because a killed
    /// backend makes PostgreSQL restart.
    pub pid: i32,
    pub application_name: Option<String>,
    /// `None` for a Unix socket, and for another role's connection without `pg_monitor`.
    pub client_address: Option<String>,
    /// The time of the client's last status update by the client's clock, or `never`. `None`
    /// without `pg_monitor`.
    pub reported: Option<String>,
    /// Whether the walsender is decoding, in which case it may not have read the latest status
    /// updates.
    pub is_busy: bool,
}

/// Names the client, because an operator can stop it, and says that the PID is that of a server
/// process.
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
    /// Whether this is a pgoutput slot of the connected database, as a relay's slot must be.
    pub fn is_local_pgoutput(&self) -> bool {
        self.is_here && self.plugin.as_deref() == Some(PLUGIN)
    }

    /// Returns the backend that is still creating this logical slot, which has no position until
    /// then.
    fn creator(&self) -> Option<&Holder> {
        if self.is_local_pgoutput() && self.confirmed_flush_lsn.is_none() {
            self.holder.as_ref()
        } else {
            None
        }
    }

    /// Whether the slot has lost WAL that it needs, or was invalidated for another reason.
    pub fn is_lost(&self) -> bool {
        self.wal_status.as_deref() == Some("lost") || self.invalidation_reason.is_some()
    }
}

/// Looks up the slot `name`, in any database of the cluster.
#[boxed]
pub async fn describe(session: &SqlSession, name: &str) -> Result<Option<SlotInfo>, Failure> {
    Ok(session
        .read(
            &format!("reading slot `{name}`"),
            &DESCRIBE_SQL.replace("$is_busy$", IS_BUSY_SQL),
            &[&name],
        )
        .await?
        .pop())
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreatedSlot {
    /// The position from which the slot streams.
    pub position: Lsn,
    pub failover: bool,
}

/// Whether the session's role may create, read and drop slots.
pub async fn has_replication_privilege(session: &SqlSession) -> Result<bool, Failure> {
    let error_context = "checking privileges";
    let sql = "SELECT rolreplication OR rolsuper FROM pg_roles WHERE rolname = current_user";
    if session.query_one(error_context, sql, &[]).await?.get(0) {
        return Ok(true);
    }
    // Managed services grant the privilege through roles, so try a harmless call. The server checks
    // the privilege before it rejects the invalid arguments.
    let tried = session.batch(error_context, "SELECT pg_replication_slot_advance('', '0/0')").await;
    Ok(!tried.is_err_and(|it| it.is(SqlState::INSUFFICIENT_PRIVILEGE)))
}

/// Returns the statement that creates the slot on a server of this version (`server_version_num`).
pub fn create_sql(name: &str, server_version: i32) -> String {
    let failover = if server_version >= FAILOVER_VERSION { ", failover => true" } else { "" };
    format!(
        "SELECT lsn::text FROM pg_create_logical_replication_slot({}, '{PLUGIN}'{failover})",
        literal(name)
    )
}

/// Creates the slot `name` on `session`, with FAILOVER if the server supports it.
///
/// The server waits for open transactions in any database. Meanwhile, they are looked up on
/// `watcher`, a second SQL session, and logged. After `timeout`, the server cancels the creation
/// and leaves no slot, and the failure names the blocking transaction. `session` is consumed,
/// because its timeouts are changed.
///
/// `record_sql` is the caller's statement for recording that it has created the slot. It runs after
/// the creation, in the same request and transaction, so it needs no further message from this
/// process.
pub async fn create(
    session: SqlSession,
    watcher: &SqlSession,
    name: &str,
    timeout: Duration,
    record_sql: Option<&str>,
) -> Result<CreatedSlot, Failure> {
    let error_context = format!("creating slot `{name}`");
    let backend = session.query_one(&error_context, PID_AND_VERSION_SQL, &[]).await?;
    let pid: i32 = backend.get(0);
    let version: i32 = backend.get(1);

    // The server enforces the timeout, so that a half-created slot cannot outlive the relay. Zero
    // disables a timeout.
    let nonzero_timeout = timeout.max(Duration::from_millis(1));
    let limits = Limits::INHERITED.with_statement(nonzero_timeout).with_lock(Duration::ZERO);
    session.set_limits(&error_context, limits).await?;

    // A server on Windows rejects this setting, and then finishes the slot of an interrupted
    // client.
    drop(session.batch(&error_context, CHECK_CLIENT_SQL).await);

    let sql = format!("{}; {}", create_sql(name, version), record_sql.unwrap_or_default());
    let mut creating = pin!(session.query_text_rows(&error_context, Limits::INHERITED, &sql));
    let mut log_timer = interval_at(Instant::now() + BLOCKER_LOG_INTERVAL, BLOCKER_LOG_INTERVAL);
    let mut blockers: Vec<SlotCreationBlocker> = Vec::new();
    let outcome = loop {
        tokio::select! {
            outcome = &mut creating => break outcome,
            _ = log_timer.tick() => {
                // A failed lookup is ignored. If this function returned now, the server would still
                // create the slot, but the caller would not record it in the relay's stored state.
                let found = find_and_log_blockers(watcher, name, pid).await.unwrap_or_default();
                // A lookup just after the timeout finds nothing. The previous result is kept, so
                // that the error can name the blocker.
                if !found.is_empty() {
                    blockers = found;
                }
            }
        }
    };

    match outcome {
        Ok(rows) => {
            let position =
                rows.first().and_then(|row| row.get(0)).and_then(|text| text.parse().ok());
            Ok(CreatedSlot {
                position: position.unwrap_or(Lsn::ZERO),
                failover: version >= FAILOVER_VERSION,
            })
        }
        Err(failure) if failure.is(SqlState::QUERY_CANCELED) => {
            // The server answers this only after it has removed the half-created slot.
            session.batch(&error_context, "SELECT 1").await?;
            Err(creation_timeout_failure(name, timeout, blockers.first()))
        }
        Err(failure) => Err(failure),
    }
}

/// Waits while another backend is creating the slot `name`, and logs the transactions that block
/// it. Afterwards, the slot either has a position or does not exist.
#[boxed]
pub async fn wait_until_created(
    session: &SqlSession,
    name: &str,
    timeout: Duration,
) -> Result<(), Failure> {
    let began = Instant::now();
    let mut logged_at = began;
    loop {
        let slot = describe(session, name).await?;
        let Some(creator) = slot.as_ref().and_then(SlotInfo::creator) else { return Ok(()) };
        if logged_at.elapsed() >= BLOCKER_LOG_INTERVAL {
            find_and_log_blockers(session, name, creator.pid).await;
            logged_at = Instant::now();
        }
        if began.elapsed() >= timeout {
            let message = format!("slot `{name}` is still being created by {creator}");
            return Err(Failure::transient(message)
                .fix("end the open transactions that it waits for, and try again"));
        }
        sleep(CREATION_POLL_INTERVAL).await;
    }
}

/// Runs `sql`, which creates the slot `name`, on a replication connection. Blocks until it is done,
/// and returns the result row.
///
/// The server enforces `CREATE_LOCK_TIMEOUT`, because a waiting backend does not notice that its
/// client is gone, and would keep the half-created slot. Meanwhile, a task on `runtime` connects
/// with `settings` and `application_name`, and logs the blocking transactions.
pub fn create_on_replication_connection(
    connection: &mut Connection,
    name: &str,
    sql: &str,
    (settings, application_name, runtime): (&Settings, &str, &Handle),
) -> Result<Vec<Option<String>>, Failure> {
    let error_context = format!("create slot `{name}`");
    let pid_row = connection.query(&error_context, "SELECT pg_catalog.pg_backend_pid()")?.concat();
    let pid_text = pid_row.into_iter().flatten().next();
    let pid = pid_text.and_then(|text| text.parse().ok()).unwrap_or_default();
    connection
        .query(&error_context, &Limits::INHERITED.with_lock(CREATE_LOCK_TIMEOUT).session_sql())?;

    let settings = settings.clone();
    let watcher_name = application_name.to_owned();
    let slot = name.to_owned();
    let watching = runtime.spawn(async move {
        let mut log_timer =
            interval_at(Instant::now() + BLOCKER_LOG_INTERVAL, BLOCKER_LOG_INTERVAL);
        loop {
            log_timer.tick().await;
            let Ok(watcher) = connect(&settings, &watcher_name).await else { continue };
            // `None` means that the query has failed, after which the outer loop connects again.
            while find_and_log_blockers(&watcher, &slot, pid).await.is_some() {
                log_timer.tick().await;
            }
        }
    });

    // The client waits much longer, because the lock timeout applies to each blocking transaction
    // separately.
    let created = connection.query_with_timeout(&error_context, sql, CREATE_LOCK_TIMEOUT * 10);
    watching.abort();
    Ok(created?.pop().unwrap_or_default())
}

/// Returns the tagged form of `position`, which the relay confirms if the stored state does not
/// have that position yet.
pub fn tagged(position: Lsn) -> Lsn {
    Lsn::new(align_down(position).saturating_sub(TAG_OFFSET_BYTES))
}

/// Returns `position` with the 2-byte tag. The relay uses this tag if it has discarded receipts
/// instead of storing them, and has not recorded that loss in the stored state yet. The next
/// process can then learn of the loss from the slot.
pub fn tagged_without_receipts(position: Lsn) -> Lsn {
    Lsn::new(align_down(position).saturating_sub(NO_RECEIPTS_TAG_OFFSET_BYTES))
}

fn align_down(position: Lsn) -> u64 {
    position.as_u64() - position.as_u64() % WAL_ALIGNMENT_BYTES
}

/// Returns the distance, from 1 to 8 bytes, to the next higher aligned position.
fn bytes_to_next_aligned(position: Lsn) -> u64 {
    WAL_ALIGNMENT_BYTES - position.as_u64() % WAL_ALIGNMENT_BYTES
}

/// Whether `position` has the tag of [`tagged_without_receipts`].
pub fn lacks_receipts(position: Lsn) -> bool {
    bytes_to_next_aligned(position) == NO_RECEIPTS_TAG_OFFSET_BYTES
}

pub fn is_tagged(position: Lsn) -> bool {
    matches!(bytes_to_next_aligned(position), TAG_OFFSET_BYTES | NO_RECEIPTS_TAG_OFFSET_BYTES)
}

/// Returns the aligned position that a tagged one stands for. Any other position is returned
/// unchanged.
pub fn untagged(position: Lsn) -> Lsn {
    if is_tagged(position) { position.plus(bytes_to_next_aligned(position)) } else { position }
}

/// Returns a lower bound on the number of events in the slot, which is zero only if there are none.
/// It counts the logical messages with one of the `prefixes`, and inserted rows if
/// `include_inserts` is set.
pub async fn count_events(
    session: &SqlSession,
    source: &PostgresConfig,
    prefixes: &[String],
    include_inserts: bool,
) -> Result<u64, Failure> {
    let publication = escape_identifier(&source.publication);
    let mut options =
        vec!["proto_version", "1", "publication_names", &publication, "messages", "true"];
    if source.origin == Origin::None {
        options.extend(["origin", "none"]);
    }

    // The first changes usually contain an event. Only if they do not is the whole slot decoded.
    for max_changes in [Some(1000_i32), None] {
        let error_context = "counting pending events in the slot";
        let row = session
            .query_one(
                error_context,
                COUNT_EVENTS_SQL,
                &[&source.slot, &options, &prefixes, &max_changes, &include_inserts],
            )
            .await?;
        let events: i64 = row.get(0);
        if events > 0 {
            return Ok(events.unsigned_abs());
        }
    }
    Ok(0)
}

/// Drops the slot `name` if the SQL `condition` holds. Fails if a client is reading the slot.
pub async fn drop_slot(session: &SqlSession, name: &str, condition: &str) -> Result<(), Failure> {
    // A local commit keeps the statement from waiting for a synchronous standby.
    let sql = format!(
        "SET LOCAL synchronous_commit = local; SELECT pg_drop_replication_slot({}) WHERE {condition}",
        literal(name)
    );
    session
        .query_text_rows(&format!("dropping slot `{name}`"), Limits::INHERITED, &sql)
        .await
        .map(drop)
}
