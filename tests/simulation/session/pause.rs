//! Runs the actions `Pause` and `Resume` of a simulated session, and checks that a paused sink is
//! handed no event.

use pgoutbox_relay::core::Input;
use pgoutbox_relay::pause::PausedSink;

use super::Session;
use crate::actions::Broker;
use crate::checks::{Checked, ensure};

impl Session<'_, '_> {
    /// Stores the pause or its end. A change wakes the core.
    pub(super) fn set_paused(&mut self, broker: Broker, is_paused: bool) -> Checked {
        if self.world.is_paused[broker as usize] == is_paused {
            return Ok(());
        }
        self.world.is_paused[broker as usize] = is_paused;
        self.pass_pauses();
        self.step(Input::Wake)
    }

    /// Gives the core the stored pauses, under the sinks' current names.
    pub(super) fn pass_pauses(&mut self) {
        let mut pauses = Vec::new();
        for broker in Broker::ALL {
            if self.world.is_paused[broker as usize] {
                let sink = self.world.routing.sink_name(broker).to_owned();
                pauses.push(PausedSink { sink, ..PausedSink::default() });
            }
        }
        self.core.set_pauses(&pauses);
    }

    /// Checks that the core's last step has offered nothing to a paused sink. If the core calls the
    /// paused sinks drained, their clients must have nothing left to transmit.
    pub(super) fn check_pauses(&self) -> Checked {
        let is_drained = self.core.are_paused_sinks_drained();
        for broker in Broker::ALL {
            let mut client = self.clients[broker as usize].0.lock();
            // Taking the flag resets it for the next step, also for a sink that is not paused.
            let was_offered_event = std::mem::take(&mut client.was_offered_event);
            if self.world.is_paused[broker as usize] {
                ensure!(Pause, !was_offered_event, "{broker:?} got an event while paused");
                ensure!(Pause, !is_drained || client.is_drained(), "{broker:?} is not drained");
            }
        }
        Ok(())
    }
}
