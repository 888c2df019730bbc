//! Checks during a chaos walk that the commands `audit`, `trace` and `wait` agree with the ledger.

use std::fs;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use serde_json::Value;

use crate::Result;
use crate::ledger::{Event, Outcome};
use crate::operator::LONG_TIMEOUT_MS;
use crate::table::IdKind;
use crate::walk::Walk;

/// How many events are traced for each relay at a settle point.
const TRACED_EVENTS_PER_RELAY: usize = 3;
/// The message that a relay logs when its audit submits a resend.
const AUTOMATIC_RESEND_MESSAGE: &str = "the audit resends rows";

impl Walk<'_> {
    /// Audits each live relay, and traces a few of its events. This requires a settle point.
    pub fn check_receipts(&mut self) -> Result {
        self.check_no_automatic_resend()?;
        for relay in self.live_relays() {
            if !self.check_audit(relay)? {
                continue;
            }

            let is_settled = |event: &&Event| {
                let obligation = event.obligations.get(&relay);
                event.outcome == Outcome::Committed
                    && obligation.is_some_and(|obligation| {
                        obligation.skipped || !obligation.delivered_to_sinks.is_empty()
                    })
            };
            let settled: Vec<_> =
                self.events.iter().filter(is_settled).map(|it| it.number).collect();
            // This uses a separate generator, because the number of draws depends on timing and
            // must not change the walk.
            let mut rng = StdRng::seed_from_u64(settled.len() as u64);
            let sampled = settled.iter().sample(&mut rng, TRACED_EVENTS_PER_RELAY - 1);
            // The newest event is always traced. It was written at this settle point, so no fault
            // can have lost its receipt.
            for &number in sampled.into_iter().chain(settled.last()) {
                let must_have_receipt = Some(&number) == settled.last();
                self.check_trace(relay, number, must_have_receipt)?;
            }
        }
        Ok(())
    }

    /// Fails if a relay's audit has resent rows. No action hides a row from the relay or moves one
    /// between partitions, so such a resend has either repeated history or concealed a loss.
    fn check_no_automatic_resend(&self) -> Result {
        for path in fs::read_dir(&self.log_dir)?.flatten().map(|it| it.path()) {
            if !path.to_string_lossy().ends_with("-run.log") {
                continue;
            }
            let log = fs::read(&path)?;
            let log = String::from_utf8_lossy(&log);
            if let Some(line) = log.lines().find(|it| it.contains(AUTOMATIC_RESEND_MESSAGE)) {
                return Err(format!(
                    "redelivered: {} has an automatic resend: {line}",
                    path.display()
                )
                .into());
            }
        }
        Ok(())
    }

    /// Requires `wait` to succeed and `audit` to list nothing. Returns false if the relay has no
    /// receipts.
    pub fn check_audit(&mut self, relay: usize) -> Result<bool> {
        // `wait` needs a long timeout for a polling relay. The poller finds rows with a NULL
        // transaction ID by a separate search, and may count them as processed only after
        // the next search. Between two searches, it pauses for 10 s plus 100 times a search's
        // duration.
        let waited = self.run_command(relay, &["wait", "--timeout", "90s"], 2 * LONG_TIMEOUT_MS)?;
        if waited.code != Some(0) {
            return Err(format!(
                "stuck: `wait` fails although nothing is owed (r{relay})\n{}",
                waited.text
            )
            .into());
        }

        // `init` does not enable receipts if the database has another publication `FOR ALL TABLES`.
        if self.scenario.database.all_tables
            && self
                .run_command(relay, &["audit"], LONG_TIMEOUT_MS)?
                .text
                .contains("receipts are not enabled")
        {
            return Ok(false);
        }

        let audit = self.run_json_command(relay, &["audit", "--json"])?;
        // A row is *unaccounted* if it is processed and needs a receipt, but has none.
        if audit["unaccounted"] != Value::Array(Vec::new()) {
            return Err(format!(
                "false alarm: delivered rows are unaccounted for (r{relay})\n{audit}"
            )
            .into());
        }
        let audited_rows = audit["compared"].as_u64().unwrap_or(0).try_into()?;
        self.totals.add("receipts", "rows audited", audited_rows);
        Ok(true)
    }

    /// Returns whether the audit would report an event's row if it had no receipt. The relay must
    /// be stopped, because this hides its receipts for a moment.
    pub fn needs_receipt(&mut self, relay: usize, number: usize) -> Result<bool> {
        if self.sql.value("SELECT to_regclass('pgoutbox.receipts')")?.is_empty() {
            return Ok(false);
        }

        // Assign the receipts to a relay named `hidden` during the trace, and then give them back.
        let update = "UPDATE pgoutbox.receipts SET relay";
        self.sql.execute(&format!("{update} = 'hidden' WHERE relay = 'r{relay}'"))?;
        let traced = self.trace_row(relay, number)?;
        self.sql.execute(&format!("{update} = 'r{relay}' WHERE relay = 'hidden'"))?;
        Ok(traced_states(&traced).contains(&"unaccounted"))
    }

    /// Requires `trace` to report a row as not read. The row must have been written after the relay
    /// had stopped.
    pub fn check_traced_as_unread(&mut self, relay: usize, number: usize) -> Result {
        let traced = self.trace_row(relay, number)?;
        if traced_states(&traced) == ["not_read"] {
            self.totals.add("receipts", "traced as not_read", 1);
            return Ok(());
        }
        // This always fails, and adds the event's history to the error.
        self.fail_if_any(&format!("mistraced: an unsent row is {traced}"), &[(relay, number)])
    }

    /// Requires `trace` to report the event's outcome. Unless it `must_have_receipt`, `unknown` is
    /// accepted too, because a failover, a rollback or a failed write can lose a receipt.
    fn check_trace(&mut self, relay: usize, number: usize, must_have_receipt: bool) -> Result {
        let id = self.events[number].id.clone();
        // Serial IDs repeat across tables, so an existing row with such an ID is traced within its
        // table.
        let is_serial_row = match self.events[number].source {
            Some(table) if self.tables[table].shape.ids == IdKind::Serial => {
                self.events_in_table(table)?.contains(&number)
            }
            _ => false,
        };
        let traced = if is_serial_row {
            self.trace_row(relay, number)?
        } else {
            self.run_json_command(relay, &["trace", "--json", &id])?
        };

        let states = traced_states(&traced);
        let obligation = &self.events[number].obligations[&relay];
        let matches_ledger = |state: &&str| match *state {
            "delivered" => !obligation.delivered_to_sinks.is_empty(),
            "skipped" => obligation.skipped,
            "dead_lettered" => obligation.is_dead_letter,
            _ => false,
        };
        // If another event has the same ID, accept any answer, because `trace` may describe that
        // event. This happens because some IDs are unique only per aggregate, and serial IDs
        // restart after a truncation. However, an event that was traced within its table is
        // unambiguous while its row exists.
        let may_be_another_event = !is_serial_row || traced["events"][0]["has_row"] == false;
        let is_id_shared = self.events.iter().filter(|it| it.id == id).count() > 1;
        let is_ambiguous = may_be_another_event && is_id_shared;
        let is_excusably_unknown = states == ["unknown"] && !must_have_receipt;
        if states.iter().any(matches_ledger) || is_excusably_unknown || is_ambiguous {
            self.totals.add(
                "receipts",
                format!("traced as {}", states.first().unwrap_or(&"nothing")),
                1,
            );
            return Ok(());
        }
        self.fail_if_any(&format!("mistraced: `trace` answers {traced}"), &[(relay, number)])
    }

    fn trace_row(&mut self, relay: usize, number: usize) -> Result<Value> {
        let event = &self.events[number];
        let table = event.source.ok_or("a logical message has no row")?;
        let id = event.id.clone();
        let table = self.tables[table].name.clone();
        self.run_json_command(relay, &["trace", "--json", &id, "--table", &table])
    }

    /// Runs a command, and returns the JSON object that it prints between any log lines.
    fn run_json_command(&mut self, relay: usize, args: &[&str]) -> Result<Value> {
        let text = self.run_command(relay, args, LONG_TIMEOUT_MS)?.text;
        let start = text
            .find("{\n")
            .ok_or_else(|| format!("stuck: `{}` fails (r{relay})\n{text}", args[0]))?;
        Ok(serde_json::Deserializer::from_str(&text[start..])
            .into_iter()
            .next()
            .ok_or("no JSON")??)
    }
}

/// Returns the state of each event in the output of `trace --json`.
fn traced_states(traced: &Value) -> Vec<&str> {
    let events = traced["events"].as_array().into_iter().flatten();
    events.filter_map(|it| it["state"].as_str()).collect()
}
