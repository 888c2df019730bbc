//! Explains that the database has no relay of the configured name.
//!
//! A relay with an unknown name counts as new, so the usual fixes set up a second relay. After a
//! typo, that one would not continue from the first, whose slot would keep retaining WAL. The fixes
//! therefore list the relays that exist.

use std::collections::BTreeSet;

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;

use super::stored::StoredState;

#[boxed]
pub async fn no_relay_failure(session: &SqlSession, slot: &str) -> Failure {
    let failure = Failure::fixable(format!("`pgoutbox.relay` has no relay with slot `{slot}`"))
        .fix(format!("`{INIT}`"));
    list_relays(session, slot, failure).await
}

/// Begins the fix of `failure` with the names of the database's relays. The fix stays as it is if
/// there are none, if they cannot be read, or if `configured` is one of them.
#[boxed]
pub async fn list_relays(session: &SqlSession, configured: &str, failure: Failure) -> Failure {
    let relays = StoredState::all(session).await.unwrap_or_default();
    // The shards of a set have the same `slot` in their configuration.
    let names: BTreeSet<_> = relays.iter().map(StoredState::set_name).collect();
    if names.is_empty() || names.contains(configured) {
        return failure;
    }
    let names = Vec::from_iter(names).join("`, `");
    let fix = format!(
        "if you mean one of this database's relays (`{names}`), correct `source.postgres.slot`; \
         for a new relay: {}",
        failure.known_fix().unwrap_or_default()
    );
    failure.fix(fix)
}
