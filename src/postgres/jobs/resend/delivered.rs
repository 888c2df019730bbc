//! Keeps resent rows from overtaking earlier rows that the relay has not delivered yet.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::postgres::client::SqlSession;
use crate::postgres::store::{CommittedRows, Stored};
use crate::postgres::table::{Progress, Table};
use crate::primitives::advice::STATUS;
use crate::primitives::failure::Failure;

/// Between two checks, plus the time that the last one took.
const PAUSE: Duration = Duration::from_millis(100);
/// After this time without progress, the job reports that it is waiting.
const PATIENCE: Duration = Duration::from_secs(10);

/// Waits until every row that the table has now is settled.
pub(super) async fn until_delivered(
    session: &SqlSession,
    slot: &str,
    table: &Table,
) -> Result<(), Failure> {
    let mut rows = CommittedRows::new(Progress::now(session).await?);
    let mut position = None;
    let mut deadline = Instant::now() + PATIENCE;
    while let began = Instant::now()
        && began < deadline
    {
        let stored = Stored::read(session, slot).await?;
        let Some(state) = stored.as_ref().and_then(Stored::current) else { break };
        if !rows.has_pending(session, state, table).await? {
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
