//! `pgoutbox recover`: from a slot that is lost, gone or not the relay's own to events that flow again.
//!
//! It changes one row: the next session of the relay begins with the tables, with what is not known to be published, and
//! makes its slot where they end. So a relay that runs or is halted goes on by itself, and a crash costs nothing.

use std::collections::BTreeMap;

use super::connection::{self, administrator};
use crate::config::{Config, Secret, SourceMode};
use crate::postgres::client::{Settings, SqlSession, functions};
use crate::postgres::poll::Recovery;
use crate::postgres::preflight::wrong_kind;
use crate::postgres::replication::publication;
use crate::postgres::replication::rows::Rows;
use crate::postgres::replication::slot::{self, Holder};
use crate::postgres::store::marker::{self, Marker, Published, StateFormat, TableState, Unsent};
use crate::primitives::failure::Failure;

pub struct RecoverOptions {
    /// The administrator's URL; without it, the relay's role connects.
    pub url: Option<Secret>,
    /// Backfills the rows that are not visible in this `pg_snapshot`.
    pub from: Option<String>,
    /// Treats all existing rows as sent.
    pub skip: bool,
    /// IDs of events to exclude.
    pub without: Vec<String>,
}

pub struct RecoverPlan<'a> {
    session: SqlSession,
    config: &'a Config,
    from: Option<String>,
    is_copy: bool,
    without: Vec<String>,
    holder: Option<Holder>,
    pub slot: &'a str,
    /// The rows to backfill.
    pub unsent: Unsent,
}

/// When the relay starts the recovery.
pub enum RecoveryStart {
    /// The running relay was forced to reconnect.
    Now,
    NextConnection,
}

/// Chooses the snapshot to recover from. `None` if a backfill is already pending or in progress.
pub async fn plan(
    config: &Config,
    options: RecoverOptions,
) -> Result<Option<RecoverPlan<'_>>, Failure> {
    let settings = Settings::of(config)?;
    let admin = administrator(&settings, options.url.as_ref())?;
    let session = connection::to_primary(config, &admin, "pgoutbox recover").await?;
    let (name, marker) = relay_marker(&session, config).await?;
    let server = marker::server(&session).await?;
    let is_known = marker.system_identifier == server.system_identifier
        || marker.home.is_some() && marker.home == server.home;
    if marker.polls && is_known && options.without.is_empty() {
        return Ok(None);
    }
    let slot = slot::describe(&session, name).await?;
    if let Some(failure) = slot.as_ref().and_then(|slot| wrong_kind(name, slot, &settings.dbname)) {
        return Err(failure);
    }
    let holder = own_reader(name, slot.and_then(|slot| slot.holder))?;
    // What was published by another server says nothing about the rows of this one.
    let published = marker.published.clone().filter(|_| is_known);
    let from = match &published {
        _ if options.skip || options.from.is_some() => {
            Some(functions::snapshot(&session, options.from.as_deref()).await?)
        }
        published => published.as_ref().map(|published| published.snapshot.clone()),
    };
    let published = from.clone().zip(published).map(|(snapshot, known)| {
        // Only of the stored one it is known when it was taken.
        let at = if snapshot == known.snapshot { known.at } else { format!("snapshot {snapshot}") };
        Published { snapshot, at, of: known.of }
    });
    let counted = Marker { published, ..marker };
    let unsent = Unsent::count(&session, &config.source, Some(&counted)).await?;
    let (is_copy, without) = (!is_known, options.without);
    Ok(Some(RecoverPlan { session, config, from, is_copy, without, holder, slot: name, unsent }))
}

/// Records the recovery request.
pub async fn apply(plan: RecoverPlan<'_>) -> Result<RecoveryStart, Failure> {
    let RecoverPlan { session, config, from, is_copy, without, holder, slot, .. } = plan;
    let only = wanted(&session, config, &without).await?;
    Recovery { from, is_copy, only }.write(&session, slot).await?;
    let Some(Holder { pid, .. }) = holder else { return Ok(RecoveryStart::NextConnection) };
    // The relay reads its stored state whenever it connects.
    functions::terminate_backend(&session, "forcing the relay to reconnect", pid).await?;
    Ok(RecoveryStart::Now)
}

/// Conditions that leave out what is not wanted, by the tables' names in SQL.
async fn wanted(
    session: &SqlSession,
    config: &Config,
    without: &[String],
) -> Result<BTreeMap<String, String>, Failure> {
    let mut wanted = BTreeMap::new();
    for table in publication::tables(session, &config.source).await? {
        let rows = Rows::describe(session, &config.source, &table).await?;
        let others: Vec<_> = without.iter().map(|id| rows.other_than(id)).collect();
        if !others.is_empty() {
            wanted.insert(rows.table.sql(), others.join(" AND "));
        }
    }
    Ok(wanted)
}

/// The relay's name in `pgoutbox.relay`, and what that says.
async fn relay_marker<'a>(
    session: &SqlSession,
    config: &'a Config,
) -> Result<(&'a str, Marker), Failure> {
    let name = match (&config.source.slot, config.source.mode) {
        (Some(name), SourceMode::Wal) => name,
        (_, SourceMode::Table) => {
            return Err(Failure::definite("nothing to recover: a polling relay has no slot"));
        }
        (None, _) => {
            return Err(Failure::definite(
                "nothing to recover: without `slot`, the relay uses a temporary slot",
            ));
        }
    };
    StateFormat::require_current(session, name).await?;
    let states = marker::table_states(session).await?;
    let is_ready = states.iter().all(|(_, state)| *state == TableState::Ready);
    match marker::read(session, name).await?.filter(|_| is_ready) {
        Some(marker) => Ok((name, marker)),
        None => {
            let message = format!("`pgoutbox.relay` has no relay with slot `{name}`");
            Err(Failure::fixable(message).fix("`pgoutbox init`"))
        }
    }
}

/// The process that holds the slot for a relay; fails if it is anybody else's.
fn own_reader(name: &str, holder: Option<Holder>) -> Result<Option<Holder>, Failure> {
    let Some(holder) = holder else { return Ok(None) };
    let application = holder.application_name.as_deref().unwrap_or("no application name");
    if application.starts_with("pgoutbox:") {
        return Ok(Some(holder));
    }
    let message = format!("slot `{name}` is in use by pid {} ({application})", holder.pid);
    Err(Failure::fixable(message).fix("stop that process first"))
}
