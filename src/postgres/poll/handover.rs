//! The way back to the WAL: the last round ends exactly where the slot begins.
//!
//! The slot waits for every transaction that is open when it is made, so polling goes on where that takes long. What it will
//! not bring is known by a snapshot, which the server exports with it. Only its text is taken: no query on a table ever runs
//! under it, since some servers would mark rows as never written.

use std::sync::Arc;

use tokio::task::JoinHandle;
use tokio::time::{Duration, Instant};
use tracing::{info, warn};

use super::Polling;
use super::ledger::Progress;
use super::polled_table::{PolledTable, PollingWay};
use super::poller::{Poller, Present};
use super::snapshot::snapshot;
use crate::postgres::client::SqlSession;
use crate::postgres::replication::slot::{SlotStart, create_exported};
use crate::primitives::failure::{Class, Failure};

/// The code of the failure with which polling ends because the slot is there.
pub(super) const OVER: &str = "slot";

/// How long polling rests for a slot that is being made: what was read after the slot's snapshot would come again from the
/// slot.
const REST: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) enum Handover {
    /// The slot would keep WAL while a backlog is read, so it is made after the first round.
    Later,
    Making {
        task: JoinHandle<Result<SlotStart, Failure>>,
        since: Instant,
    },
    /// What the slot does not bring is still to be read.
    Reading(SlotStart),
    /// It was handed over, and has to be settled.
    Settling,
}

impl Handover {
    /// Begins with a slot that is `known` to have been made for this, if there is one.
    pub(super) fn new(known: Option<SlotStart>) -> Self {
        known.map_or(Self::Later, Self::Reading)
    }

    /// Makes the slot, which has been tried `since` then.
    pub(super) fn make(polling: &Polling, since: Instant) -> Self {
        let Polling { settings, application_name, source } = polling.clone();
        let name = source.slot.unwrap_or_default();
        info!(slot = %name, "slot creation started");
        let task = tokio::spawn(async move {
            create_exported(&settings, &format!("{application_name} slot"), &name).await
        });
        Self::Making { task, since }
    }

    /// Where the slot begins, once it is there. Tries again where that may help.
    pub(super) async fn look(&mut self, polling: &Polling) -> Result<(), Failure> {
        let Self::Making { task, since } = self else { return Ok(()) };
        if !task.is_finished() {
            return Ok(());
        }
        let stopped = |_| Err(Failure::transient("slot creation was canceled"));
        match task.await.unwrap_or_else(stopped) {
            Ok(start) => {
                info!(position = %start.position, snapshot = start.snapshot, "slot creation finished");
                *self = Self::Reading(start);
                Ok(())
            }
            Err(failure) if failure.class() == Class::Transient => {
                warn!(%failure, "cannot create the slot yet");
                *self = Self::make(polling, *since);
                Ok(())
            }
            Err(failure) => Err(failure),
        }
    }
}

impl Poller {
    /// How far the next round goes: up to the slot, if the relay goes over to one; `None` while that cannot be read yet.
    pub(super) async fn bounded(
        &mut self,
        session: &SqlSession,
        now: Present,
    ) -> Result<Option<Present>, Failure> {
        let Some(handover) = &mut self.handover else { return Ok(Some(now)) };
        let is_once = |it: &Arc<PolledTable>| matches!(it.way, PollingWay::RowVersion { .. });
        let waits = self.tables.iter().any(is_once);
        if waits && matches!(handover, Handover::Later) {
            *handover = Handover::make(&self.polling, Instant::now());
        }
        handover.look(&self.polling).await?;
        match handover {
            Handover::Making { since, .. } if since.elapsed() < REST => Ok(None),
            Handover::Later | Handover::Making { .. } => Ok((!waits).then_some(now)),
            Handover::Reading(slot) => {
                self.ledger.goes_over_to(slot);
                let to = snapshot(&slot.snapshot)?;
                // Whatever the slot brings comes later, also where events of one key are parked.
                let lsn = slot.position.max(self.progress.position().lsn());
                let to_at = slot.taken_at.clone();
                Ok(now.to.covers(&to).then_some(Present { to, to_at, lsn }))
            }
            Handover::Settling if self.ledger.is_settled() => {
                self.ledger.hand_over(session).await?;
                let message = "the backfill reached the slot's start position";
                Err(Failure::transient(message).code(OVER))
            }
            // Nothing more is read, but what waits for a later position has to get there.
            Handover::Settling => {
                let Progress { seen, seen_at, .. } = &self.progress;
                Ok(Some(Present { to: snapshot(seen)?, to_at: seen_at.clone(), lsn: now.lsn }))
            }
        }
    }
}
