//! Opens the SQL sessions of the administrative commands.
//!
//! An administrator's URL must name the configured database, but may lead to a different server.

use std::time::Duration;

use pgoutbox_config::{Config, PostgresConfig, Secret};
use pgoutbox_postgres::preflight::check_server;
use pgoutbox_postgres_client::{Settings, SqlSession, connect};
use pgoutbox_postgres_replication::slot;
use pgoutbox_postgres_store::{format, shards};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use tokio::time::timeout;

/// The timeout for [`other_server_warning`]. It limits the delay if the configured address is
/// unreachable from the administrator's machine.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the connection settings of the administrator's `url`, or the relay's own `settings` if
/// there is none.
pub(super) fn admin_settings(
    settings: &Settings,
    url: Option<&Secret>,
) -> Result<Settings, Failure> {
    let admin = match url {
        Some(url) => Settings {
            // The administrator may connect through a connection pooler if the relay may.
            may_be_pooled: settings.may_be_pooled,
            // The URL has to bring its own password, so none is passed separately.
            ..Settings::parse(url.expose(), None)?
        },
        None => settings.clone(),
    };
    if admin.dbname != settings.dbname {
        return Err(Failure::configuration(format!(
            "`--url` specifies database `{}`, but the configuration specifies `{}`",
            admin.dbname, settings.dbname
        )));
    }
    Ok(admin)
}

/// Opens an SQL session as the relay's role, if that role may manage replication slots and the
/// administrator may not. Returns `None` if the caller should use the session `admin`.
pub(super) async fn open_for_slots(
    admin: &SqlSession,
    relay: &Settings,
    application_name: &str,
) -> Result<Option<SqlSession>, Failure> {
    if slot::has_replication_privilege(admin).await? {
        return Ok(None);
    }
    let Ok(session) = connect(relay, application_name).await else { return Ok(None) };
    // `--url` may name another server, such as a copy with the same slot name.
    let is_same = is_same_server(admin, &session).await?;
    Ok((is_same && slot::has_replication_privilege(&session).await?).then_some(session))
}

/// Returns a warning if the administrator's `url` leads to another server than the configuration
/// does, such as production instead of staging. Different addresses can lead to one server, so
/// there is no warning unless both answer.
#[boxed]
pub async fn other_server_warning(config: &Config<PostgresConfig>, url: &Secret) -> Option<String> {
    let relay = Settings::from_config(config).ok()?;
    let admin = admin_settings(&relay, Some(url)).ok()?;
    if admin.to_string() == relay.to_string() {
        return None;
    }
    let compare = async {
        let relay_session = connect(&relay, "pgoutbox").await?;
        let admin_session = connect(&admin, "pgoutbox").await?;
        is_same_server(&admin_session, &relay_session).await
    };
    let Ok(Ok(is_same)) = timeout(COMPARISON_TIMEOUT, Box::pin(compare)).await else { return None };
    (!is_same).then(|| {
        format!(
            "`--url` names {admin}, which is not the server of the configuration ({relay}); the command applies to {admin}"
        )
    })
}

/// Returns whether both sessions are connected to the same server. It compares the start times,
/// because a physical copy has the same system identifier.
async fn is_same_server(first: &SqlSession, second: &SqlSession) -> Result<bool, Failure> {
    let doing = "identifying the server";
    let sql = "SELECT pg_postmaster_start_time()::text";
    let first_start: String = first.query_one(doing, sql, &[]).await?.get(0);
    let second_start: String = second.query_one(doing, sql, &[]).await?.get(0);
    Ok(first_start == second_start)
}

/// Connects to the primary, and fails on a standby. Other problems that would keep a relay from
/// starting, such as the wrong `wal_level`, are ignored.
pub(super) async fn open_primary(
    config: &Config<PostgresConfig>,
    settings: &Settings,
    application_name: &str,
) -> Result<SqlSession, Failure> {
    let session = connect(settings, application_name).await?;
    let finding = check_server(&session, settings, config.source.mode).await?;
    // The only transient finding is that the server is a standby, which may yet be promoted.
    if finding.class == FailureClass::Transient {
        return Err(finding.to_failure());
    }
    Ok(session)
}

/// Connects for a command that uses the relay's stored state. Fails if that state exists, but is
/// not in the current format or has a different number of shards than the configuration.
pub(super) async fn open_for_state(
    config: &Config<PostgresConfig>,
    settings: &Settings,
    application_name: &str,
) -> Result<SqlSession, Failure> {
    let session = connect(settings, application_name).await?;
    if let Some(slot) = &config.source.slot {
        format::require_current(&session, slot).await?;
    }
    shards::verify_count(&session, &config.source).await?;
    Ok(session)
}
