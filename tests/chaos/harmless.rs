//! Checks that a chaos action is *harmless*: afterwards the relays need no operator, have fired no
//! critical alert, and do not redeliver most of a table.

use tokio::time::Instant;

use crate::Result;
use crate::common::blocking::pause_ms;
use crate::ledger::Kind;
use crate::oracle::RelayAndEvent;
use crate::relay::Instance;
use crate::walk::Walk;

/// How many rows are written before the action, so that the table has something that could be
/// redelivered.
const HISTORY_ROWS: usize = 12;

/// Fewer duplicates than this are never a mass redelivery.
const MIN_MASS_REDELIVERY_EVENTS: usize = 5;

/// How long the relays are observed after an action, at least. This exceeds `monitor.interval`, so
/// that each relay has checked the catalog and stored its progress.
const MIN_OBSERVATION_MS: u128 = 1200;

impl Walk<'_> {
    /// Runs `action` from a settle point, so that no fault can explain what follows. The relays
    /// must then deliver new events without any fix or restart, and must not redeliver most of
    /// `table`. Like `action`, this returns whether the action was possible.
    pub fn run_harmless_action(
        &mut self,
        table: usize,
        action: impl FnOnce(&mut Self) -> Result<bool>,
    ) -> Result<bool> {
        // This is the name of the action that the walk is running, for the log and for error
        // messages.
        let name = self.action;
        self.end_all_faults()?;
        self.write_to(Some(table), Kind::Plain, HISTORY_ROWS)?;
        self.run_settle_point()?;
        self.await_stored_progress()?;

        self.log_step(&format!("{name} t{table}"));
        let present = self.events_in_table(table)?;
        let deliveries_before = self.delivery_counts(present);
        self.check_no_false_alarm(|walk| {
            if !action(walk)? {
                return Ok(false);
            }

            let events_per_source = 1;
            for source in walk.sources() {
                walk.write_to(source, Kind::Plain, events_per_source)?;
            }
            walk.await_delivery_without_operator(name)?;
            walk.check_no_mass_redelivery(name, &deliveries_before)?;
            Ok(true)
        })
    }

    /// Returns the number of deliveries so far, without resends, for each of these events and each
    /// live relay.
    pub fn delivery_counts(
        &self,
        events: impl IntoIterator<Item = usize>,
    ) -> Vec<(RelayAndEvent, usize)> {
        let relays = self.live_relays();
        let mut counts = Vec::new();
        for number in events {
            for &relay in &relays {
                if let Some(count) = self.delivery_count((relay, number)) {
                    counts.push(((relay, number), count));
                }
            }
        }
        counts
    }

    /// Fails if a relay has redelivered more than half of its events in `allowed`. That list says
    /// how often each relay may have delivered each event, and usually comes from
    /// [`Self::delivery_counts`] before the action.
    pub fn check_no_mass_redelivery(
        &self,
        action: &str,
        allowed: &[(RelayAndEvent, usize)],
    ) -> Result {
        for relay in self.live_relays() {
            let of_relay = allowed.iter().filter(|((owner, _), _)| *owner == relay);
            let total = of_relay.clone().count();
            let mut redelivered = Vec::new();
            for &(event, allowed_count) in of_relay {
                if self.delivery_count(event).is_some_and(|count| count > allowed_count) {
                    redelivered.push(event);
                }
            }

            if redelivered.len() >= MIN_MASS_REDELIVERY_EVENTS && 2 * redelivered.len() > total {
                self.fail_if_any(
                    &format!("redelivered: most of {total} events after `{action}`"),
                    &redelivered,
                )?;
            }
        }
        Ok(())
    }

    /// Counts the deliveries without resends. Returns `None` if the relay never had to deliver the
    /// event.
    fn delivery_count(&self, (relay, number): RelayAndEvent) -> Option<usize> {
        // `delivered_to_sinks` has an entry for each delivery.
        let obligation = self.events[number].obligations.get(&relay)?;
        Some(obligation.delivered_to_sinks.len() - obligation.resends)
    }

    /// Waits up to 3 s until the relays have stored that the existing rows are processed. Until
    /// then they may redeliver them.
    pub fn await_stored_progress(&mut self) -> Result {
        let xid = self.sql.value("SELECT pg_current_xact_id()")?;
        let slots: Vec<_> = self.live_relays().into_iter().flat_map(|it| self.slots(it)).collect();
        // This selects the slots whose stored snapshot of processed transactions has not passed
        // `xid`.
        let lagging_slots_sql = format!(
            "SELECT name FROM unnest('{{{}}}'::text[]) AS name \
             JOIN pgoutbox.relay ON slot = name || '/state' \
             WHERE split_part(polled::jsonb #>> '{{progress,snapshot}}', ':', 1)::xid8 <= '{xid}'",
            slots.join(",")
        );

        // Check 40 times, 75 ms apart. `write` commits a few random events now and then, because an
        // idle relay stores no progress. A timeout is no error: a relay that polls by a
        // status column records its progress in the rows, so its snapshot need not advance.
        for round in 0..40 {
            if round % 10 == 0 {
                self.write()?;
            }
            pause_ms(75);
            if self.sql.rows(&lagging_slots_sql)?.is_empty() {
                break;
            }
        }
        self.read_all_deliveries()
    }

    /// Waits until all events are delivered, without applying fixes. Fails if an instance halts or
    /// exits.
    pub fn await_delivery_without_operator(&mut self, action: &str) -> Result {
        let started = Instant::now();
        loop {
            pause_ms(150);
            self.check_invariants()?;
            for relay in self.live_relays() {
                let is_halted = |instance: &mut Instance| {
                    !instance.process.is_running()
                        || instance.status().is_some_and(|status| status["state"] == "halted")
                };
                if self.relays[relay].instances.iter_mut().any(is_halted) {
                    // Restarting an instance that has exited saves its last output, which
                    // `reported_problems` then includes.
                    self.start_missing_instances(relay)?;
                    let complaints = self.reported_problems(relay);
                    return Err(format!(
                        "halted: r{relay} after `{action}`: {}",
                        complaints.trim()
                    )
                    .into());
                }
            }

            let pending = self.pending_deliveries();
            if pending.is_empty() && started.elapsed().as_millis() > MIN_OBSERVATION_MS {
                return self.read_all_deliveries();
            }
            if let Some(&(relay, _)) = pending.first()
                && started.elapsed() > self.options.timeout
            {
                let complaints = self.reported_problems(relay);
                let what = format!("lost or stuck: after `{action}`: {}", complaints.trim());
                return self.fail_if_any(&what, &pending);
            }
        }
    }
}
