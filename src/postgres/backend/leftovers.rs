//! Records the [`Leftovers`] that `init` has not: its printed script cannot, and `mark` may be configured later.

use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

use crate::postgres::client::{CANCELED, LOCKED, SqlSession, is_lasting};
use crate::postgres::store::Owner;
use crate::postgres::store::state::State;
use crate::postgres::table::{Catalog, Leftovers};
use crate::primitives::failure::Failure;

/// The stream waits for these scans. After this time, the remaining tables are left to the next session.
const BUDGET: Duration = Duration::from_secs(1);

pub(super) async fn record(
    session: &SqlSession,
    owner: &mut Owner,
    catalog: &Catalog,
) -> Result<(), Failure> {
    let (began, mut found) = (Instant::now(), Vec::new());
    let is_missing = |oid| owner.state().entry(oid).is_some_and(|it| it.leftovers.is_empty());
    let tables = catalog.tables.values().filter(|it| it.may_select() && is_missing(it.oid));
    for table in tables.take_while(|_| began.elapsed() < BUDGET) {
        match Leftovers::read(session, table, "3s").await {
            Err(failure)
                if is_lasting(&failure)
                    || matches!(failure.peer_code(), Some(CANCELED | LOCKED)) =>
            {
                let fix = "do not set rows with another status to `unsent`; use `pgoutbox resend`";
                warn!(table = %table.name, %failure, fix, "cannot list rows with another status");
            }
            read => found.extend(read?.map(|leftovers| (table.oid, leftovers))),
        }
    }
    if found.is_empty() {
        return Ok(());
    }
    let store = |state: &mut State| {
        for (oid, leftovers) in &found {
            state.edit(*oid, |entry| leftovers.clone().add_to(&mut entry.leftovers));
        }
    };
    owner.update(session, store).await
}
