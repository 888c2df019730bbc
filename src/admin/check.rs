//! What is checked before anything is read: by `run`, which stops at the first error, and by `check`, which prints a
//! line for each finding and checks much more.
//!
//! | | `run` | `check` |
//! |---|---|---|
//! | [`preflight()`]: PostgreSQL, as far as a start needs it | ✓ | ✓ |
//! | [`doctor`]: what would cause trouble later | | ✓ |
//! | [`sinks`]: brokers, topics, bindings and queues, routes | | ✓ |
//!
//! A question that cannot be answered because an earlier one failed is left out: one line per cause.

mod doctor;
mod scatter;
mod cloudevents;
mod surveyed;
mod kafka;
mod rabbitmq;
mod schemas;
mod sinks;
mod rows;

pub use doctor::replication_connection;
pub use kafka::compacted;
pub(super) use sinks::RowSample;

use std::time::Duration;

use crate::config::{Config, PostgresConfig, SourceConfig, SourceMode};
use crate::net::tls::{expiry, server_config};
use crate::outbox::Shape;
use crate::postgres::client::{Settings, SqlSession, SslMode};
use crate::postgres::preflight::{Context, Preflight, Reading, polling, preflight, reword};
use crate::primitives::failure::Failure;
use crate::report::finding::Finding;

/// Everything there is to check. Fails only where the configuration cannot be used.
pub async fn everything(config: &Config) -> Result<Vec<Finding>, Failure> {
    let (findings, sample) = match &config.source {
        SourceConfig::Postgres(source) => postgres(&config.for_postgres(source)).await?,
        #[cfg(feature = "cassandra")]
        SourceConfig::Cassandra(source) => super::cassandra::check(config, source).await,
    };
    let columns = sample.shapes.iter().flat_map(|it| &it.columns).map(|it| it.name.as_str());
    let mut own = super::validate::warnings(config, &Vec::from_iter(columns));
    let certificate = config.http_tls.as_ref().and_then(|files| server_config(files).err());
    own.extend(certificate.map(|failure| Finding::from_failure("HTTP endpoint", &failure)));
    let expired = config.http_tls.as_ref().and_then(expiry);
    own.extend(expired.map(|it| {
        Finding::warning("HTTP endpoint", it.to_string()).fix(it.known_fix().unwrap_or_default())
    }));
    Ok([findings, own, sinks::ask(config, sample).await?].concat())
}

/// What the routes alone show. `shapes` are the tables whose columns are known.
pub(super) fn of_routes(config: &Config, shapes: &[Shape]) -> Vec<Finding> {
    scatter::scatters(config, shapes)
        .into_iter()
        .chain(cloudevents::invalid_sources(config))
        .collect()
}

async fn postgres(config: &Config<PostgresConfig>) -> Result<(Vec<Finding>, RowSample), Failure> {
    let settings = Settings::of(config)?;
    let mut findings = Vec::new();
    let mut session = None;
    for shard in config.selected_shards() {
        let (mut found, connected) = Box::pin(database(&shard, &settings)).await?;
        // Most findings are the same for all shards.
        found.retain(|finding| !findings.contains(finding));
        findings.extend(found);
        session = connected;
        if session.is_none() {
            break;
        }
    }
    let Some(session) = session else { return Ok((findings, RowSample::default())) };
    Ok((findings, rows::sample(config, &session).await))
}

/// The findings about PostgreSQL for one relay or shard, and the session, if it could connect.
async fn database(
    config: &Config<PostgresConfig>,
    settings: &Settings,
) -> Result<(Vec<Finding>, Option<SqlSession>), Failure> {
    let (preflight, session) = preflight(config, settings, Reading::New).await?;
    let Preflight { mut findings, slot, members, is_outside_set, .. } = preflight;
    findings.extend(unverified(settings));
    let set = members.status().unwrap_or_default();
    for advice in set.inactivity().into_iter().chain(set.unfinished_reshard()) {
        findings.push(Finding::from_advice("shards", advice));
    }
    // Where the ordinary connection fails, the replication connection only fails again.
    if let Some(session) = session.as_ref().filter(|_| !is_outside_set) {
        let context = Context { config, settings, session };
        match config.source.mode {
            SourceMode::Wal => findings.extend(doctor::ask(&context, slot.as_ref()).await),
            SourceMode::Table => {
                findings.extend(polling::wakeup(&context).await);
                findings.extend(doctor::without_slot(&context).await);
            }
        }
        findings.extend(doctor::in_any_mode(&context).await);
        reword(&mut findings, session).await;
    }
    Ok((findings, session))
}

/// The answer to `question`, or that there was none in time.
async fn within<T>(
    limit: Duration,
    question: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let answer = tokio::time::timeout(limit, question).await;
    let late = |_| Err(Failure::transient(format!("no response within {} s", limit.as_secs())));
    answer.unwrap_or_else(late)
}

/// Whoever is on the way to the server can pose as it, and so read and change what the relay reads.
fn unverified(settings: &Settings) -> Option<Finding> {
    let (host, _) = settings.servers().find(|(host, _)| !host.is_local())?;
    let mode = settings.encryption.mode.name();
    let message = format!("`sslmode={mode}` does not verify that the server is `{host}`");
    let warning = Finding::warning("connection", message).fix(
        "add `sslmode=verify-full` to `source.postgres.url`, and `sslrootcert=/path/to/ca.pem` if \
         the CA is not in the system trust store",
    );
    (settings.encryption.mode != SslMode::VerifyFull).then_some(warning)
}
