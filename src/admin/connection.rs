//! Opens the SQL session of a command.

use crate::config::{Config, PostgresConfig, Secret};
use crate::postgres::client::{Settings, SqlSession, connect};
use crate::postgres::preflight::suitable_server;
use crate::postgres::replication::slot;
use crate::postgres::shards;
use crate::postgres::store::StateFormat;
use crate::primitives::failure::{Class, Failure};

/// Who connects: the administrator of `--url`, if it is given, or else the relay's own role.
pub(super) fn administrator(
    settings: &Settings,
    url: Option<&Secret>,
) -> Result<Settings, Failure> {
    let admin = match url {
        Some(url) => Settings {
            may_be_pooled: settings.may_be_pooled,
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

/// A session of the relay's role, if it may manage slots and the administrator may not.
pub(super) async fn for_slots(
    admin: &SqlSession,
    relay: &Settings,
    application_name: &str,
) -> Result<Option<SqlSession>, Failure> {
    if slot::is_permitted(admin).await? {
        return Ok(None);
    }
    let Ok(session) = connect(relay, application_name).await else { return Ok(None) };
    // `--url` may name another server, such as a copy with the same slot name.
    let (doing, sql) = ("identifying the server", "SELECT pg_postmaster_start_time()::text");
    let started: String = admin.query_one(doing, sql, &[]).await?.get(0);
    let is_same = session.query_one(doing, sql, &[]).await?.get::<_, &str>(0) == started;
    Ok((is_same && slot::is_permitted(&session).await?).then_some(session))
}

/// Connects to the primary, even if it can no longer serve a relay. Fails on a standby.
pub(super) async fn to_primary(
    config: &Config<PostgresConfig>,
    settings: &Settings,
    application_name: &str,
) -> Result<SqlSession, Failure> {
    let session = connect(settings, application_name).await?;
    let server = suitable_server(&session, settings, config.source.mode).await?;
    if server.class == Class::Transient {
        return Err(server.failure());
    }
    Ok(session)
}

/// Connects and checks that the relay's stored state, if it has any, is in the current format and has this many shards.
pub(super) async fn to_state(
    config: &Config<PostgresConfig>,
    settings: &Settings,
    application_name: &str,
) -> Result<SqlSession, Failure> {
    let session = connect(settings, application_name).await?;
    if let Some(slot) = &config.source.slot {
        StateFormat::require_current(&session, slot).await?;
    }
    shards::verify_count(&session, &config.source).await?;
    Ok(session)
}
