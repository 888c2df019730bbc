//! Keeps resent rows from overtaking earlier rows that the relay has not delivered yet.

use std::time::Duration;

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_store::{CommittedRows, StoredState};
use pgoutbox_postgres_table::{Progress, Table};
use pgoutbox_primitives::advice::STATUS;
use pgoutbox_primitives::failure::Failure;
use tokio::time::{Instant, sleep};

/// The delay between two checks. The duration of the last check is added, to limit the load on the
/// server.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// After this time without progress, the wait fails, so that the resend can report what it is
/// waiting for.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits until every row that the table has now is settled. Fails with a transient error if the
/// relay stalls.
pub(super) async fn until_delivered(
    session: &SqlSession,
    slot: &str,
    table: &Table,
) -> Result<(), Failure> {
    let mut rows = CommittedRows::new(Progress::now(session).await?);
    let mut last_position = None;
    let mut deadline = Instant::now() + STALL_TIMEOUT;
    loop {
        let began = Instant::now();
        if began >= deadline {
            break;
        }
        let stored = StoredState::read(session, slot).await?;
        // Only a current stored state can show that the rows are settled. An earlier release does
        // not keep the state up to date.
        let Some(state) = stored.as_ref().and_then(StoredState::current_state) else { break };
        if !rows.has_pending(session, state, table).await? {
            return Ok(());
        }

        // The deadline is extended whenever the relay's stored position advances, unless the table
        // is pinned. A pinned table keeps its own progress, about which the relay's position says
        // nothing.
        let position = state.checkpoint.position;
        let has_advanced = last_position.is_none_or(|last| position > last);
        last_position = Some(position);
        if has_advanced && state.pin_of(table.oid).is_none() {
            deadline = Instant::now() + STALL_TIMEOUT;
        }
        sleep(CHECK_INTERVAL + began.elapsed()).await;
    }

    let message = format!(
        "table `{}` has undelivered rows, which resent events must not overtake",
        table.name
    );
    Err(Failure::transient(message).fix(format!("`{STATUS}` shows the cause")))
}
