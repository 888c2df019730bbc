//! Keeps resent rows from overtaking earlier rows that the relay has not delivered yet.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::postgres::client::SqlSession;
use crate::postgres::store::Stored;
use crate::postgres::store::state::State;
use crate::postgres::table::page::LONG_READ;
use crate::postgres::table::{Progress, Table};
use crate::primitives::advice::STATUS;
use crate::primitives::failure::Failure;

/// Between two checks, plus the time that the last one took.
const PAUSE: Duration = Duration::from_millis(100);
/// After this time without progress, the job reports that it is waiting.
const PATIENCE: Duration = Duration::from_secs(10);

/// Whether a row that was committed by `then` is not settled yet.
pub async fn has_pending_rows(
    session: &SqlSession,
    state: &State,
    table: &Table,
    then: &Progress,
) -> Result<bool, Failure> {
    // Only the horizon covers rows with a NULL `xid`.
    let progress = state.progress(table.oid);
    if state.mark(table).is_none()
        && progress.snapshot.covers(&then.snapshot)
        && progress.horizon >= then.horizon
    {
        return Ok(false);
    }
    // Errs towards waiting: it includes the transactions that were still running.
    let is_later = Progress { horizon: then.snapshot.xmax, ..then.clone() }.is_recent();
    let sql = format!(
        "{LONG_READ}SELECT FROM {} WHERE {} AND NOT {is_later} LIMIT 1",
        table.name.sql(),
        state.pending(table)
    );
    Ok(!session.texts("checking for undelivered rows", &sql).await?.is_empty())
}

/// Waits until every row that the table has now is settled.
pub(super) async fn until_delivered(
    session: &SqlSession,
    slot: &str,
    table: &Table,
) -> Result<(), Failure> {
    let now = Progress::now(session).await?;
    let (mut position, mut deadline) = (None, Instant::now() + PATIENCE);
    while let began = Instant::now()
        && began < deadline
    {
        let stored = Stored::read(session, slot).await?;
        let Some(state) = stored.as_ref().and_then(Stored::current) else { break };
        if !has_pending_rows(session, state, table, &now).await? {
            return Ok(());
        }
        if position.replace(state.checkpoint.position) < Some(state.checkpoint.position)
            && state.pin_of(table.oid).is_none()
        {
            deadline = Instant::now() + PATIENCE;
        }
        sleep(PAUSE + began.elapsed()).await;
    }
    let message = format!(
        "table `{}` has undelivered rows, which resent events must not overtake",
        table.name
    );
    Err(Failure::transient(message).fix(format!("`{STATUS}` shows the cause")))
}
