//! Keeps a resend from reading a table before queries see the events that the slot has already streamed.
//!
//! A slot sends a transaction as soon as its commit is flushed, but queries see it only after a synchronous standby has
//! confirmed it. A resend that missed such an event would leave its key on an older one.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::postgres::client::SqlSession;
use crate::postgres::table::Progress;
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::Failure;
use crate::primitives::sabotage;

/// The pauses between two snapshots. With a healthy standby, the first one is enough.
const BACKOFF: Pauses =
    Pauses { first: Duration::from_millis(5), longest: Duration::from_millis(500) };
/// After this time the step fails, so that the job stores the reason and notices a cancellation before it retries.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Succeeds only once queries see all of these committed transactions.
pub(super) async fn until_visible(session: &SqlSession, xids: &[u32]) -> Result<(), Failure> {
    if xids.is_empty() {
        return Ok(());
    }
    let deadline = Instant::now() + TIMEOUT.min(sabotage::max_wait());
    let mut attempts = 0;
    loop {
        let snapshot = Progress::now(session).await?.snapshot;
        let Some(&xid) = xids.iter().find(|xid| !snapshot.sees(snapshot.whole(**xid))) else {
            return Ok(());
        };
        if Instant::now() >= deadline {
            return Err(still_invisible(xid));
        }
        sleep(BACKOFF.whole(attempts)).await;
        attempts += 1;
    }
}

fn still_invisible(xid: u32) -> Failure {
    let message = format!(
        "transaction {xid} was streamed, but queries do not see it yet; its commit is probably waiting for a synchronous standby"
    );
    Failure::transient(message)
        .fix("check that the standbys in `synchronous_standby_names` are connected")
}
