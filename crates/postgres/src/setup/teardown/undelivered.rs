//! Finds the reasons for which `pgoutbox drop` refuses to remove a relay without `--force`: the
//! relay is still running, or has undelivered events.
//!
//! Every fix here ends in a colon, after which the caller appends the command that forces the
//! removal.

use std::sync::Arc;

use pgoutbox_config::{PostgresConfig, SourceMode};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::{publication, slot};
use pgoutbox_postgres_state::Source;
use pgoutbox_postgres_store::relay_row::relays;
use pgoutbox_postgres_store::{RelayView, UnprocessedRows, lease};
use pgoutbox_primitives::advice::{INIT, PARKED_LIST, RECOVER};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::counted;

use super::relay_to_drop::RelayToDrop;

/// The problem to report for a relay whose tables and publication are unknown.
const UNKNOWN_SOURCES_PROBLEM: &str =
    "may have undelivered events: its relay state does not record its sources";

const RUN_RELAY_FIX: &str = "run the relay until all events are delivered, or discard them:";
const STOP_CLIENT_FIX: &str = "stop that client first, and any standby, or disconnect it and \
                               discard its undelivered events:";
const STOP_RELAY_FIX: &str =
    "stop that relay first, and any standby, or discard its state and its undelivered events:";

impl RelayToDrop {
    /// Returns the reason not to drop the relay yet, if there is one. `slot_session` is used to
    /// peek into the slot, which requires the REPLICATION privilege.
    #[boxed]
    pub async fn refusal(
        &self,
        session: &SqlSession,
        slot_session: &SqlSession,
    ) -> Result<Option<Failure>, Failure> {
        let Some(name) = &self.name else { return Ok(None) };
        if let Some(refusal) = self.refusal_while_running(session).await? {
            return Ok(Some(refusal));
        }
        let undelivered = self.find_undelivered(session, slot_session, name).await?;
        Ok(undelivered.map(|(problem, fix)| {
            Failure::fixable(format!("the relay with slot `{name}` {problem}")).fix(fix)
        }))
    }

    /// Returns a reason not to drop the relay if a process still reads its slot or polls its
    /// tables.
    #[boxed]
    pub async fn refusal_while_running(
        &self,
        session: &SqlSession,
    ) -> Result<Option<Failure>, Failure> {
        let Some(name) = &self.name else { return Ok(None) };
        // `is_here` means that the slot belongs to the connected database.
        if let Some(slot) = &self.slot
            && slot.is_here
            && let Some(holder) = &slot.holder
        {
            let application = holder.application_name.as_deref().unwrap_or_default();
            // If the slot is kept, a client other than pgoutbox may continue to read it.
            if self.drops_slot || application.starts_with("pgoutbox:") {
                let message = format!("slot `{name}` is in use by {holder}");
                return Ok(Some(Failure::fixable(message).fix(STOP_CLIENT_FIX)));
            }
        }
        if let Some(holder) = self.polling_process(session).await? {
            let message = format!("the relay with slot `{name}` is running as {holder}");
            return Ok(Some(Failure::fixable(message).fix(STOP_RELAY_FIX)));
        }
        Ok(None)
    }

    /// Describes the relay process that holds the polling lease, such as `pid 7 on web-1`.
    #[boxed]
    pub async fn polling_process(&self, session: &SqlSession) -> Result<Option<String>, Failure> {
        match &self.name {
            Some(name) if self.has_stored_state => lease::other_holder(session, name).await,
            _ => Ok(None),
        }
    }

    /// Returns `(problem, fix)` if the relay `name` may have undelivered events: parked, in the
    /// slot, or in its tables.
    async fn find_undelivered(
        &self,
        session: &SqlSession,
        slot_session: &SqlSession,
        name: &str,
    ) -> Result<Option<(String, String)>, Failure> {
        // `state_tables` lists the tables that exist in the schema `pgoutbox`.
        if self.state_tables.contains(&"parked")
            && let parked @ 1.. = relays::undelivered_events(session, name).await?
        {
            // A trial has no configuration file for `parked list`.
            let fix = if self.is_trial {
                "run the trial again until they are delivered, or discard them:".to_owned()
            } else {
                format!("deliver them first (`{PARKED_LIST}` shows the causes), or discard them:")
            };
            return Ok(Some((
                format!("has {} in `pgoutbox.parked`", counted(parked, "event")),
                fix,
            )));
        }

        let Some(source) = &self.source else {
            return Ok((self.has_stored_state || self.drops_slot)
                .then(|| (UNKNOWN_SOURCES_PROBLEM.to_owned(), RUN_RELAY_FIX.to_owned())));
        };

        // The view has the state as it is stored (`stored`), and that state adjusted to the current
        // configuration and tables (`state`).
        let view = RelayView::read(session, source).await?;
        let has_slot =
            self.slot.as_ref().is_some_and(|slot| slot.is_local_pgoutput() && !slot.is_lost())
                && publication::exists(session, &source.publication).await?;
        // The events in a slot that is kept are not lost, because another client can read them.
        if has_slot
            && self.drops_slot
            && let Some(problem) =
                describe_events_in_slot(slot_session, source, view.as_ref()).await?
        {
            return Ok(Some((problem, RUN_RELAY_FIX.to_owned())));
        }

        let Some(RelayView { stored, state, catalog, .. }) = &view else { return Ok(None) };
        // After a backfill, the slot may stream the backfilled rows again, which is called the
        // *overlap*. If the slot is dropped partway through, a key's last delivered event
        // can be an old one, and only repeating the backfill would correct that. `end_overlap` pins
        // the affected tables in this copy of the state, so that their rows count as undelivered.
        let state = &mut state.clone();
        state.end_overlap();
        // If the relay streams from a usable slot, that slot has all undelivered events of the
        // tables that are not pinned, and was dealt with above. Only the rows of pinned
        // tables then remain to be counted.
        let is_streamed = has_slot && state.checkpoint.source == Source::Slot;
        let oids = state
            .table_oids()
            .into_iter()
            .filter(|oid| !is_streamed || state.pin_of(*oid).is_some());
        let tables = oids.filter_map(|oid| catalog.get(oid).map(Arc::clone)).collect();
        let unprocessed = UnprocessedRows::count_in(session, source, state, tables).await;
        if unprocessed.is_empty() {
            return Ok(None);
        }

        let lacks_publication = source.mode == SourceMode::Wal
            && !publication::exists(session, &source.publication).await?;
        // A relay that reads its tables delivers these rows automatically, unless its state was
        // restored from a dump.
        let fix = match stored.is_trusted && state.checkpoint.source == Source::Tables {
            _ if lacks_publication => format!(
                "recreate the publication with `{INIT} --url ADMIN`, request a backfill with `{RECOVER}`, and {RUN_RELAY_FIX}"
            ),
            true => RUN_RELAY_FIX.to_owned(),
            false => format!("request a backfill with `{RECOVER}`, and {RUN_RELAY_FIX}"),
        };
        Ok(Some((format!("may have undelivered rows: {unprocessed}"), fix)))
    }
}

/// Describes the events that are still in the slot, or returns `None` if there are none. A logical
/// message counts if its prefix is in the configuration or in the stored state, which `view` holds.
async fn describe_events_in_slot(
    session: &SqlSession,
    source: &PostgresConfig,
    view: Option<&RelayView>,
) -> Result<Option<String>, Failure> {
    let mut prefixes: Vec<String> =
        source.messages.iter().map(|message| message.prefix().to_owned()).collect();
    if let Some(state) = view.and_then(|view| view.stored.current_state()) {
        prefixes.extend(state.registry.prefixes.iter().cloned());
    }

    let include_inserts = true;
    Ok(match slot::count_events(session, source, &prefixes, include_inserts).await {
        Ok(0) => None,
        Ok(events) => Some(format!("has at least {} to deliver", counted(events, "event"))),
        // Suggesting `--force` would not help, because dropping the slot needs the same privilege.
        Err(failure) if !slot::has_replication_privilege(session).await? => return Err(failure),
        Err(failure) => Some(format!("may have undelivered events: {failure}")),
    })
}
