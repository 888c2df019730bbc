//! Decides, for the preflight checks, whether a relay may start with its slot and its stored state.
//!
//! A relay never silently replaces a lost slot or trusts state that was copied from another database, because either could
//! skip events (docs/internals/guarantees.md, 12 and 13).

use super::state::Source;
use super::{RelayView, StoredState, UnprocessedRows};
use crate::config::{PostgresConfig, SourceMode};
use crate::postgres::client::{SqlSession, functions};
use crate::primitives::advice::{INIT, RUN};
use crate::primitives::failure::Failure;

#[derive(Clone, Debug)]
pub enum Decision {
    /// The relay continues from its stored state.
    Run,
    /// Another client created the slot; the relay creates state for it.
    Adopt,
    /// The stored state says that the relay polls its tables. In WAL mode, it does so only until it has created its slot.
    RunFromTables,
    /// There is neither a slot nor state.
    NotInitialized(Failure),
    /// The slot is lost or the state cannot be trusted, so an operator must recover the relay.
    Stop(Failure),
}

/// Decides how the relay starts. `view` is its stored state with its tables, or `None` if it has no state.
pub async fn decide_start(
    session: &SqlSession,
    source: &PostgresConfig,
    view: Option<&RelayView>,
    has_slot: bool,
) -> Result<Decision, Failure> {
    let name = source.slot.as_deref().unwrap_or_default();
    let Some(view) = view else {
        return Ok(match source.mode {
            SourceMode::Wal if has_slot => Decision::Adopt,
            SourceMode::Wal => Decision::NotInitialized(
                Failure::fixable(format!("slot `{name}` does not exist and was never created"))
                    .fix(format!("create it with `{INIT}`, or start with `{RUN} --init`")),
            ),
            SourceMode::Table => Decision::NotInitialized(
                Failure::fixable(format!(
                    "`pgoutbox.relay` has no stored position for relay `{name}`"
                ))
                .fix(format!("`{INIT}` (existing rows are treated as published)")),
            ),
        });
    };

    // This future is awaited only for a failure message, so a normal start counts no rows.
    let unprocessed = UnprocessedRows::count(session, source, Some(view));
    // The checkpoint records whether the relay last read from its slot or from its tables.
    Ok(match view.state.checkpoint.source {
        // The state was copied from another database, or edited by hand.
        _ if !view.stored.is_trusted => {
            // Also count the rows that would remain if the operator accepted the stored progress.
            let mut accepted = view.clone();
            accepted.trust_stored_state(source);
            let accepted = UnprocessedRows::count(session, source, Some(&accepted)).await?;
            Decision::Stop(untrusted_state_failure(&view.stored, &unprocessed.await?, &accepted))
        }
        Source::Tables => Decision::RunFromTables,
        // A relay that is now configured to poll can continue without its slot.
        Source::Slot if has_slot || source.mode == SourceMode::Table => Decision::Run,
        Source::Slot => Decision::Stop(lost_slot_failure(
            &view.stored,
            functions::timeline(session).await?,
            &unprocessed.await?,
        )),
    })
}

/// Builds the failure for state that was copied or edited. The operator has two ways to continue: `pgoutbox recover` distrusts the stored
/// progress and sends the rows in `unprocessed`, whereas `recover --accept` keeps that progress and sends the rows in `accepted`.
fn untrusted_state_failure(
    stored: &StoredState,
    unprocessed: &UnprocessedRows,
    accepted: &UnprocessedRows,
) -> Failure {
    let name = &stored.row.slot;
    let stored_system = &stored.row.system_identifier;
    let current_system = &stored.server_identifier;
    let (cause, harmless_cause) = match stored.has_new_system_identifier() {
        true => (
            format!("was created on system {stored_system}, but this is system {current_system}: a copy of the database or a different server"),
            "the server was only upgraded with `pg_upgrade`",
        ),
        false => (
            "has relay state that pgoutbox did not write here: a copy of the database or a manual edit".to_owned(),
            "`pgoutbox.relay` was only edited",
        ),
    };
    Failure::definite(format!("slot `{name}` {cause}; {unprocessed}")).fix(format!(
        "connect to the original server; to continue on this one and send {}: {}; if {harmless_cause}, add `--accept` to keep the \
         stored progress and send {}",
        unprocessed.describe_count(),
        unprocessed.fix(),
        accepted.describe_count()
    ))
}

/// Builds the failure for a slot that no longer exists. `timeline` is the server's current one.
fn lost_slot_failure(
    StoredState { row, .. }: &StoredState,
    timeline: u32,
    unprocessed: &UnprocessedRows,
) -> Failure {
    let origin = match &row.created_at {
        Some(time) => format!("created at {time}, position {},", row.created_lsn),
        None => format!("adopted at position {}", row.created_lsn),
    };
    // pgoutbox 0.2 stored 0 in place of the timeline, so assume the current one.
    let slot_timeline = if row.timeline == 0 { timeline } else { row.timeline };
    let timeline_change = if slot_timeline == timeline {
        String::new()
    } else {
        format!(", and the current timeline is {timeline}")
    };
    Failure::definite(format!(
        "slot `{}` no longer exists: it was {origin} on timeline {slot_timeline} of system {}{timeline_change}; {unprocessed}",
        row.slot, row.system_identifier
    ))
    .fix(unprocessed.fix())
}
