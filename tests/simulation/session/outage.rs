//! The invariants of an outage: the relay is `blocked` and parks nothing until the lag exceeds the WAL budget.

use std::time::Duration;

use pgoutbox::internals::relay::BudgetState;

use super::Session;
use crate::actions::{Action, Broker, Kind, Setting, TOPICS};
use crate::checks::{Checked, ensure};
use crate::coverage::Reached;
use crate::source::WAL_BUDGET;

impl Session<'_, '_> {
    /// Returns whether it took place.
    pub(super) fn outage(&mut self, broker: Broker, events: u8, is_down: bool) -> Checked<bool> {
        let topics = (0..TOPICS).filter(|topic| self.world.routing.broker(*topic) == Some(broker));
        let topics: Vec<_> = topics.collect();
        let Some(&topic) = topics.first().filter(|_| self.is_at_rest()) else { return Ok(false) };
        // Earlier failures are forgotten.
        self.wait(Duration::from_secs(600))?;
        self.change(|it| {
            it.is_down = Broker::ALL.map(|other| is_down || other != broker);
            topics.iter().for_each(|topic| it.is_unavailable[*topic] = true);
        });
        self.take_reports()?;
        self.world.wal.uncommitted.extend((0..events).map(|nth| (nth % 3, topic, Kind::Valid)));
        for _ in 0..4 {
            self.apply(Action::Run)?;
            self.wait(Duration::from_secs(11))?;
        }
        // A new partition ends the session.
        if !self.core.is_running() {
            return Ok(false);
        }
        self.world.coverage.mark(Reached::Outage);
        let state = self.effects.status.as_ref().map(|status| status.state.name());
        ensure!(Outage, state == Some("blocked"), "the state is {state:?} during an outage");
        let is_parked = !self.world.store.rows.is_empty() || !self.worker.jobs.is_empty();
        ensure!(Outage, !is_parked, "events were parked during an outage");
        Ok(true)
    }

    pub(super) fn long_outage(&mut self, broker: Broker, events: u8, is_down: bool) -> Checked {
        if !self.outage(broker, events, is_down)? {
            return Ok(());
        }
        // The cap pays for one event. Earlier ones of its key must follow when their sink returns them.
        let of_one_key = usize::from(events.div_ceil(3));
        for (wal, most) in [(WAL_BUDGET, of_one_key), (100 * WAL_BUDGET, usize::MAX)] {
            self.world.wal.write_other(wal);
            for _ in 0..20 {
                self.wait(Duration::from_secs(11))?;
                self.apply(Action::Run)?;
            }
            ensure!(Outage, self.world.store.rows.len() <= most, "parking exceeded its cap");
        }
        if self.world.has(Setting::Refused("halt")) {
            ensure!(Outage, self.world.store.rows.is_empty(), "events were parked behind a halt");
        } else if self.core.is_running()
            && !self.world.has(Setting::SmallStore)
            && !self.core.is_looking_ahead()
        {
            let state = self.effects.status.as_ref().map(|status| status.state.name());
            ensure!(Outage, state == Some("blocked"), "the state is {state:?} under WAL pressure");
            self.world.coverage.mark(Reached::SlotReleased);
            self.expect_confirmed()?;
        }
        Ok(())
    }

    pub(super) fn budget_state(&self) -> BudgetState {
        self.effects.status.as_ref().and_then(|it| it.wal_budget).unwrap_or_default().state
    }

    pub(super) fn expect_confirmed(&self) -> Checked {
        let confirmed = self.world.wal.events_before(self.effects.confirm);
        ensure!(
            Isolation,
            confirmed == self.world.facts.len(),
            "event {confirmed} holds the stream"
        );
        Ok(())
    }

    /// Whether there is no fault and nothing to do.
    pub(super) fn is_at_rest(&self) -> bool {
        let world = &*self.world;
        self.undrained().is_none()
            && self.is_owner()
            && self.effects.end.is_none()
            && !self.core.is_looking_ahead()
            && self.worker.answers.is_empty()
            && self.stream.events.end == world.wal.events.len()
            && self.clients.iter().all(|client| client.0.lock().is_idle())
            && world.wal.uncommitted.is_empty()
            && world.wal.table_read.is_none()
            && world.store.rows.is_empty()
            && world.conditions.degraded == [None; TOPICS]
            && world.conditions.is_down == [false; 2]
            && !(0..TOPICS).any(|topic| world.conditions.refuses(topic))
    }
}
