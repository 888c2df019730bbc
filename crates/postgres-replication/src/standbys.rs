//! Checks the other hosts of the connection string: whether the slot would survive their promotion,
//! and whether one of them is a second primary. A *standby* is a database server here.

mod prerequisites;

use std::time::Duration;

use futures_util::future::join_all;
use pgoutbox_postgres_client::{Settings, SqlSession, connect};
use pgoutbox_primitives::advice::Advice;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{info, warn};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use self::prerequisites::{Prerequisite, StandbySettings};
use crate::quote::literal;
use crate::slot;

/// Limits the whole check of one host, so that an unresponsive host delays nothing else.
const HOST_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns a [`ServerRow`] for the slot `$1`. It reads the slot as JSON, because PostgreSQL 16 and
/// older lack some columns.
///
/// A standby gets failover slots only by synchronization. If it has a failover slot that is not
/// `synced`, that slot must be left over from when the server was the primary, and the query
/// reports it as `stale`.
const SERVER_SQL: &str = "\
SELECT system_identifier::text AS system, pg_is_in_recovery() AS is_standby,
       extract(epoch FROM pg_postmaster_start_time())::text AS started,
       coalesce(slot -> 'synced' = 'true', false) AS is_native_copy,
       CASE WHEN slot IS NULL THEN 'missing'
            WHEN slot -> 'failover' = 'true' AND slot -> 'synced' = 'false' THEN 'stale'
            WHEN slot ->> 'wal_status' = 'lost' OR slot ->> 'invalidation_reason' IS NOT NULL THEN 'invalid'
            WHEN slot -> 'temporary' = 'true' THEN 'temporary'
            ELSE 'synchronized' END AS copy
FROM pg_control_system()
LEFT JOIN (SELECT to_jsonb(it) AS slot FROM pg_replication_slots AS it
           WHERE slot_name = $1::text::name AND database = current_database()) AS found ON true";

/// The state of the relay's slot on one other host.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct StandbySlot {
    /// `host:port/database`.
    pub server: String,
    pub copy: SlotCopy,
    /// What the host lacks to create a copy, or to keep its copy up to date.
    #[serde(skip)]
    unmet: Vec<Prerequisite>,
}

/// The state of a host's copy of the slot, or the reason why the question does not apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum SlotCopy {
    Synchronized,
    Missing,
    /// Synchronization has begun, but a promotion would drop the copy.
    Temporary,
    Invalid,
    /// The former primary's own slot. It never advances, and blocks synchronization.
    Stale,
    /// The host is a second primary of this cluster. Events committed there are not read.
    Primary,
    /// The host does not answer, or is not a standby of this primary.
    Unknown,
}

#[derive(Deserialize)]
struct ServerRow {
    /// The cluster's system identifier, which a primary shares with its standbys.
    system: String,
    /// The postmaster's start time. It distinguishes a second primary from a second address of the
    /// same server.
    started: String,
    is_standby: bool,
    /// Whether PostgreSQL's own synchronization has created the slot, and not a tool such as
    /// Patroni.
    is_native_copy: bool,
    copy: SlotCopy,
}

/// Returns the state of the primary's slot `name` on each other host. With `drop_stale`, it drops a
/// stale slot that synchronization will replace. That is safe, because the primary's slot has all
/// undelivered events.
#[boxed]
pub async fn check_slot_copies(
    primary: &SqlSession,
    settings: &Settings,
    name: &str,
    drop_stale: bool,
) -> Result<Vec<StandbySlot>, Failure> {
    let servers = settings.other_servers();
    if servers.is_empty() {
        return Ok(Vec::new());
    }

    let primary = &describe_server(primary, name).await?;
    let check_host = async |server: &Settings| {
        let check = check_slot_copy(server, primary, name, drop_stale);
        let found = timeout(HOST_CHECK_TIMEOUT, check).await.ok().and_then(Result::ok);
        let (copy, unmet) = found.unwrap_or((SlotCopy::Unknown, Vec::new()));
        StandbySlot { server: server.to_string(), copy, unmet }
    };

    let mut checks = Vec::new();
    for server in &servers {
        checks.push(check_host(server));
    }
    Ok(join_all(checks).await)
}

/// Returns the other hosts that are primaries too. This works without a slot.
#[boxed]
pub async fn other_primaries(
    primary: &SqlSession,
    settings: &Settings,
) -> Result<Vec<StandbySlot>, Failure> {
    let no_slot = "";
    let drop_stale = false;
    let mut servers = check_slot_copies(primary, settings, no_slot, drop_stale).await?;
    servers.retain(|it| it.copy == SlotCopy::Primary);
    Ok(servers)
}

/// Connects to `server`, and does the work of [`check_slot_copies`] for that host. Returns the
/// state of its copy, and its unmet prerequisites.
async fn check_slot_copy(
    server: &Settings,
    primary: &ServerRow,
    name: &str,
    drop_stale: bool,
) -> Result<(SlotCopy, Vec<Prerequisite>), Failure> {
    let session = connect(server, "pgoutbox standby check").await?;
    let found = describe_server(&session, name).await?;
    if found.system != primary.system {
        return Ok((SlotCopy::Unknown, Vec::new()));
    }
    if !found.is_standby {
        let is_same = found.started == primary.started;
        let copy = if is_same { SlotCopy::Unknown } else { SlotCopy::Primary };
        return Ok((copy, Vec::new()));
    }

    let settings = StandbySettings::read(&session).await?;
    if drop_stale && found.copy == SlotCopy::Stale && settings.synchronizes {
        // The SQL condition keeps the slot if the standby has been promoted since it was checked.
        match slot::drop_slot(&session, name, "pg_is_in_recovery()").await {
            Ok(()) => {
                info!(slot = name, %server, "dropped the former primary's slot, which blocked synchronization");
                return Ok((SlotCopy::Missing, settings.unmet()));
            }
            Err(failure) => {
                warn!(slot = name, %server, %failure, "cannot drop the former primary's slot");
            }
        }
    }

    // A copy that another tool maintains does not depend on PostgreSQL's synchronization.
    let needs_synchronization = found.copy == SlotCopy::Missing || found.is_native_copy;
    let mut unmet = if needs_synchronization { settings.unmet() } else { Vec::new() };
    if found.is_native_copy {
        // The copy proves that the server knows a database. RDS has its own setting for that.
        unmet.retain(|it| *it != Prerequisite::Dbname);
    }
    Ok((found.copy, unmet))
}

async fn describe_server(session: &SqlSession, name: &str) -> Result<ServerRow, Failure> {
    let error_context = "checking slot synchronization";
    session
        .read(error_context, SERVER_SQL, &[&name])
        .await?
        .pop()
        .ok_or_else(|| Failure::transient(error_context))
}

impl StandbySlot {
    /// Returns the problem and its fix if the host is a second primary. The relay does not choose
    /// between primaries, because the one with the newer timeline may be a standby that was
    /// promoted for a test.
    pub fn split_brain(&self) -> Option<Advice> {
        let cause = format!(
            "`{}` is also a primary; events committed there are not delivered",
            self.server
        );
        let fix =
            "stop the primary that the application does not write to, or remove it from the URL";
        (self.copy == SlotCopy::Primary).then(|| Advice { cause, fix: fix.to_owned() })
    }

    /// Whether the host is a standby that must be restarted with another `wal_level`.
    pub fn lacks_wal_level(&self) -> bool {
        self.unmet.contains(&Prerequisite::WalLevel)
    }

    /// Returns why a promotion would lose the slot `name` or its position, and the fix. `None` if
    /// the slot would survive, or that is unknown.
    pub fn failover_problem(&self, name: &str) -> Option<Advice> {
        let (problem, fix) = match self.copy {
            SlotCopy::Primary | SlotCopy::Unknown => return None,
            SlotCopy::Synchronized if self.unmet.is_empty() => return None,
            SlotCopy::Synchronized => (
                "has a copy that PostgreSQL does not keep up to date by itself",
                prerequisites::fix(&self.unmet),
            ),
            SlotCopy::Missing => ("has no copy of it", prerequisites::fix(&self.unmet)),
            SlotCopy::Temporary => (
                "has only a temporary copy, which a promotion drops",
                "keep the relay running and the database writing until the copy becomes permanent".to_owned(),
            ),
            SlotCopy::Invalid => (
                "has an invalidated copy",
                "set `hot_standby_feedback = on` there, and raise `max_slot_wal_keep_size`; the copy is then recreated".to_owned(),
            ),
            SlotCopy::Stale => (
                "still has its own slot from its time as the primary, which retains WAL and blocks synchronization",
                format!("on that standby: `SELECT pg_drop_replication_slot({})`", literal(name)),
            ),
        };
        let mut cause = format!("standby `{}` {problem}", self.server);
        if !self.unmet.is_empty() {
            cause.push_str("; it lacks ");
            cause.push_str(&prerequisites::names(&self.unmet));
        }
        Some(Advice { cause, fix })
    }
}
