//! Plays the operator in a chaos walk: it runs the fixes that pgoutbox prints, and waits until the
//! relays have delivered.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use serde_json::Value;
use tokio::time::Instant;

use crate::Result;
use crate::common::blocking::pause_ms;
use crate::ledger::{Exposure, Kind, Obligation, Outcome};
use crate::relay::Instance;
use crate::walk::Walk;

/// This timeout lets any command finish that no fault obstructs.
pub const LONG_TIMEOUT_MS: u64 = 60_000;

/// While the operator waits for a relay, it runs `pgoutbox check` once in this many rounds of
/// repairs.
const ROUNDS_PER_CHECK: u64 = 5;

/// In place of a table's index, this makes an exposure apply to all tables and to logical messages.
const ALL_SOURCES: Option<usize> = None;

/// Returns the gaps that a relay's status reports, in any of the three fields that can have them.
fn gaps(status: &Value) -> Vec<&Value> {
    let tables =
        [&status["gaps"], &status["monitor"]["gaps"]].into_iter().filter_map(Value::as_array);
    tables.flatten().chain([&status["publication_gap"]]).filter(|gap| !gap.is_null()).collect()
}

/// Extracts each `ALTER PUBLICATION` from `text`. Those between `BEGIN` and `COMMIT` stay together,
/// and so run as one transaction.
fn publication_fixes(mut text: &str) -> Vec<&str> {
    let mut fixes = Vec::new();
    while let Some(start) = text.find("ALTER PUBLICATION") {
        let terminator = if text[..start].ends_with("BEGIN; ") { "; COMMIT" } else { ";" };
        // The SQL ends at the closing backtick or at the end of the line, at the latest.
        let span = text[start..].split(['`', '\n']).next().unwrap_or_default();
        let fix = span.split(terminator).next().unwrap_or_default();
        fixes.push(fix);
        text = &text[start + fix.len()..];
    }
    fixes
}

impl Walk<'_> {
    /// Runs `init` until it succeeds. Faults may obstruct or interrupt the first attempt.
    pub fn init(&mut self, relay: usize, flags: &[&str]) -> Result {
        let args = [&["init"], flags].concat();
        // Step 0 is the walk's setup.
        let timeout_ms =
            if self.step == 0 { LONG_TIMEOUT_MS } else { self.random_command_timeout_ms() };
        let mut output = self.run_command(relay, &args, timeout_ms)?;
        // `output.code` is the command's exit code, or `None` if it was killed.
        for attempt in 0..5 {
            if output.code == Some(0) {
                // An earlier release may leave the creation of the slot to `pgoutbox run`, which
                // polls until then.
                if self.runs_old_binary && output.text.contains("deferred slot") {
                    self.record_exposure(relay, ALL_SOURCES, Exposure::Gap);
                }
                return Ok(());
            }

            self.end_all_faults()?;
            if output.code.is_some() && output.text.contains("pgoutbox recover") {
                self.recover(relay, LONG_TIMEOUT_MS)?;
            }
            pause_ms(500 * attempt);
            output = self.run_command(relay, &args, LONG_TIMEOUT_MS)?;
        }
        Err(format!("stuck: init keeps failing (r{relay})\n{}", output.text).into())
    }

    /// Runs `init` for tables that are new to a relay, and records which existing rows it must
    /// deliver.
    pub fn init_new_tables(
        &mut self,
        relay: usize,
        tables: &[usize],
        sends_existing: bool,
    ) -> Result {
        let existing = self.events.iter().filter(|it| it.outcome == Outcome::Committed);
        let existing: Vec<_> = existing.map(|event| event.number).collect();
        self.init(relay, &["--existing", if sends_existing { "send" } else { "skip" }])?;

        for &table in tables {
            self.tables[table].is_known_to_relays = true;
            let present = self.events_in_table(table)?;
            for &number in &existing {
                let event = &mut self.events[number];
                // Only the events whose rows still exist can be delivered, so only those get an
                // obligation again.
                if event.source == Some(table) {
                    event.obligations.remove(&relay);
                }
                if present.contains(&number) {
                    let may_be_lost =
                        (!sends_existing).then_some("row existed at `init --existing skip`");
                    event.obligations.insert(
                        relay,
                        Obligation { loss_exemption: may_be_lost, ..Obligation::default() },
                    );
                }
            }
            // A running instance ignores the table until it gets the new configuration, so the
            // table's new events can miss the slot. A backfill alone excuses no loss.
            if !self.relays[relay].instances.is_empty() {
                self.record_exposure(relay, Some(table), Exposure::Gap);
            } else if sends_existing {
                self.record_exposure(relay, Some(table), Exposure::TableRead);
            }
        }
        Ok(())
    }

    /// Returns a random timeout. Sometimes it interrupts even a healthy command, and otherwise only
    /// one that a fault blocks.
    pub fn random_command_timeout_ms(&mut self) -> u64 {
        if self.rng.random_bool(0.3) { self.rng.random_range(20..250) } else { 3000 }
    }

    pub fn recover(&mut self, relay: usize, timeout_ms: u64) -> Result {
        self.record_exposure(relay, ALL_SOURCES, Exposure::TableRead);
        self.exempt_keys_with_held_deletions(relay);
        self.run_command(relay, &["recover"], timeout_ms).map(drop)
    }

    /// Exempts from the check of order what a deleted row makes overtake a gap that waits for
    /// `recover`. No backfill can replace the parked event of such a row, so it is sent first.
    fn exempt_keys_with_held_deletions(&mut self, relay: usize) {
        // The first number in a slot's name is the relay's index.
        let holds_sql = format!(
            "SELECT 1 FROM pgoutbox.relay WHERE substring(slot, '[0-9]+') = '{relay}' \
             AND resend @? '$.tables.*.pin.guard.hold'"
        );
        if self.sql.rows(&holds_sql).unwrap_or_default().is_empty() {
            return;
        }

        // Going backwards finds each deleted row before the earlier events of its key.
        let mut keys = BTreeSet::new();
        for event in self.events.iter_mut().rev() {
            let Some(obligation) = event.obligations.get_mut(&relay) else { continue };
            if !obligation.delivered_to_sinks.is_empty() {
                continue;
            }
            if event.is_row_deleted {
                keys.insert(event.key.clone());
            } else if keys.contains(&event.key) {
                obligation.order_exemption = Some("gap overtaken by a deleted row that was held");
            }
        }
    }

    /// Returns the last output of an instance that has exited, followed by lines of the form
    /// `state: table: reason: fix`. There is one line for each running instance's status and
    /// for each gap in it. Absent fields are left out.
    pub fn reported_problems(&self, relay: usize) -> String {
        let mut text = self.relays[relay].exit_message.clone();
        for status in self.relays[relay].instances.iter().filter_map(Instance::status) {
            for report in gaps(&status).into_iter().chain([&status]) {
                let fields =
                    ["state", "table", "reason", "fix"].map(|field| report[field].as_str());
                let line = fields.into_iter().flatten().collect::<Vec<_>>().join(": ");
                text += &format!("\n{line}");
            }
        }
        text
    }

    /// Applies the fixes that a relay reports, and those in the text `additional_fixes`.
    pub fn apply_fixes(&mut self, relay: usize, additional_fixes: &str) -> Result {
        // A fix may acknowledge a possible loss, so that is judged first.
        self.check_reported_deletions_are_real(relay)?;
        let text = format!("{}\n{additional_fixes}", self.reported_problems(relay));
        self.relays[relay].exit_message.clear();
        // A fault may block a command, so the timeout is short while there is one.
        let timeout_ms = if self.faults.is_empty() { LONG_TIMEOUT_MS } else { 2000 };
        let is_halted = text.contains("\nhalted");

        for statements in publication_fixes(&text) {
            // The fix may be a repeat or out of date. If it is needed, it is reported again.
            self.execute_unless_locked(statements).ok();
        }
        // This fix means that the relay was switched to polling while its slot still had events
        // that it must stream first.
        if self.relays[relay].polls && text.contains("with its previous configuration") {
            self.log_detail(format!("r{relay} returns to WAL mode to drain its slot"));
            self.relays[relay].polls = false;
            self.record_exposure(relay, ALL_SOURCES, Exposure::Gap);
            return self.restart(relay);
        }
        if text.contains("pgoutbox recover") {
            self.recover(relay, timeout_ms)?;
        }
        if text.contains("pgoutbox init") {
            self.run_command(relay, &["init"], timeout_ms)?;
        }
        // A halted relay may take a minute to retry.
        if is_halted { self.restart(relay) } else { Ok(()) }
    }

    /// Runs `pgoutbox check`, and returns the fixes of its findings, separated by newlines.
    pub fn fixes_from_check(&mut self, relay: usize) -> Result<String> {
        let output = self.run_command(relay, &["check", "--json"], LONG_TIMEOUT_MS)?;
        // The findings are indented JSON among log lines, so each fix is on a line of its own.
        let fix_in = |line: &str| {
            let json = line.trim().strip_prefix("\"fix\": ")?.trim_end_matches(',');
            serde_json::from_str::<String>(json).ok()
        };
        Ok(output.text.lines().filter_map(fix_in).collect::<Vec<_>>().join("\n"))
    }

    /// Returns whether every shard is streaming, has an active slot unless it polls, and is known
    /// to have no gap.
    fn is_healthy(&self, relay: usize) -> Result<bool> {
        for shard in self.relays[relay].all_shards() {
            let Some((_, status)) = self.relays[relay].streaming_port_and_status(shard) else {
                return Ok(false);
            };
            let active_slot_sql = format!(
                "SELECT 1 FROM pg_replication_slots \
                 WHERE slot_name = '{}' AND active AND confirmed_flush_lsn IS NOT NULL",
                shard.name(relay)
            );
            let has_source =
                self.relays[relay].polls || !self.sql.rows(&active_slot_sql)?.is_empty();
            // Without `monitor`, the status cannot tell yet whether there are gaps.
            if !has_source || status["monitor"].is_null() || !gaps(&status).is_empty() {
                return Ok(false);
            }
            if self.has_unacknowledged_slot_loss(&shard.name(relay))? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether the stored state says that `slot` was replaced, and `recover` has not
    /// acknowledged that. A session stores this before it streams, but the status shows the gap
    /// only after the monitor's next sample.
    fn has_unacknowledged_slot_loss(&self, slot: &str) -> Result<bool> {
        let sql = format!(
            "SELECT 1 FROM pgoutbox.relay WHERE slot = '{slot}/state' \
             AND polled::jsonb ->> 'replaced_at' IS NOT NULL \
             AND resend @? '$.possible_losses[*] ? (@.table == null)'"
        );
        Ok(!self.sql.rows(&sql)?.is_empty())
    }

    /// Ends all faults, and deploys a configuration that can deliver every event.
    pub fn end_faults_and_update_relays(&mut self) -> Result {
        self.end_all_faults()?;
        let use_old = false;
        self.deploy_binary(use_old)?;
        if self.events.iter().any(|event| event.is_undeliverable(self.generation)) {
            self.generation += 1;
        }

        for relay in self.live_relays() {
            let config = self.config(relay);
            let shard_count = self.relays[relay].shards;
            // During a reshard, the instances of the other set have a different configuration on
            // purpose.
            let is_outdated = |instance: &Instance| {
                instance.shard.count == shard_count && instance.config != config
            };
            if self.relays[relay].instances.iter().any(is_outdated) {
                self.stop(relay);
            }
            self.start_missing_instances(relay)?;
        }
        Ok(())
    }

    /// Starts missing instances, applies fixes and retries parked events.
    pub fn repair_relay(&mut self, relay: usize) -> Result {
        // The first round does not run `pgoutbox check`.
        let first_round = 1;
        self.run_repair_round(relay, first_round)
    }

    /// Does the work of [`Self::repair_relay`] for a caller that counts its rounds from 1. Once in
    /// [`ROUNDS_PER_CHECK`] rounds, this also runs `pgoutbox check`, which must not panic. The
    /// fixes of `check` are ignored, because it advises `init` even for a healthy relay. Running
    /// that `init` could hide a stall that the relay's own status does not explain.
    pub fn run_repair_round(&mut self, relay: usize, round: u64) -> Result {
        self.start_missing_instances(relay)?;
        if round.is_multiple_of(ROUNDS_PER_CHECK) {
            self.run_command(relay, &["check", "--json"], LONG_TIMEOUT_MS)?;
        }
        self.apply_fixes(relay, "")?;

        // Each stored event is identified by its relay and its number. Skipped events stay stored,
        // but need no retry.
        let has_parked =
            self.read_parked_events().unwrap_or_default().into_keys().any(|(owner, number)| {
                let obligation = self.events[number].obligations.get(&relay);
                owner == relay && !obligation.is_some_and(|obligation| obligation.skipped)
            });
        if has_parked && self.relays[relay].is_streaming() {
            self.run_command(relay, &["parked", "retry", "--all"], LONG_TIMEOUT_MS)?;
        }
        Ok(())
    }

    /// Ends all faults, then requires every event to be delivered or skipped, and no gap to remain.
    pub fn run_settle_point(&mut self) -> Result {
        self.log_step("settle");
        self.end_faults_and_update_relays()?;
        self.make_scheduled_events_due()?;
        // Write one more deliverable event to each source, which is a table or the logical
        // messages, to prove that each still works.
        for source in self.sources() {
            let event_count = 1;
            self.write_to(source, Kind::Plain, event_count)?;
        }

        self.await_delivery()?;
        self.await_empty_schedule()?;
        self.require_readable_rows()?;
        self.check_last_records()?;
        self.check_leaks()?;
        self.check_checkpoint()?;

        // Every relay is now healthy and has no gap, so the earlier exposures do not apply to later
        // events.
        for relay in &mut self.relays {
            relay.exposure_of_all_sources = None;
            relay.table_exposures.clear();
            relay.exit_message.clear();
        }
        for table in &mut self.tables {
            table.is_known_to_relays = true;
        }
        self.settled_at = self.step;
        self.totals.add("walks", "settle points", 1);
        self.read_all_deliveries()?;
        self.check_duplicates()?;
        self.check_receipts()?;
        self.check_problems_have_ended()
    }

    /// Waits until no event is pending and all relays are healthy, and repairs them at growing
    /// intervals. Fails if the number of pending events stops falling for too long.
    pub fn await_delivery(&mut self) -> Result {
        let mut last_progress = Instant::now();
        let mut fewest_pending = usize::MAX;
        let mut next_repair = last_progress + Duration::from_millis(500);
        let mut round = 0;
        loop {
            pause_ms(150);
            self.check_invariants()?;
            let pending = self.pending_deliveries();
            let mut waiting = Vec::new();
            for relay in self.live_relays() {
                if pending.iter().any(|&(owner, _)| owner == relay) || !self.is_healthy(relay)? {
                    waiting.push(relay);
                }
            }
            let Some(&first) = waiting.first() else { return Ok(()) };

            if pending.len() < fewest_pending {
                last_progress = Instant::now();
                fewest_pending = pending.len();
            } else if last_progress.elapsed() > self.options.timeout {
                return self.fail_as_lost_or_stuck(first);
            }

            if Instant::now() < next_repair {
                continue;
            }
            round += 1;
            for relay in waiting {
                self.run_repair_round(relay, round)?;
            }
            next_repair = Instant::now() + Duration::from_millis(500 + 500 * round);
        }
    }

    /// Always fails. The error reports lost events if `relay` is healthy, and a stuck relay
    /// otherwise. It includes the history of the pending events if there are any.
    fn fail_as_lost_or_stuck(&mut self, relay: usize) -> Result {
        self.start_missing_instances(relay)?;
        let what = if self.is_healthy(relay)? {
            "lost: a healthy relay never delivered events".to_owned()
        } else {
            format!("stuck: r{relay} reports: {}", self.reported_problems(relay).trim())
        };
        self.fail_if_any(&what, &self.pending_deliveries())?;
        Err(what.into())
    }
}
