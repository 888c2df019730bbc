//! Decides, for the preflight checks, whether a relay may start with its slot and its stored state.
//!
//! A relay never silently replaces a lost slot or trusts state that was copied from another
//! database, because either could skip events (docs/internals/guarantees.md, 12 and 13).

use pgoutbox_config::{PostgresConfig, SourceMode};
use pgoutbox_postgres_client::{SqlSession, functions};
use pgoutbox_postgres_state::Source;
use pgoutbox_postgres_store::relay_row::missing;
use pgoutbox_postgres_store::{PendingEvents, RelayView, StoredState, UnprocessedRows};
use pgoutbox_primitives::advice::{INIT, RECOVER, RUN};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;

#[derive(Clone, Debug)]
pub enum Decision {
    /// The relay continues from its stored state.
    Run,
    /// Another client created the slot; the relay creates state for it.
    Adopt,
    /// The stored state says that the relay has no slot. It polls its tables or, in WAL mode,
    /// creates its slot.
    RunFromTables,
    /// There is neither a slot nor state.
    NotInitialized(Failure),
    /// The slot is lost or the state cannot be trusted, so an operator must recover the relay.
    Stop(Failure),
}

/// Decides how the relay starts. `view` is its stored state with its tables, or `None` if it has no
/// state.
#[boxed]
pub async fn decide_start(
    session: &SqlSession,
    source: &PostgresConfig,
    view: Option<&RelayView>,
    has_slot: bool,
) -> Result<Decision, Failure> {
    let name = source.slot.as_deref().unwrap_or_default();
    let Some(view) = view else {
        let failure = match source.mode {
            SourceMode::Wal if has_slot => return Ok(Decision::Adopt),
            SourceMode::Wal => Failure::fixable(format!(
                "slot `{name}` does not exist and was never created"
            ))
            .fix(if pgoutbox_primitives::advice::is_for_fleet_member() {
                format!("create it with `{INIT} --url ADMIN`")
            } else {
                format!("create it with `{INIT} --url ADMIN`, or start with `{RUN} --init`")
            }),
            SourceMode::Table => Failure::fixable(format!(
                "`pgoutbox.relay` has no stored position for relay `{name}`"
            ))
            .fix(format!("create it with `{INIT} --url ADMIN`")),
        };
        let set = source.sharding.set_name.as_deref().unwrap_or(name);
        let failure = missing::list_relays(session, set, failure).await;
        return Ok(Decision::NotInitialized(failure));
    };

    // This future is awaited only for a failure message, so a normal start counts no rows.
    let unprocessed = UnprocessedRows::count(session, source, Some(view));
    Ok(match view.state.checkpoint.source {
        // The state was copied from another database, or edited by hand.
        _ if !view.stored.is_trusted => {
            let unprocessed = unprocessed.await?;
            Decision::Stop(untrusted_state_failure(session, source, view, &unprocessed).await?)
        }
        Source::Tables => Decision::RunFromTables,
        // A relay that is configured to poll can continue without its slot.
        Source::Slot if has_slot || source.mode == SourceMode::Table => Decision::Run,
        Source::Slot => Decision::Stop(lost_slot_failure(
            &view.stored,
            functions::timeline(session).await?,
            &unprocessed.await?,
        )),
    })
}

/// Builds the failure for state that was copied or edited. Its fix is `pgoutbox recover`, which
/// distrusts the stored progress and sends the rows in `unprocessed`. It also offers `--accept` and
/// `--discard-pending` where they apply. `Err` means that a query failed.
async fn untrusted_state_failure(
    session: &SqlSession,
    source: &PostgresConfig,
    view: &RelayView,
    unprocessed: &UnprocessedRows,
) -> Result<Failure, Failure> {
    let stored = &view.stored;
    let cause = if stored.has_new_system_identifier() {
        format!(
            "was created on system {}, but this is system {}: a copy of the database or a different server",
            stored.row.system_identifier, stored.server_identifier
        )
    } else {
        "has relay state that pgoutbox did not write here: a copy of the database or a manual edit"
            .to_owned()
    };
    let mut message = format!("slot `{}` {cause}; {unprocessed}", stored.row.slot);
    let mut choices = vec![
        "connect to the original server".to_owned(),
        format!(
            "to continue on this one and send {}: {}",
            unprocessed.describe_count(),
            unprocessed.fix()
        ),
    ];

    // Do not offer `--accept` if the stored progress covers transaction IDs that this server has
    // yet to assign, because it would skip new events.
    if !stored.has_foreign_progress(&view.catalog, source) {
        let mut accepted = view.clone();
        accepted.trust_stored_state(source);
        let remaining = UnprocessedRows::count(session, source, Some(&accepted)).await?;
        // Suggest `pg_upgrade` as the cause only if an earlier release wrote the state. State in
        // the current format stays trusted after `pg_upgrade`.
        let has_earlier_format = stored.saved_state.is_none();
        let harmless_cause = if has_earlier_format && stored.has_new_system_identifier() {
            "the server was only upgraded with `pg_upgrade`"
        } else {
            "this is not a copy and `pgoutbox.relay` was only edited"
        };
        choices.push(format!(
            "if {harmless_cause}, add `--accept` to keep the stored progress and send {}",
            remaining.describe_count()
        ));
    }

    let pending = PendingEvents::count(session, source).await;
    if !pending.is_empty() {
        message = format!("{message}; a recovery also sends {pending}");
        // `--skip` applies to one shard at a time.
        let shard_index = source.sharding.own_shard.label();
        let shard_option = shard_index.map_or_default(|index| format!(" --shard {index}"));
        choices.push(format!(
            "if this is a staging copy, send only new events: `{RECOVER} --skip --discard-pending{shard_option}`"
        ));
    }
    Ok(Failure::definite(message).fix(choices.join("; ")).repaired_by_recovery())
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
    .repaired_by_recovery()
}
