//! Checks that a relay that switches to polling can first finish its slot, by delivering the events
//! that are still in it.
//!
//! `pgoutbox check` and a reload call [`check`]. A starting relay calls only
//! [`require_no_messages`]. It skips the login and publication checks, because streaming reveals
//! those problems anyway. Even if the publication was dropped, the relay can still deliver the
//! events from before that.

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::{self as client, HasSqlState as _, SqlSession, SqlState};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_replication::{publication, slot};
use pgoutbox_postgres_store::{RelayView, parked};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::{Finding, Level};

use super::{Context, login};

/// Creates the temporary slot `$2` at the position of the slot `$1`.
const COPY_SLOT_SQL: &str =
    "SELECT 1 FROM pg_copy_logical_replication_slot($1::text::name, $2::text::name, true)";

/// Checks the replication login, the publication and the slot's logical messages, and reports the
/// first obstacle.
#[boxed]
pub async fn check(context: &Context<'_>, view: &RelayView) -> Finding {
    let login_finding =
        Box::pin(login::check_for_finishing_slot(context.config, context.settings)).await;
    if login_finding.severity == Level::Error {
        return login_finding;
    }

    let subject = format!("slot `{}`", view.stored.row.slot);
    if let Err(failure) = require_publication(context, view).await {
        return Finding::from_failure(subject, &failure);
    }
    match Box::pin(require_no_messages_in_copy(context, view)).await {
        Ok(()) => login_finding,
        Err(failure) if failure.is(SqlState::OBJECT_IN_USE) => {
            let message = "is in use and cannot be copied, so it is not checked for undelivered logical messages";
            Finding::warning(subject, message).fix("stop the relay, and repeat this check")
        }
        Err(failure) => Finding::from_failure(subject, &failure),
    }
}

/// Fails if `source.slot` has undelivered logical messages, because a relay with `mode: table`
/// cannot be configured to deliver them. The same holds for parked messages whose settings are not
/// stored.
pub async fn require_no_messages(
    session: &SqlSession,
    source: &PostgresConfig,
    view: &RelayView,
) -> Result<(), Failure> {
    // These are the prefixes of the logical messages that the relay last streamed.
    let prefixes = &view.state.registry.prefixes;
    let include_inserts = false;
    if !prefixes.is_empty()
        && slot::count_events(session, source, prefixes, include_inserts).await? > 0
    {
        let why = Failure::fixable("it has undelivered logical messages");
        return Err(unfinished_slot_failure(&view.stored.row.slot, why));
    }

    let slot = &view.stored.row.slot;
    for prefix in prefixes {
        let has_settings = view.state.registry.message_settings.contains_key(prefix);
        if !has_settings && parked::has_undelivered_message(session, slot, prefix).await? {
            return Err(Failure::fixable(format!(
                "cannot switch to polling: an earlier release has parked logical messages with the prefix `{prefix}`, and has not stored their settings"
            ))
            .fix("start this version once with the previous configuration, and then switch"));
        }
    }
    Ok(())
}

pub fn unfinished_slot_failure(slot: &str, why: Failure) -> Failure {
    Failure::fixable(format!("slot `{slot}` must be drained before the switch to polling")).cause(why).fix(format!(
        "run the relay with its previous configuration until it is drained; then, or to give up the slot's logical messages and \
         deleted rows, run `SELECT pg_drop_replication_slot({})` and start it with `mode: table`",
        literal(slot)
    ))
}

/// Applies [`require_no_messages`] to a temporary copy of the slot, because only one client at a
/// time can read a slot. If the copy fails, as when the server has no free slot, the original is
/// read instead.
async fn require_no_messages_in_copy(
    context: &Context<'_>,
    view: &RelayView,
) -> Result<(), Failure> {
    if view.state.registry.prefixes.is_empty() {
        return Ok(());
    }
    // The server drops the copy when this SQL session ends, even if the check is canceled.
    let session = client::connect(context.settings, "pgoutbox check").await?;
    let mut source = context.config.source.clone();
    let original = &view.stored.row.slot;
    let copy = format!("pgoutbox_{:08x}", rand::random::<u32>());
    let is_copied =
        session.query_one("copying the slot", COPY_SLOT_SQL, &[original, &copy]).await.is_ok();
    if is_copied {
        source.slot = Some(copy);
    }
    require_no_messages(&session, &source, view).await
}

/// Fails if the configured publication does not exist, because the server cannot decode the slot
/// without it.
async fn require_publication(context: &Context<'_>, view: &RelayView) -> Result<(), Failure> {
    let name = &context.config.source.publication;
    // `pgoutbox recover` allows the relay to abandon its slot if decoding fails before the position
    // `replace_before`. While the slot is short of that position, a missing publication is
    // therefore no obstacle.
    let confirmed = view.slot.as_ref().and_then(|slot| slot.confirmed_flush_lsn);
    let may_abandon_slot =
        confirmed.is_some_and(|lsn| slot::untagged(lsn) < view.state.checkpoint.replace_before);
    if may_abandon_slot || publication::exists(context.session, name).await? {
        return Ok(());
    }

    let slot = &view.stored.row.slot;
    let why = Failure::fixable(format!("publication `{name}` does not exist"));
    // Creating the publication again would not help, because the server decodes each change with
    // the catalog of its time.
    Err(unfinished_slot_failure(slot, why).fix(format!(
        "keep the previous `publication` until the switch is complete; if it was dropped, stop the relay and run \
         `SELECT pg_drop_replication_slot({})`, which gives up the slot's logical messages and deleted rows",
        literal(slot)
    )))
}
