//! Runs the action `ExpectSteadyCatchUp` of a simulated session. It checks that no key starves and
//! that the confirmed position keeps moving while the destinations accept events.
//!
//! The checks at the end of a simulation cannot see either fault, because both disappear once the
//! backlog is delivered. Time is counted in *rounds*. In one round, the source, each sink and the
//! store answer once.

use std::collections::{BTreeMap, BTreeSet};

use pgoutbox_relay::core::TICK_INTERVAL;

use super::Session;
use crate::actions::{Action, Key};
use crate::checks::{Checked, ensure};

/// A key that waits for more rounds than this is starving.
const MAX_ROUNDS_WITHOUT_DELIVERY: usize = 6;
/// The confirmed position may stand still for this many rounds. It must wait for the slowest event
/// of a transaction, and for receipts.
const MAX_ROUNDS_WITHOUT_CONFIRMATION: usize = 10;

impl Session<'_, '_> {
    /// Runs rounds until the brokers have written every event, and checks both limits after each
    /// round.
    pub(super) fn expect_steady_catch_up(&mut self) -> Checked {
        let mut rounds_without_delivery = BTreeMap::<Key, usize>::new();
        let mut rounds_without_confirmation = 0;
        while self.world.facts.iter().any(|facts| !facts.is_written) {
            let earlier_message_count = self.world.messages.len();
            // `effects.confirm` is the position that the core has confirmed.
            let earlier_position = self.effects.confirm;
            self.run_round()?;

            let messages = &self.world.messages[earlier_message_count..];
            let served_keys: BTreeSet<Key> = messages.iter().map(|message| message.key).collect();
            rounds_without_delivery.retain(|key, _| !served_keys.contains(key));
            for key in self.keys_with_undelivered_events().difference(&served_keys) {
                let rounds = rounds_without_delivery.entry(*key).or_default();
                *rounds += 1;
                ensure!(
                    Starvation,
                    *rounds <= MAX_ROUNDS_WITHOUT_DELIVERY,
                    "key {key} has waited for {rounds} rounds"
                );
            }

            let confirmed_events = self.world.wal.events_before(self.effects.confirm);
            if self.effects.confirm > earlier_position || confirmed_events == self.world.facts.len()
            {
                rounds_without_confirmation = 0;
            } else {
                rounds_without_confirmation += 1;
            }
            ensure!(
                Standstill,
                rounds_without_confirmation <= MAX_ROUNDS_WITHOUT_CONFIRMATION,
                "the position has stayed before event {confirmed_events} for {rounds_without_confirmation} rounds"
            );
        }
        Ok(())
    }

    /// Advances the clock by one tick, reports the store's writes as durable, and lets the source,
    /// sinks and store work.
    fn run_round(&mut self) -> Checked {
        self.wait(TICK_INTERVAL)?;
        self.apply(Action::ReportDurable)?;
        self.apply(Action::Run)
    }

    /// Returns the keys of the undelivered events that the relay has read or parked. An unread
    /// event waits for room in the window, and is not starving.
    fn keys_with_undelivered_events(&self) -> BTreeSet<Key> {
        let events = self.world.wal.events.iter().zip(&self.world.facts);
        // `stream.events` is the range of events that this session has read.
        let read = events.take(self.stream.events.end);
        read.filter(|(_, facts)| !facts.is_written).map(|(event, _)| event.key).collect()
    }
}
