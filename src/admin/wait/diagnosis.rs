//! Finds the cause of a timeout from the database and the brokers, without asking the relay.

use std::time::Duration;

use tokio::time::timeout;

use crate::config::{Config, PostgresConfig};
use crate::postgres::client::Settings;
use crate::postgres::preflight::{Reading, preflight};
use crate::postgres::store::View;
use crate::primitives::advice::{CHECK, RUN};
use crate::primitives::failure::Failure;
use crate::sink::start::try_sinks;

const TIMEOUT: Duration = Duration::from_secs(3);

/// The likely causes for one relay or shard. An unreachable broker can also keep the relay from starting.
pub async fn diagnose(config: &Config) -> Vec<Failure> {
    let database =
        async { timeout(TIMEOUT, Box::pin(of_database(&config.postgres()?))).await.ok()? };
    let (database, sinks) = tokio::join!(database, Box::pin(of_sinks(config)));
    database.into_iter().chain(sinks).collect()
}

async fn of_database(config: &Config<PostgresConfig>) -> Option<Failure> {
    let source = &config.source;
    let settings = Settings::of(config).ok()?;
    let (report, session) = preflight(config, &settings, Reading::Old).await.ok()?;
    if let Some(failure) = report.first_error() {
        return Some(failure);
    }
    if !report.members.get(source.sharding.own)?.is_running {
        let shard =
            source.sharding.own.label().into_iter().flat_map(|it| ["--shard".to_owned(), it]);
        let fix = format!("check the relay's log, or start it with `{}`", RUN.with(shard));
        return Some(Failure::fixable("no relay is active").fix(fix));
    }
    let View { state, catalog, .. } = report.view?;
    let gaps = state.gaps(&session?, source, &catalog, &settings.user).await;
    gaps.into_iter().find_map(|gap| {
        Some(
            Failure::fixable(format!("table `{}` has a gap: {}", gap.table?, gap.reason))
                .fix(gap.fix?),
        )
    })
}

/// The relay may run on another host, so the message says where the test ran.
async fn of_sinks(config: &Config) -> Option<Failure> {
    let Ok(trials) = timeout(TIMEOUT, try_sinks(config)).await else {
        let failure = Failure::transient("a broker does not respond to this host");
        return Some(failure.fix(format!("restore the connection, which `{CHECK}` tests")));
    };
    trials.ok()?.into_iter().find_map(|trial| {
        Some(
            trial
                .outcome
                .err()?
                .while_doing(&format!("sink `{}` is unavailable from this host", trial.sink)),
        )
    })
}
