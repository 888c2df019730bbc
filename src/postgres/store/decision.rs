//! Whether a relay may run with its slot and its stored state (docs/internals/guarantees.md, 12 and 13).

use super::state::Source;
use super::{Stored, Unsent, View};
use crate::config::{PostgresConfig, SourceMode};
use crate::postgres::client::{SqlSession, functions};
use crate::primitives::advice::{INIT, RUN};
use crate::primitives::failure::Failure;

#[derive(Clone, Debug)]
pub enum Decision {
    Run,
    /// Another client created the slot; the relay creates state for it.
    Adopt,
    /// The relay reads its tables, and in WAL mode creates its slot afterwards.
    RunFromTables,
    /// There is neither a slot nor state.
    NeverMade(Failure),
    Stop(Failure),
}

pub async fn judge(
    session: &SqlSession,
    source: &PostgresConfig,
    view: Option<&View>,
    has_slot: bool,
) -> Result<Decision, Failure> {
    let name = source.slot.as_deref().unwrap_or_default();
    let Some(view) = view else {
        return Ok(match source.mode {
            SourceMode::Wal if has_slot => Decision::Adopt,
            SourceMode::Wal => Decision::NeverMade(
                Failure::fixable(format!("slot `{name}` does not exist and was never created"))
                    .fix(format!("create it with `{INIT}`, or start with `{RUN} --init`")),
            ),
            SourceMode::Table => Decision::NeverMade(
                Failure::fixable(format!(
                    "`pgoutbox.relay` has no stored position for relay `{name}`"
                ))
                .fix(format!("`{INIT}` (existing rows are treated as published)")),
            ),
        });
    };
    let unsent = Unsent::count(session, source, Some(view));
    Ok(match view.state.checkpoint.source {
        _ if !view.stored.is_trusted => {
            let mut accepted = view.clone();
            accepted.accept(source);
            let accepted = Unsent::count(session, source, Some(&accepted)).await?;
            Decision::Stop(copied(&view.stored, &unsent.await?, &accepted))
        }
        Source::Tables => Decision::RunFromTables,
        Source::Slot if has_slot || source.mode == SourceMode::Table => Decision::Run,
        Source::Slot => {
            Decision::Stop(gone(&view.stored, functions::timeline(session).await?, &unsent.await?))
        }
    })
}

/// `accepted` are the rows that `recover --accept` would leave to send.
fn copied(stored: &Stored, unsent: &Unsent, accepted: &Unsent) -> Failure {
    let name = &stored.row.slot;
    let theirs = &stored.row.system_identifier;
    let ours = &stored.system;
    let (cause, harmless) = match stored.has_moved() {
        true => (
            format!("was created on system {theirs}, but this is system {ours}: a copy of the database or a different server"),
            "the server was only upgraded with `pg_upgrade`",
        ),
        false => (
            "has relay state that pgoutbox did not write here: a copy of the database or a manual edit".to_owned(),
            "`pgoutbox.relay` was only edited",
        ),
    };
    Failure::definite(format!("slot `{name}` {cause}; {unsent}")).fix(format!(
        "connect to the original server; to continue on this one and send {}: {}; if {harmless}, add `--accept` to keep the \
         stored progress and send {}",
        unsent.rows(),
        unsent.fix(),
        accepted.rows()
    ))
}

fn gone(Stored { row, .. }: &Stored, timeline: u32, unsent: &Unsent) -> Failure {
    let made = match &row.created_at {
        Some(time) => format!("created at {time}, position {},", row.created_lsn),
        None => format!("adopted at position {}", row.created_lsn),
    };
    // Version 0.2 stored 0.
    let last = if row.timeline == 0 { timeline } else { row.timeline };
    let now = if last == timeline {
        String::new()
    } else {
        format!(", and the current timeline is {timeline}")
    };
    Failure::definite(format!(
        "slot `{}` no longer exists: it was {made} on timeline {last} of system {}{now}; {unsent}",
        row.slot, row.system_identifier
    ))
    .fix(unsent.fix())
}
