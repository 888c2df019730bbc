//! What would be lost.

use std::sync::Arc;

use super::leaving::Leaving;
use crate::config::PostgresConfig;
use crate::postgres::client::SqlSession;
use crate::postgres::replication::{publication, slot};
use crate::postgres::store::state::Source;
use crate::postgres::store::{Unsent, View, lease, relays};
use crate::primitives::advice::{PARKED_LIST, RECOVER};
use crate::primitives::failure::Failure;
use crate::primitives::unit::counted;

/// Of a relay of which only the slot is known.
const UNKNOWN: &str = "may have undelivered events: its relay state does not record its sources";

const RUN: &str = "run the relay until all events are delivered, or discard them:";

impl Leaving {
    /// Why the relay should not go yet, if that is so. The fix ends where the command that does it all the same is
    /// named. `slots` reads the slot.
    pub async fn refusal(
        &self,
        session: &SqlSession,
        slots: &SqlSession,
    ) -> Result<Option<Failure>, Failure> {
        let Some(name) = &self.name else { return Ok(None) };
        if let Some(refusal) = self.refusal_while_running(session).await? {
            return Ok(Some(refusal));
        }
        let lost = self.undelivered(session, slots, name).await?;
        Ok(lost.map(|(lost, fix)| {
            Failure::fixable(format!("the relay with slot `{name}` {lost}")).fix(fix)
        }))
    }

    /// The part of [`Self::refusal`] that is about a process that still uses the relay.
    pub async fn refusal_while_running(
        &self,
        session: &SqlSession,
    ) -> Result<Option<Failure>, Failure> {
        let Some(name) = &self.name else { return Ok(None) };
        if let Some(holder) =
            self.slot.as_ref().filter(|slot| slot.is_here).and_then(|slot| slot.holder.as_ref())
        {
            let application = holder.application_name.as_deref().unwrap_or_default();
            // A slot that stays may have any other reader.
            if self.drops_slot || application.starts_with("pgoutbox:") {
                let message = format!("slot `{name}` is in use by {holder}");
                return Ok(Some(
                    Failure::fixable(message)
                        .fix("stop that client first, or terminate its connection:"),
                ));
            }
        }
        if let Some(holder) = self.polling_process(session).await? {
            let message = format!("the relay with slot `{name}` is running as {holder}");
            return Ok(Some(
                Failure::fixable(message).fix("stop that relay first, or remove its state anyway:"),
            ));
        }
        Ok(None)
    }

    /// The relay process that holds the polling lease, as `pid 7 on web-1`.
    pub async fn polling_process(&self, session: &SqlSession) -> Result<Option<String>, Failure> {
        match &self.name {
            Some(name) if self.has_marker => lease::other_holder(session, name).await,
            _ => Ok(None),
        }
    }

    async fn undelivered(
        &self,
        session: &SqlSession,
        slots: &SqlSession,
        name: &str,
    ) -> Result<Option<(String, String)>, Failure> {
        if self.tables.contains(&"parked")
            && let parked @ 1.. = relays::undelivered_events(session, name).await?
        {
            let fix =
                format!("deliver them first (`{PARKED_LIST}` shows the causes), or discard them:");
            return Ok(Some((
                format!("has {} in `pgoutbox.parked`", counted(parked, "event")),
                fix,
            )));
        }
        let Some(source) = &self.source else {
            return Ok(
                (self.has_marker || self.drops_slot).then(|| (UNKNOWN.to_owned(), RUN.to_owned()))
            );
        };
        let view = View::read(session, source).await?;
        let has_slot = self.slot.as_ref().is_some_and(|slot| slot.is_local() && !slot.is_lost())
            && publication::exists(session, &source.publication).await?;
        // A slot that stays delivers its events to another client.
        if has_slot
            && self.drops_slot
            && let Some(waiting) = waiting(slots, source, view.as_ref()).await?
        {
            return Ok(Some((waiting, RUN.to_owned())));
        }
        let Some(View { stored, state, catalog, .. }) = &view else { return Ok(None) };
        // A backfill that must be repeated counts as undelivered.
        let state = &mut state.clone();
        state.end_overlap();
        // The slot is more exact than the stored progress, except for pinned tables.
        let is_streamed = has_slot && state.checkpoint.source == Source::Slot;
        let tables =
            state.oids().into_iter().filter(|oid| !is_streamed || state.pin_of(*oid).is_some());
        let unsent = Unsent::count_in(
            session,
            source,
            state,
            tables.filter_map(|oid| catalog.get(oid).map(Arc::clone)).collect(),
        )
        .await;
        let fix = match stored.is_trusted && state.checkpoint.source == Source::Tables {
            true => RUN.to_owned(),
            false => format!("deliver them with `{RECOVER}`, or discard them:"),
        };
        Ok((!unsent.is_none()).then(|| (format!("may have undelivered rows: {unsent}"), fix)))
    }
}

/// What the slot has not streamed yet.
async fn waiting(
    session: &SqlSession,
    source: &PostgresConfig,
    view: Option<&View>,
) -> Result<Option<String>, Failure> {
    let stored = view
        .and_then(|view| view.stored.current())
        .into_iter()
        .flat_map(|state| state.registry.prefixes.clone());
    let prefixes: Vec<String> =
        source.messages.iter().map(|it| it.prefix().to_owned()).chain(stored).collect();
    Ok(match slot::count_events(session, source, &prefixes, true).await {
        Ok(0) => None,
        Ok(events) => Some(format!("has at least {} to deliver", counted(events, "event"))),
        // `--force` would lack the same privilege.
        Err(failure) if !slot::is_permitted(session).await? => return Err(failure),
        Err(failure) => Some(format!("may have undelivered events: {failure}")),
    })
}
