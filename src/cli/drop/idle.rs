//! Implements `pgoutbox drop --dry-run --idle`, which predicts whether a drop will succeed once the
//! relay has stopped. An operator runs it while the relay is up, to find a writer that is left.

use std::time::Duration;

use futures_util::future::try_join_all;
use pgoutbox_admin::drop::{self, DropOptions};
use pgoutbox_admin::tail::{self, Tail};
use pgoutbox_config::{Config, PostgresConfig, Secret};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::show_duration;
use pgoutbox_relay::source::{Change, Source as _};
use pgoutbox_report::teardown::DropStep;
use tokio::time::timeout;

use crate::cli::runtime;
use crate::cli::wait::wait_for_delivery;

/// Returns the steps of the drop, or fails if the relay would leave events behind. `period` limits
/// both the watch for new events and the wait for the delivery of earlier ones.
pub(super) fn plan_if_idle(
    config: &Config<PostgresConfig>,
    admin_url: Option<Secret>,
    period: Duration,
) -> Result<Vec<DropStep>, Failure> {
    let runtime = runtime()?;
    let options = DropOptions { url: admin_url, slot: None, force: false, trial: None };
    let plan = runtime.block_on(drop::plan(config, options))?;
    // If a plain drop would succeed now, as after a failed installation, there is nothing to watch.
    if plan.check().is_ok() {
        return Ok(plan.steps);
    }

    let watched = runtime.block_on(expect_no_new_event(config, period));
    // The watch may have streamed from temporary slots. Shutting down the runtime closes their
    // connections, which drops them.
    crate::cli::panic_hook::abandon(runtime);
    watched?;
    wait_for_delivery(&config.to_generic(), period)?;
    Ok(plan.steps)
}

/// Watches every shard for `period`, and fails at the first event that is committed.
async fn expect_no_new_event(
    config: &Config<PostgresConfig>,
    period: Duration,
) -> Result<(), Failure> {
    // Each shard is watched as in `pgoutbox tail`, which uses a temporary slot if the server has
    // room for one, and otherwise queries the tables. The tails start one by one, so that two of
    // them do not count on the same free slot.
    let mut tails = Vec::new();
    for shard in config.all_shards() {
        // Read only new events, and not those that the relay has yet to confirm.
        let unconfirmed = false;
        tails.push(Box::pin(tail::start(&shard, unconfirmed)).await?);
    }

    let watches = tails.iter_mut().map(|tail| watch(tail, period));
    try_join_all(watches).await?;
    Ok(())
}

async fn watch(tail: &mut Tail, period: Duration) -> Result<(), Failure> {
    let Ok(arrival) = timeout(period, next_event(tail)).await else { return Ok(()) };
    arrival?;
    let message = "the application still writes events, which a stopped relay would not deliver";
    let fix = format!("stop its writes for at least {}, and try again", show_duration(period));
    Err(Failure::fixable(message).fix(fix))
}

/// Returns once an event arrives, and fails if the source stops first.
async fn next_event(tail: &mut Tail) -> Result<(), Failure> {
    while let Some(batch) = tail.changes.recv().await {
        for change in batch.changes {
            match change {
                Change::Event(_) => return Ok(()),
                Change::Halt(failure) => return Err(failure),
                _ => {}
            }
        }
    }
    Err(tail.source.ended().await)
}
