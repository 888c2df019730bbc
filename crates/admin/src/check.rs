//! Implements `pgoutbox check`, which examines the source, the routes and the sinks, and returns
//! all findings.
//!
//! `pgoutbox run` performs only the checks in the first row, and stops at the first error:
//!
//! | Checks | `run` | `check` |
//! |---|---|---|
//! | [`preflight()`]: what a relay needs from PostgreSQL to start | ✓ | ✓ |
//! | [`doctor`]: database settings that would cause trouble later | | ✓ |
//! | [`sinks`]: brokers, topics, bindings and queues, routes | | ✓ |
//!
//! A check that depends on a failed one is skipped, so that each cause is reported once.
//!
//! The module `rows` reads a sample of the outbox rows, against which the routes are checked. The
//! *sampled destinations* are those to which these rows would go. The modules `kafka` and
//! `rabbitmq` each check one sink, which `checked_sink` describes to them, and `schemas` checks the
//! routes' payload schemas.

mod doctor;
mod key_order;
mod cloudevents;
mod checked_sink;
mod kafka;
mod rabbitmq;
mod schemas;
mod sinks;
mod rows;

use std::time::Duration;

pub use kafka::compacted_topics;
use pgoutbox_config::{Config, PostgresConfig, SourceConfig, SourceMode};
use pgoutbox_net::tls::{expired_certificate_failure, server_config};
use pgoutbox_outbox::Shape;
pub use pgoutbox_postgres::preflight::login::check_replication_connection;
use pgoutbox_postgres::preflight::{
    Context, Preflight, PreflightPurpose, adapt_fixes_to_provider, make_fixes_send_existing_rows,
    polling, preflight,
};
use pgoutbox_postgres_client::{Settings, SqlSession, SslMode};
use pgoutbox_postgres_table::CatalogCache;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::{Finding, drop_consequences_of_holds};
pub(super) use sinks::RowSample;

/// Runs all checks. Problems are returned as findings, so this fails only if the configuration
/// cannot be used.
#[boxed]
pub async fn run_all(config: &Config) -> Result<Vec<Finding>, Failure> {
    let (source_findings, sample) = match &config.source {
        SourceConfig::Postgres(source) => check_postgres(&config.for_postgres(source)).await?,
        #[cfg(feature = "cassandra")]
        SourceConfig::Cassandra(source) => super::cassandra::check(config, source).await,
    };

    let columns = sample.shapes.iter().flat_map(|it| &it.columns).map(|it| it.name.as_str());
    let mut config_findings = super::validate::warnings(config, &Vec::from_iter(columns));
    if let Err(failure) = config.require_sinks() {
        config_findings.push(Finding::from_failure("configuration", &failure));
    }
    if let Some(tls_files) = &config.http_tls {
        if let Err(failure) = server_config(tls_files) {
            config_findings.push(Finding::from_failure("HTTP endpoint", &failure));
        }
        if let Some(expired) = expired_certificate_failure(tls_files) {
            let warning = Finding::warning("HTTP endpoint", expired.to_string());
            config_findings.push(warning.fix(expired.known_fix().unwrap_or_default()));
        }
    }

    let sink_findings = sinks::check(config, sample).await?;
    let mut findings = [source_findings, config_findings, sink_findings].concat();
    // A column hold can fail several checks. Report each hold only once.
    drop_consequences_of_holds(&mut findings);
    Ok(findings)
}

/// Warns of routes that may split an ordering key over several destinations or partitions, or whose
/// CloudEvents `source` is invalid. This needs no connection. `shapes` describes the tables whose
/// columns are known.
pub(super) fn check_routes(config: &Config, shapes: &[Shape]) -> Vec<Finding> {
    key_order::split_key_warnings(config, shapes)
        .into_iter()
        .chain(cloudevents::invalid_sources(config))
        .collect()
}

/// Checks PostgreSQL for each selected shard, and samples the outbox rows for the checks of the
/// sinks.
async fn check_postgres(
    config: &Config<PostgresConfig>,
) -> Result<(Vec<Finding>, RowSample), Failure> {
    let settings = Settings::from_config(config)?;
    let mut findings = Vec::new();
    let mut session = None;
    // The rows are sampled with the last shard's catalog cache and SQL session.
    let mut catalog_cache = CatalogCache::default();
    for shard in config.selected_shards() {
        // A starting relay tolerates a column that the table lacks, because the rows that wait in
        // the WAL may still have it. The purpose `Validate` asks whether future rows can be
        // delivered, so it reports such a column as an error.
        let (preflight, shard_session) =
            Box::pin(preflight(&shard, &settings, PreflightPurpose::Validate)).await?;
        let mut found =
            Box::pin(check_shard(&shard, &settings, &preflight, shard_session.as_ref())).await;
        // Most findings are the same for all shards.
        found.retain(|finding| !findings.contains(finding));
        findings.extend(found);
        session = shard_session;
        catalog_cache = preflight.catalog_cache;
        // This shard could not connect, and the others use the same connection settings.
        if session.is_none() {
            break;
        }
    }
    let Some(session) = session else { return Ok((findings, RowSample::default())) };
    let context =
        Context { config, settings: &settings, session: &session, catalog_cache: &catalog_cache };
    Ok((findings, rows::sample(&context).await))
}

/// Returns the findings of `preflight` for one relay or shard, and those of the further checks.
/// `session` is `None` if the preflight could not connect.
async fn check_shard(
    config: &Config<PostgresConfig>,
    settings: &Settings,
    preflight: &Preflight,
    session: Option<&SqlSession>,
) -> Vec<Finding> {
    // This is set if the relay is configured to poll, but must first read the rest of its slot.
    let slot_to_finish = preflight.slot_to_finish(&config.source);
    let Preflight { slot, members, is_outside_set, catalog_cache, .. } = preflight;
    let mut findings = preflight.findings.clone();
    findings.extend(unverified_server_warning(settings));
    // Report the shards of the set that are not running, and a `reshard` that has not finished.
    let set_status = members.status().unwrap_or_default();
    for advice in
        set_status.inactive_shards_advice().into_iter().chain(set_status.unfinished_reshard())
    {
        findings.push(Finding::from_advice("shards", advice));
    }

    // The remaining checks are skipped for a shard that is not an active member of its set. They
    // are also skipped if the SQL session could not be opened: most need that session, and a
    // replication connection would fail for the same reason.
    if !is_outside_set && let Some(session) = session {
        let context = Context { config, settings, session, catalog_cache };
        match config.source.mode {
            SourceMode::Wal => {
                findings.extend(doctor::check_wal_mode(&context, slot.as_ref()).await);
            }
            SourceMode::Table => {
                // If a trigger notifies the poller of inserts, check that its notifications arrive.
                findings.extend(polling::check_wakeup_trigger(&context).await);
                findings.extend(doctor::check_polling_mode(&context, slot_to_finish).await);
            }
        }
        findings.extend(doctor::check_any_mode(&context).await);
        adapt_fixes_to_provider(&mut findings, session).await;
        if preflight.has_added_tables(&config.source) {
            make_fixes_send_existing_rows(&mut findings);
        }
    }
    findings
}

/// Awaits `operation`, or returns a transient failure once `limit` has passed.
async fn with_timeout<T>(
    limit: Duration,
    operation: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    match tokio::time::timeout(limit, operation).await {
        Ok(result) => result,
        Err(_) => Err(Failure::transient(format!("no response within {} s", limit.as_secs()))),
    }
}

/// Warns if TLS does not verify the identity of a remote server. Anyone on the network path could
/// then pose as the server, and read or change what the relay reads.
fn unverified_server_warning(settings: &Settings) -> Option<Finding> {
    let (host, _) = settings.servers().find(|(host, _)| !host.is_local())?;
    let mode = settings.encryption.mode.name();
    let message = format!("`sslmode={mode}` does not verify that the server is `{host}`");
    let warning = Finding::warning("connection", message).fix(
        "add `sslmode=verify-full` to `source.postgres.url`, and `sslrootcert=/path/to/ca.pem` if \
         the CA is not in the system trust store",
    );
    (settings.encryption.mode != SslMode::VerifyFull).then_some(warning)
}
