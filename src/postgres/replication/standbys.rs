//! Asks the other hosts of the connection string whether a promotion would keep the slot, and whether one is a primary too.

use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use tracing::{info, warn};

use crate::postgres::client::{Settings, SqlSession, connect};
use crate::postgres::replication::quote::literal;
use crate::postgres::replication::slot;
use crate::primitives::advice::Advice;
use crate::primitives::failure::Failure;

/// For all questions to one host, so that a frozen one delays nothing else.
const PATIENCE: Duration = Duration::from_secs(3);

// By way of JSON, because PostgreSQL 16 and older lack some columns. A failover slot cannot be created on a standby, so one that
// is not synchronized remains from the server's time as the primary.
const SERVER: &str = "\
SELECT system_identifier::text AS system, pg_is_in_recovery() AS is_standby,
       extract(epoch FROM pg_postmaster_start_time())::text AS started,
       coalesce(current_setting('sync_replication_slots', true) = 'on', false) AS synchronizes,
       CASE WHEN slot IS NULL THEN 'missing'
            WHEN slot -> 'failover' = 'true' AND slot -> 'synced' = 'false' THEN 'stale'
            WHEN slot ->> 'wal_status' = 'lost' OR slot ->> 'invalidation_reason' IS NOT NULL THEN 'invalid'
            WHEN slot -> 'temporary' = 'true' THEN 'temporary'
            ELSE 'synchronized' END AS copy
FROM pg_control_system()
LEFT JOIN (SELECT to_jsonb(it) AS slot FROM pg_replication_slots AS it WHERE slot_name = $1::text::name) AS found ON true";

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct StandbySlot {
    /// `host:port/database`.
    pub server: String,
    pub copy: SlotCopy,
}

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
    system: String,
    /// Tells another server from another address of the same one.
    started: String,
    is_standby: bool,
    synchronizes: bool,
    copy: SlotCopy,
}

/// The copies of the slot `name`, which `primary` has. With `repairs`, drops a stale slot that synchronization will replace:
/// the primary's slot has everything that is not delivered.
pub async fn ask(
    primary: &SqlSession,
    settings: &Settings,
    name: &str,
    repairs: bool,
) -> Result<Vec<StandbySlot>, Failure> {
    let servers = settings.other_servers();
    if servers.is_empty() {
        return Ok(Vec::new());
    }
    let primary = &describe(primary, name).await?;
    let ask_one = async |server: &Settings| {
        let copy = timeout(PATIENCE, copy_on(server, primary, name, repairs)).await;
        let copy = copy.ok().and_then(Result::ok).unwrap_or(SlotCopy::Unknown);
        StandbySlot { server: server.to_string(), copy }
    };
    let mut answers = Vec::new();
    for server in &servers {
        answers.push(ask_one(server));
    }
    Ok(join_all(answers).await)
}

/// The other hosts that are primaries too, for a source without a slot.
pub async fn other_primaries(
    primary: &SqlSession,
    settings: &Settings,
) -> Result<Vec<StandbySlot>, Failure> {
    let mut servers = ask(primary, settings, "", false).await?;
    servers.retain(|it| it.copy == SlotCopy::Primary);
    Ok(servers)
}

async fn copy_on(
    server: &Settings,
    primary: &ServerRow,
    name: &str,
    repairs: bool,
) -> Result<SlotCopy, Failure> {
    let session = connect(server, "pgoutbox standby check").await?;
    let found = describe(&session, name).await?;
    if found.system != primary.system {
        return Ok(SlotCopy::Unknown);
    }
    if !found.is_standby {
        let is_same = found.started == primary.started;
        return Ok(if is_same { SlotCopy::Unknown } else { SlotCopy::Primary });
    }
    if repairs && found.copy == SlotCopy::Stale && found.synchronizes {
        match slot::drop_slot(&session, name, "pg_is_in_recovery()").await {
            Ok(()) => {
                info!(slot = name, %server, "dropped the former primary's slot, which blocked synchronization");
                return Ok(SlotCopy::Missing);
            }
            Err(failure) => {
                warn!(slot = name, %server, %failure, "cannot drop the former primary's slot");
            }
        }
    }
    Ok(found.copy)
}

async fn describe(session: &SqlSession, name: &str) -> Result<ServerRow, Failure> {
    let doing = "checking slot synchronization";
    session.read(doing, SERVER, &[&name]).await?.pop().ok_or_else(|| Failure::transient(doing))
}

impl StandbySlot {
    /// The problem and its fix, if the host is a second primary. The relay does not choose: the newer timeline may be a
    /// standby that was promoted for a test.
    pub fn split_brain(&self) -> Option<Advice> {
        let cause = format!(
            "`{}` is also a primary; events committed there are not delivered",
            self.server
        );
        let fix =
            "stop the primary that the application does not write to, or remove it from the URL";
        (self.copy == SlotCopy::Primary).then(|| Advice { cause, fix: fix.to_owned() })
    }

    /// Why a promotion would not keep the slot `name`, and the fix. `None` if it would, or that is unknown.
    pub fn problem(&self, name: &str) -> Option<Advice> {
        let (problem, fix) = match self.copy {
            SlotCopy::Synchronized | SlotCopy::Primary | SlotCopy::Unknown => return None,
            SlotCopy::Missing => (
                "has no copy of it",
                "set `sync_replication_slots = on` and `hot_standby_feedback = on` there (PostgreSQL 17+), with \
                 `primary_slot_name`, and a `dbname` in `primary_conninfo`".to_owned(),
            ),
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
        let cause = format!("standby `{}` {problem}", self.server);
        Some(Advice { cause, fix })
    }
}
