//! Checks whether a database role can use logical replication. If it cannot, `run --url` and `tail`
//! fall back to the preview, before they have created anything.

use pgoutbox_config::{Config, PostgresConfig, SourceMode};
use pgoutbox_postgres::preflight::{self, Context};
use pgoutbox_postgres_client::{self as client, Settings};
use pgoutbox_postgres_table::CatalogCache;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::{Finding, Level, Remedy};

use super::check;

/// Returns why the database role of `config` cannot stream from a new slot, with the fix, or `None`
/// if it can. `config` must be in WAL mode.
pub(super) async fn obstacle(config: &Config<PostgresConfig>) -> Result<Option<Failure>, Failure> {
    let settings = Settings::from_config(config)?;
    // A failure to connect is returned as the reason instead of as an error, because WAL mode
    // rejects a connection pooler that the preview can still use.
    let session = match client::connect(&settings, "pgoutbox check").await {
        Ok(session) => session,
        Err(failure) => return Ok(Some(failure)),
    };
    let context = Context {
        config,
        settings: &settings,
        session: &session,
        catalog_cache: &CatalogCache::default(),
    };
    let is_error = |finding: &Finding| finding.severity == Level::Error;

    let mut findings = vec![preflight::check_server(&session, &settings, SourceMode::Wal).await?];
    if !findings.iter().any(is_error) {
        let existing_slot = None;
        findings
            .extend(preflight::server::check_replication_settings(&context, existing_slot).await?);
        let mut login = check::check_replication_connection(&context).await;
        // If the login failed only for lack of the privilege, replace the server's error with a
        // shorter explanation.
        if matches!(login.remedy, Some(Remedy::GrantReplication(_))) {
            login.subject = format!("role `{}`", settings.user);
            login.message = "lacks the REPLICATION privilege".to_owned();
        }
        findings.push(login);
    }

    preflight::adapt_fixes_to_provider(&mut findings, &session).await;
    Ok(findings.iter().find(|finding| is_error(finding)).map(Finding::to_failure))
}
