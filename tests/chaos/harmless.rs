//! Checks that an action needs no operator and resends no history.

use tokio::time::Instant;

use crate::Result;
use crate::common::blocking::pause;
use crate::ledger::Kind;
use crate::oracle::Owed;
use crate::relay::Instance;
use crate::walk::Walk;

/// Rows that are written first, so that a table has a history that could be resent.
const HISTORY: usize = 12;

/// Fewer duplicates than this are never a mass redelivery.
const FEW: usize = 5;

/// Longer than `monitor.interval`, so that each relay has looked at the catalog and stored its progress.
const WATCH_MILLISECONDS: u128 = 1200;

impl Walk<'_> {
    /// Runs `action` from a settle point, so that no fault can explain what follows. The relays must then deliver new
    /// events without any fix or restart, and must not redeliver most of `table`.
    pub fn harmless(
        &mut self,
        table: usize,
        action: impl FnOnce(&mut Self) -> Result<bool>,
    ) -> Result<bool> {
        let name = self.action;
        self.end_all_faults()?;
        self.write_to(Some(table), Kind::Plain, HISTORY)?;
        self.settle()?;
        self.await_stored_progress()?;
        self.begin_step(&format!("{name} t{table}"));
        let present = self.present(table)?;
        let history = self.delivery_counts(present);
        if !action(self)? {
            return Ok(false);
        }
        for source in self.sources() {
            self.write_to(source, Kind::Plain, 1)?;
        }
        self.await_unattended(name)?;
        self.reject_mass_redelivery(name, &history).map(|()| true)
    }

    /// The number of deliveries so far, for each of these events and each live relay.
    pub fn delivery_counts(&self, events: impl IntoIterator<Item = usize>) -> Vec<(Owed, usize)> {
        let relays = self.live_relays();
        let pairs = events.into_iter().flat_map(|n| relays.iter().map(move |&relay| (relay, n)));
        pairs.filter_map(|owed| Some((owed, self.delivery_count(owed)?))).collect()
    }

    /// Fails if a relay has exceeded the `allowed` deliveries for more than half of its events.
    pub fn reject_mass_redelivery(&self, action: &str, allowed: &[(Owed, usize)]) -> Result {
        for relay in self.live_relays() {
            let own = allowed.iter().filter(|(owed, _)| owed.0 == relay);
            let again =
                own.clone().filter(|(owed, count)| self.delivery_count(*owed) > Some(*count));
            let again = Vec::from_iter(again.map(|it| it.0));
            let all = own.count();
            if again.len() >= FEW && 2 * again.len() > all {
                self.reject(
                    &format!("redelivered: most of {all} events after `{action}`"),
                    &again,
                )?;
            }
        }
        Ok(())
    }

    fn delivery_count(&self, (relay, number): Owed) -> Option<usize> {
        let duty = self.events[number].duties.get(&relay)?;
        Some(duty.deliveries.len() - duty.resends)
    }

    /// Delivered events may be redelivered until the relay has stored that they are published.
    pub fn await_stored_progress(&mut self) -> Result {
        let xid = self.sql.rows("SELECT pg_current_xact_id()")?.concat().concat();
        let slots: Vec<_> = self.live_relays().into_iter().flat_map(|it| self.slots(it)).collect();
        let behind = format!(
            "SELECT slot FROM pgoutbox.relay WHERE slot = ANY ('{{{}}}') \
             AND pg_snapshot_xmin(published_to) <= '{xid}'",
            slots.join(",")
        );
        // An idle relay stores nothing, and a status column needs no snapshot.
        for round in 0..40 {
            if round % 10 == 0 {
                self.write()?;
            }
            pause(75);
            if self.sql.rows(&behind)?.is_empty() {
                break;
            }
        }
        self.consume(true)
    }

    fn await_unattended(&mut self, action: &str) -> Result {
        let started = Instant::now();
        loop {
            pause(150);
            self.check()?;
            for relay in self.live_relays() {
                let is_halted = |it: &mut Instance| {
                    !it.process.is_running()
                        || it.status().is_some_and(|it| it["state"] == "halted")
                };
                if self.relays[relay].instances.iter_mut().any(is_halted) {
                    self.supervise(relay)?;
                    let complaints = self.complaints(relay);
                    return Err(format!(
                        "halted: r{relay} after `{action}`: {}",
                        complaints.trim()
                    )
                    .into());
                }
            }
            let pending = self.pending();
            if pending.is_empty() && started.elapsed().as_millis() > WATCH_MILLISECONDS {
                return self.consume(true);
            }
            if let Some(&(relay, _)) = pending.first()
                && started.elapsed() > self.options.timeout
            {
                let complaints = self.complaints(relay);
                let what = format!("lost or stuck: after `{action}`: {}", complaints.trim());
                return self.reject(&what, &pending);
            }
        }
    }
}
