//! The operator, who runs the fixes that pgoutbox prints and waits for the relays to settle.

use std::time::Duration;

use rand::Rng;
use serde_json::Value;
use tokio::time::Instant;

use crate::Result;
use crate::common::blocking::pause;
use crate::ledger::{Duty, Exposure, Kind, Outcome};
use crate::relay::Instance;
use crate::walk::Walk;

/// Milliseconds for a command that no fault obstructs.
pub const UNINTERRUPTED: u64 = 60_000;

fn gaps(status: &Value) -> Vec<&Value> {
    let tables =
        [&status["gaps"], &status["monitor"]["gaps"]].into_iter().filter_map(Value::as_array);
    tables.flatten().chain([&status["publication_gap"]]).filter(|gap| !gap.is_null()).collect()
}

/// Each `ALTER PUBLICATION` in `text`. Those between `BEGIN` and `COMMIT` stay together, and so run as one transaction.
fn publication_fixes(mut text: &str) -> Vec<&str> {
    let mut fixes = Vec::new();
    while let Some(start) = text.find("ALTER PUBLICATION") {
        let end = if text[..start].ends_with("BEGIN; ") { "; COMMIT" } else { ";" };
        let span = text[start..].split(['`', '\n']).next().unwrap_or_default();
        let fix = span.split(end).next().unwrap_or_default();
        fixes.push(fix);
        text = &text[start + fix.len()..];
    }
    fixes
}

impl Walk<'_> {
    /// Runs `init` until it succeeds. Faults may obstruct or interrupt the first attempt.
    pub fn init(&mut self, relay: usize, flags: &[&str]) -> Result {
        let args = [&["init"], flags].concat();
        let limit = if self.step == 0 { UNINTERRUPTED } else { self.command_limit() };
        let mut output = self.cli(relay, &args, limit)?;
        for attempt in 0..5 {
            if output.code == Some(0) {
                // An interrupted `init` can also leave the slot to `run`, which polls until then.
                if output.text.contains("deferred slot") {
                    self.expose(relay, None, Exposure::Gap);
                }
                return Ok(());
            }
            self.end_all_faults()?;
            if output.code.is_some() && output.text.contains("pgoutbox recover") {
                self.recover(relay, UNINTERRUPTED)?;
            }
            pause(500 * attempt);
            output = self.cli(relay, &args, UNINTERRUPTED)?;
        }
        Err(format!("stuck: init keeps failing (r{relay})\n{}", output.text).into())
    }

    /// Runs `init` for tables that are new to a relay, and records which existing rows it owes.
    pub fn register(&mut self, relay: usize, tables: &[usize], send: bool) -> Result {
        let existing = self.events.iter().filter(|it| it.outcome == Outcome::Committed);
        let existing: Vec<_> = existing.map(|event| event.number).collect();
        self.init(relay, &["--existing", if send { "send" } else { "skip" }])?;
        for &table in tables {
            let present = self.present(table)?;
            for &number in &existing {
                let event = &mut self.events[number];
                if event.source == Some(table) {
                    event.duties.remove(&relay);
                }
                if present.contains(&number) {
                    let may_be_lost = (!send).then_some("row existed at `init --existing skip`");
                    event.duties.insert(relay, Duty { may_be_lost, ..Duty::default() });
                }
            }
            // A backfill may precede the slot, and an outgoing instance ignores a new table.
            if send || !self.relays[relay].instances.is_empty() {
                self.expose(relay, Some(table), Exposure::Gap);
            }
        }
        // The old binary creates its slot only after the backfill.
        if send && self.runs_old_binary {
            self.expose(relay, None, Exposure::Gap);
        }
        Ok(())
    }

    /// A time limit that interrupts some commands, and any that a fault blocks.
    pub fn command_limit(&mut self) -> u64 {
        if self.rng.random_bool(0.3) { self.rng.random_range(20..250) } else { 3000 }
    }

    pub fn recover(&mut self, relay: usize, limit: u64) -> Result {
        self.expose(relay, None, Exposure::TableRead);
        self.cli(relay, &["recover"], limit).map(drop)
    }

    /// The problems and fixes that a relay reports in its status, or reported when it exited.
    pub fn complaints(&self, relay: usize) -> String {
        let mut text = self.relays[relay].exit_message.clone();
        for status in self.relays[relay].instances.iter().filter_map(Instance::status) {
            for report in gaps(&status).into_iter().chain([&status]) {
                let fields =
                    ["state", "table", "reason", "fix"].map(|field| report[field].as_str());
                text +=
                    &format!("\n{}", fields.into_iter().flatten().collect::<Vec<_>>().join(": "));
            }
        }
        text
    }

    /// Applies the fixes that a relay reports, and those in `findings`.
    pub fn apply_fixes(&mut self, relay: usize, findings: &str) -> Result {
        let text = format!("{}\n{findings}", self.complaints(relay));
        self.relays[relay].exit_message.clear();
        let limit = if self.faults.is_empty() { UNINTERRUPTED } else { 2000 };
        let is_halted = text.contains("\nhalted");
        for statements in publication_fixes(&text) {
            // The fix may be a repeat or out of date. If it is needed, it is reported again.
            self.alter(statements).ok();
        }
        if self.relays[relay].polls && text.contains("with its previous configuration") {
            self.note(format!("r{relay} returns to WAL mode to drain its slot"));
            self.relays[relay].polls = false;
            self.expose(relay, None, Exposure::Gap);
            return self.restart(relay);
        }
        if text.contains("pgoutbox recover") {
            self.recover(relay, limit)?;
        }
        if text.contains("pgoutbox init") {
            self.cli(relay, &["init"], limit)?;
        }
        // A halted relay may take a minute to retry.
        if is_halted { self.restart(relay) } else { Ok(()) }
    }

    fn findings(&mut self, relay: usize) -> Result<String> {
        let output = self.cli(relay, &["check", "--json"], UNINTERRUPTED)?;
        let findings: Vec<Value> =
            output.text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        Ok(findings.iter().filter_map(|it| it["fix"].as_str()).collect::<Vec<_>>().join("\n"))
    }

    fn is_healthy(&self, relay: usize) -> Result<bool> {
        for shard in self.relays[relay].set() {
            let Some((_, status)) = self.relays[relay].streaming(shard) else { return Ok(false) };
            let slot = format!(
                "SELECT 1 FROM pg_replication_slots \
                 WHERE slot_name = '{}' AND active AND confirmed_flush_lsn IS NOT NULL",
                shard.name(relay)
            );
            let has_source = self.relays[relay].polls || !self.sql.rows(&slot)?.is_empty();
            if !has_source || status["monitor"].is_null() || !gaps(&status).is_empty() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Ends all faults, and deploys a configuration that can deliver every event.
    pub fn clear_obstacles(&mut self) -> Result {
        self.end_all_faults()?;
        self.deploy_binary(false)?;
        if self.events.iter().any(|event| event.is_undeliverable(self.generation)) {
            self.generation += 1;
        }
        for relay in self.live_relays() {
            let config = self.config(relay);
            let of = self.relays[relay].shards;
            let is_outdated = |it: &Instance| it.shard.of == of && it.config != config;
            if self.relays[relay].instances.iter().any(is_outdated) {
                self.stop(relay);
            }
            self.supervise(relay)?;
        }
        Ok(())
    }

    /// Starts missing instances, applies fixes and retries parked events.
    pub fn attend(&mut self, relay: usize, visit: u64) -> Result {
        self.supervise(relay)?;
        let findings = if visit.is_multiple_of(5) { self.findings(relay)? } else { String::new() };
        self.apply_fixes(relay, &findings)?;
        let has_parked = self.parked().unwrap_or_default().into_keys().any(|(by, number)| {
            by == relay && !self.events[number].duties.get(&relay).is_some_and(|it| it.skipped)
        });
        if has_parked && self.relays[relay].is_streaming() {
            self.cli(relay, &["parked", "retry", "--all"], UNINTERRUPTED)?;
        }
        Ok(())
    }

    /// Ends all faults, then requires every event to be delivered or skipped, and no gap to remain.
    pub fn settle(&mut self) -> Result {
        self.begin_step("settle");
        self.clear_obstacles()?;
        self.release_scheduled()?;
        for source in self.sources() {
            self.write_to(source, Kind::Plain, 1)?;
        }
        self.await_delivery()?;
        self.await_empty_schedule()?;
        self.require_readable_rows()?;
        self.check_last_records()?;
        self.check_leaks()?;
        for relay in &mut self.relays {
            relay.exposed = None;
            relay.exposed_tables.clear();
            relay.exit_message.clear();
        }
        self.settled_at = self.step;
        self.totals.add("walks", "settle points", 1);
        self.consume(true)?;
        self.check_receipts()
    }

    pub fn await_delivery(&mut self) -> Result {
        let mut progressed = Instant::now();
        let mut fewest = usize::MAX;
        let mut next_visit = progressed + Duration::from_millis(500);
        let mut visits = 0;
        loop {
            pause(150);
            self.check()?;
            let pending = self.pending();
            let mut waiting = Vec::new();
            for relay in self.live_relays() {
                if pending.iter().any(|owed| owed.0 == relay) || !self.is_healthy(relay)? {
                    waiting.push(relay);
                }
            }
            let Some(&first) = waiting.first() else { return Ok(()) };
            if pending.len() < fewest {
                progressed = Instant::now();
                fewest = pending.len();
            } else if progressed.elapsed() > self.options.timeout {
                return self.reject_unsettled(first);
            }
            if Instant::now() < next_visit {
                continue;
            }
            visits += 1;
            for relay in waiting {
                self.attend(relay, visits)?;
            }
            next_visit = Instant::now() + Duration::from_millis(500 + 500 * visits);
        }
    }

    fn reject_unsettled(&mut self, relay: usize) -> Result {
        self.supervise(relay)?;
        let what = if self.is_healthy(relay)? {
            "lost: a healthy relay never delivered events".to_owned()
        } else {
            format!("stuck: r{relay} reports: {}", self.complaints(relay).trim())
        };
        self.reject(&what, &self.pending())?;
        Err(what.into())
    }
}
