//! Runs the actions `Takeover` and `Supersede`, and the end of `MakeWay`, in which another
//! process takes the stream.
//!
//! The superseded relay's clients stay alive, and transmit whatever it has not aborted. The checks
//! excuse that only if the relay was frozen.

use std::time::Duration;

use pgoutbox_relay::core::TICK_INTERVAL;

use super::{Exit, Session};
use crate::actions::{Action, Broker, Loss};
use crate::checks::Checked;
use crate::coverage::Reached;

/// How long after its deadline a polling relay's lease expires, which is the earliest that another
/// process can replace one whose connection hangs.
const LEASE_MARGIN: Duration = Duration::from_secs(2);
/// How long a relay without a source may wait for a sink that it believes to work. The guarantees
/// allow events to arrive late during that time.
const LOST_SOURCE_GRACE: Duration = Duration::from_secs(2);

impl Session<'_, '_> {
    pub(super) fn freeze_and_take_over(&mut self) -> Checked {
        self.core.set_owned_until(Some(self.world.now));
        for client in self.clients {
            client.0.lock().freeze();
        }
        self.run_successor()
    }

    /// Lets the relay run for as long as another process would have to wait, and then starts that.
    pub(super) fn supersede(&mut self, loss: Loss) -> Checked {
        // The relay learns which of its sinks are down.
        self.take_updates()?;
        if !self.is_owner() || !self.core.is_connected() || self.effects.end.is_some() {
            return Ok(());
        }
        let has_in_flight = self.clients.iter().any(|it| it.0.lock().in_flight() > 0);
        self.world.coverage.record_if(Reached::SupersededInFlight, has_in_flight);

        match loss {
            Loss::Expiry => {
                self.core.set_owned_until(Some(self.world.now));
                self.tick_for(LEASE_MARGIN)?;
            }
            Loss::Disconnection => {
                let uses_working_sink = self.clients.iter().any(|client| {
                    let client = client.0.lock();
                    client.in_flight() > 0 && !client.is_down()
                });
                self.apply(Action::LoseSource)?;
                if uses_working_sink {
                    self.tick_for(LOST_SOURCE_GRACE)?;
                }
            }
        }
        self.run_successor()
    }

    /// Runs the standby for which this session has ended. Once that exits, this process continues
    /// at the slot's position.
    pub(super) fn stand_by_after_making_way(&mut self) -> Checked<Exit> {
        let down_sinks = self.clients.iter().filter(|it| it.0.lock().is_down()).count();
        let is_partial_outage = (1..self.clients.len()).contains(&down_sinks);
        self.world.coverage.record_if(Reached::MadeWayInPartialOutage, is_partial_outage);

        self.run_successor()?;
        Ok(self.exit.take().unwrap_or(Exit::Reconnect(self.world.wal.slot)))
    }

    fn tick_for(&mut self, duration: Duration) -> Checked {
        let end = self.world.now.instant + duration;
        while self.world.now.instant < end {
            self.wait(TICK_INTERVAL)?;
        }
        Ok(())
    }

    /// Runs another process, which takes the following actions. This one resumes when that exits,
    /// unless the simulation is over.
    fn run_successor(&mut self) -> Checked {
        self.world.superseded_processes += 1;
        let superseded_at = self.world.now.instant;
        let successor_exit = self.world.run_process()?;
        let elapsed = self.world.now.instant - superseded_at;
        for client in self.clients {
            let mut client = client.0.lock();
            client.open_requests.wait(elapsed);
            client.age_reads(elapsed);
        }
        self.world.superseded_processes -= 1;
        // The empty change gives this process's clients the conditions that have changed meanwhile.
        self.change_conditions(|_| {});
        self.pass_pauses();
        if successor_exit != Exit::Drained {
            return Ok(());
        }

        // The successor has delivered everything, which is the worst time for old messages to
        // arrive.
        for broker in Broker::ALL {
            self.with_client(broker, |client| {
                let oldest = 0;
                for _ in 0..client.in_flight() {
                    client.write(oldest);
                }
            })?;
        }
        self.exit = Some(Exit::Drained);
        self.world.check_last_records()
    }
}
