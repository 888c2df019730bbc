//! Finds out why `pgoutbox wait` timed out. It checks the database and the brokers, and does not
//! contact the relay.

use std::time::Duration;

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_postgres::preflight::{PreflightPurpose, preflight};
use pgoutbox_postgres_client::Settings;
use pgoutbox_postgres_store::RelayView;
use pgoutbox_postgres_store::list_gaps;
use pgoutbox_primitives::advice::{CHECK, RUN};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_sink::start::test_sinks;
use pgoutbox_sinks::start_sink;
use tokio::time::timeout;

/// The time limit for the check of the database, and for the concurrent check of the sinks.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the likely causes for one relay or shard: at most one from the database, and one from
/// the sinks. Both are reported, because an unreachable broker can be the reason why no relay is
/// active.
#[boxed]
pub async fn diagnose(config: &Config) -> Vec<Failure> {
    let database = async {
        let postgres_config = config.postgres()?;
        let result =
            timeout(CHECK_TIMEOUT, Box::pin(find_database_problem(&postgres_config))).await;
        result.ok().flatten()
    };
    let (database, sinks) = tokio::join!(database, Box::pin(find_sink_problem(config)));
    database.into_iter().chain(sinks).collect()
}

/// Returns the first of these problems: a failed preflight check, an omission of the publication,
/// no active relay, or a gap that has a fix. Returns `None` if there is none, or if the database
/// cannot be checked.
async fn find_database_problem(config: &Config<PostgresConfig>) -> Option<Failure> {
    let source = &config.source;
    let settings = Settings::from_config(config).ok()?;
    let (report, session) = preflight(config, &settings, PreflightPurpose::Start).await.ok()?;
    if let Some(failure) = report.first_error() {
        return Some(failure);
    }
    // An unpublished table passes the checks of a start, but its rows are not processed.
    if let Some(coverage) = &report.coverage
        && let Some(omission) = coverage.omissions.first()
    {
        return Some(omission.clone());
    }

    let shard = source.sharding.own_shard;
    if !report.members.get(shard)?.is_running {
        // A relay that is not sharded has no label, and needs no `--shard`.
        let shard_option =
            shard.label().into_iter().flat_map(|label| ["--shard".to_owned(), label]);
        let fix =
            format!("check the relay's log, or start it with `{}`", RUN.with_args(shard_option));
        return Some(Failure::fixable("no relay is active").fix(fix));
    }

    let RelayView { state, catalog, .. } = report.view?;
    let gaps = list_gaps(&state, &session?, source, &catalog, &settings.user).await;
    gaps.into_iter().filter(|gap| !gap.is_loss).find_map(|gap| {
        let message = format!("table `{}` has a gap: {}", gap.table?, gap.reason);
        Some(Failure::fixable(message).fix(gap.fix?))
    })
}

/// Tests the sinks, and returns the failure of the first unavailable one. The message says "this
/// host", because the relay may run on another.
async fn find_sink_problem(config: &Config) -> Option<Failure> {
    let Ok(results) = timeout(CHECK_TIMEOUT, test_sinks(start_sink, config)).await else {
        let failure = Failure::transient("a broker does not respond to this host");
        return Some(failure.fix(format!("restore the connection, which `{CHECK}` tests")));
    };
    results.ok()?.into_iter().find_map(|result| {
        let failure = result.outcome.err()?;
        Some(failure.while_doing(&format!("sink `{}` is unavailable from this host", result.sink)))
    })
}
