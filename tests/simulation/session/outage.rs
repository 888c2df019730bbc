//! Runs the actions `Outage` and `LongOutage` of a simulated session, and checks the invariants of
//! an outage: the relay is `blocked`, and parks nothing until the slot's lag exceeds the WAL
//! budget.

use std::time::Duration;

use pgoutbox_relay::status::state::BudgetState;

use super::Session;
use crate::actions::{Action, Broker, Kind, Setting, TOPIC_COUNT};
use crate::checks::{Checked, ensure};
use crate::coverage::Reached;
use crate::source::WAL_BUDGET;

/// The events of an outage are spread evenly over this many ordering keys.
const KEY_COUNT: u8 = 3;
/// The value of `parking.max_events` under [`Setting::SmallStore`].
const SMALL_STORE_EVENTS: usize = 3;
/// The simulated time that passes in each round of an outage, so that the relay's timers expire.
const ROUND_DURATION: Duration = Duration::from_secs(11);

impl Session<'_, '_> {
    /// Makes every destination fail, commits `events` events for `broker`, and checks that the
    /// relay is blocked and has parked nothing. The topics of `broker` become unavailable, and
    /// the other broker goes down. If `is_down` is set, `broker` goes down too.
    ///
    /// Returns `false` if nothing was checked, because `broker` has no topic, the relay was busy,
    /// or the session ended.
    pub(super) fn run_outage(
        &mut self,
        broker: Broker,
        events: u8,
        is_down: bool,
    ) -> Checked<bool> {
        let topics =
            (0..TOPIC_COUNT).filter(|topic| self.world.routing.broker(*topic) == Some(broker));
        let topics: Vec<_> = topics.collect();
        let Some(&topic) = topics.first() else { return Ok(false) };
        if !self.is_idle_and_healthy() {
            return Ok(false);
        }

        // Wait for the longest backoff, so that the relay forgets earlier failures.
        self.wait(Duration::from_secs(600))?;
        self.change_conditions(|conditions| {
            conditions.is_down = Broker::ALL.map(|other| is_down || other != broker);
            for topic in &topics {
                conditions.is_unavailable[*topic] = true;
            }
        });
        self.take_updates()?;

        // Four rounds outlast the 30 s for which the relay holds an event before it would park it.
        self.world
            .wal
            .uncommitted
            .extend((0..events).map(|nth| (nth % KEY_COUNT, topic, Kind::Valid)));
        for _ in 0..4 {
            self.apply(Action::Run)?;
            self.wait(ROUND_DURATION)?;
        }
        // An earlier action may have added a Kafka partition. The relay ends its session to adopt
        // that, and nothing can then be checked.
        if !self.core.is_running() {
            return Ok(false);
        }

        self.world.coverage.record(Reached::Outage);
        let state = self.effects.status.as_ref().map(|status| status.state.name());
        ensure!(Outage, state == Some("blocked"), "the state is {state:?} during an outage");
        let is_parked = !self.world.store.rows.is_empty() || !self.store_worker.jobs.is_empty();
        ensure!(Outage, !is_parked, "events were parked during an outage");
        Ok(true)
    }

    /// Calls [`Self::run_outage`], and then writes unrelated WAL that exceeds the WAL budget.
    /// Unless its policy is to halt, the relay must then park events until the store is full,
    /// and confirm them if they all fit.
    pub(super) fn run_long_outage(&mut self, broker: Broker, events: u8, is_down: bool) -> Checked {
        if !self.run_outage(broker, events, is_down)? {
            return Ok(());
        }

        self.world.wal.write_unrelated(WAL_BUDGET);
        // Give the relay ample time to park the events.
        for _ in 0..20 {
            self.wait(ROUND_DURATION)?;
            self.apply(Action::Run)?;
        }

        // `Refused("halt")` configures the routes with `refused: halt`.
        let parked = self.world.store.rows.len();
        if self.world.has_setting(Setting::Refused("halt")) {
            ensure!(Outage, parked == 0, "events were parked behind a halt");
            return Ok(());
        }
        // The relay ends a session that looks ahead, because that session cannot confirm.
        if !self.core.is_running() {
            return Ok(());
        }

        let state = self.effects.status.as_ref().map(|status| status.state.name());
        ensure!(Outage, state == Some("blocked"), "the state is {state:?} under WAL pressure");
        if self.world.has_setting(Setting::SmallStore) && usize::from(events) >= SMALL_STORE_EVENTS
        {
            // A write that keeps a key in order is made even if the store is full.
            ensure!(Outage, parked >= SMALL_STORE_EVENTS, "only {parked} events are parked");
        } else {
            self.world.coverage.record(Reached::SlotReleased);
            self.expect_confirmed()?;
        }
        Ok(())
    }

    /// Returns the state of the WAL budget in the relay's latest status.
    pub(super) fn budget_state(&self) -> BudgetState {
        self.effects.status.as_ref().and_then(|it| it.wal_budget).unwrap_or_default().state
    }

    /// Checks that the confirmed position has passed every committed event.
    pub(super) fn expect_confirmed(&self) -> Checked {
        let confirmed = self.world.wal.events_before(self.effects.confirm);
        // `facts` has one entry for each committed event. Events are numbered from 0, so the count
        // `confirmed` is also the number of the first unconfirmed one. `Isolation` is the
        // check that undeliverable events do not hold back the confirmed position.
        let committed = self.world.facts.len();
        ensure!(Isolation, confirmed == committed, "event {confirmed} is still unconfirmed");
        Ok(())
    }

    /// Returns whether the relay has no work left, no other process has taken over, and no fault is
    /// active.
    pub(super) fn is_idle_and_healthy(&self) -> bool {
        let world = &*self.world;
        self.unfinished_work().is_none()
            && self.is_owner()
            // The core has not asked to end the session.
            && self.effects.end.is_none()
            && !self.core.is_looking_ahead()
            && self.store_worker.answers.is_empty()
            && self.stream.events.end == world.wal.events.len()
            && self.clients.iter().all(|client| client.0.lock().is_idle())
            && world.wal.uncommitted.is_empty()
            && world.wal.table_read.is_none()
            && world.store.rows.is_empty()
            && world.conditions.degraded == [None; TOPIC_COUNT]
            && world.is_paused == [false; 2]
            && world.conditions.is_down == [false; 2]
            && !(0..TOPIC_COUNT).any(|topic| world.conditions.rejects_writes_to(topic))
    }
}
