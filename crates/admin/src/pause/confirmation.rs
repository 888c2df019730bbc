//! Waits until every running shard has acknowledged the change that `pgoutbox pause` or
//! `pgoutbox resume` has stored.
//!
//! A shard that holds neither its slot nor its lease needs no acknowledgement, because it reads the
//! pauses before it sends again.

use std::time::Duration;

use pgoutbox_config::Config;
use pgoutbox_postgres_client::{RenewedSession, Settings, renew_after};
use pgoutbox_postgres_store::extra_row::pause::{StoredPauses, acknowledged_revision};
use pgoutbox_postgres_store::shards::members::Members;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use tokio::time::{Instant, sleep, timeout_at};

use super::{APPLICATION_NAME, PauseChange, require_stored_state};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A check may take this long even if the command's timeout ends sooner.
const MIN_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// The state in which a command has left its sinks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SinkState {
    Paused,
    Resumed,
}

/// The outcome of waiting for the shards to acknowledge a change.
#[derive(Debug)]
pub enum Confirmation {
    /// Every running shard has applied the change, and has nothing in flight to a paused sink.
    Applied,
    NoRelayRunning,
    /// The pause was so short that it has already ended.
    Expired,
    /// The running relay with this slot has not acknowledged the change.
    Pending(String),
}

/// Waits for the acknowledgements of `change`, and returns [`Confirmation::Pending`] if one is
/// still missing after `limit`. Fails if a sink leaves the `expected` state meanwhile.
#[boxed]
pub async fn until_confirmed(
    config: &Config,
    change: &PauseChange,
    expected: SinkState,
    limit: Duration,
) -> Result<Confirmation, Failure> {
    let (postgres, set) = require_stored_state(config)?;
    let settings = Settings::from_config(&postgres)?;
    let mut session = RenewedSession::new(settings, APPLICATION_NAME.to_owned(), renew_after(None));

    let deadline = Instant::now() + limit;
    loop {
        let check_deadline = deadline.max(Instant::now() + MIN_CHECK_TIMEOUT);
        let checking = Box::pin(check(&mut session, config, &set, change, expected));
        let result = timeout_at(check_deadline, checking)
            .await
            .unwrap_or_else(|_| Err(Failure::transient("the database does not respond")));

        let has_time = Instant::now() < deadline;
        match result {
            Ok(Confirmation::Pending(_)) if has_time => {}
            Err(failure) if has_time && failure.class() == FailureClass::Transient => {
                session.close();
            }
            Err(failure) => return Err(failure.while_doing("confirming the stored change")),
            Ok(confirmation) => return Ok(confirmation),
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Checks once whether the shards of the set named `set` have acknowledged `change`.
async fn check(
    session: &mut RenewedSession,
    config: &Config,
    set: &str,
    change: &PauseChange,
    expected: SinkState,
) -> Result<Confirmation, Failure> {
    let session = session.get().await?;
    let StoredPauses { pauses, now } = StoredPauses::read(session, set).await?;
    if change.until.is_some_and(|until| until <= now) {
        return Ok(Confirmation::Expired);
    }
    for sink in &change.sinks {
        let is_paused = pauses.find(sink, &config.sinks).is_some();
        let state = if is_paused { SinkState::Paused } else { SinkState::Resumed };
        if state != expected {
            let message = format!("another command or a failover has undone it for sink `{sink}`");
            return Err(Failure::definite(message).fix("repeat the command if it still applies"));
        }
    }

    let mut confirmation = Confirmation::NoRelayRunning;
    let Members(members) = Members::read(session, set).await?;
    for member in members {
        // A pending shard sends nothing before the handover.
        if !member.is_running || member.is_pending() {
            continue;
        }
        if acknowledged_revision(session, &member.slot).await? != Some(pauses.revision) {
            return Ok(Confirmation::Pending(member.slot));
        }
        confirmation = Confirmation::Applied;
    }
    Ok(confirmation)
}
