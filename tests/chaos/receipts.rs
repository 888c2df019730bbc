//! Compares `audit`, `trace` and `wait` with the ledger at a settle point, when no event is owed.

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use serde_json::Value;

use crate::Result;
use crate::ledger::{Event, Outcome};
use crate::operator::UNINTERRUPTED;
use crate::walk::Walk;

/// Events traced per relay and settle point.
const SAMPLES: usize = 3;

impl Walk<'_> {
    pub fn check_receipts(&mut self) -> Result {
        for relay in self.live_relays() {
            let waited = self.cli(relay, &["wait", "--timeout", "25s"], UNINTERRUPTED)?;
            // An earlier release has no receipts.
            if waited.text.contains("unrecognized subcommand") {
                return Ok(());
            }
            if waited.code != Some(0) {
                return Err(format!(
                    "stuck: `wait` fails although nothing is owed (r{relay})\n{}",
                    waited.text
                )
                .into());
            }
            // An upgraded relay stores receipts only after `init` and its next start. Nor does `init` enable them beside another
            // publication of all tables.
            if (self.options.old_binary.is_some() || self.scenario.database.all_tables)
                && self
                    .cli(relay, &["audit"], UNINTERRUPTED)?
                    .text
                    .contains("receipts are not enabled")
            {
                continue;
            }
            let audit = self.json(relay, &["audit", "--json"])?;
            if audit["unaccounted"] != Value::Array(Vec::new()) {
                return Err(format!(
                    "false alarm: delivered rows are unaccounted for (r{relay})\n{audit}"
                )
                .into());
            }
            self.totals.add(
                "receipts",
                "rows audited",
                audit["compared"].as_u64().unwrap_or(0).try_into()?,
            );
            let is_settled = |event: &&Event| {
                let duty = event.duties.get(&relay);
                event.outcome == Outcome::Committed
                    && duty.is_some_and(|it| it.skipped || !it.deliveries.is_empty())
            };
            let settled: Vec<_> =
                self.events.iter().filter(is_settled).map(|it| it.number).collect();
            // The number of draws depends on timing, and must not change the walk.
            let mut rng = StdRng::seed_from_u64(settled.len() as u64);
            let sampled = settled.iter().choose_multiple(&mut rng, SAMPLES - 1);
            // The newest one was written at this settle point.
            for &number in sampled.into_iter().chain(settled.last()) {
                let is_recent =
                    Some(&number) == settled.last() && self.options.old_binary.is_none();
                self.check_trace(relay, number, is_recent)?;
            }
        }
        Ok(())
    }

    /// An earlier event may lack its receipt because of a failover or a rollback.
    fn check_trace(&mut self, relay: usize, number: usize, is_recent: bool) -> Result {
        let id = self.events[number].id.clone();
        let traced = self.json(relay, &["trace", "--json", &id])?;
        let states: Vec<_> = traced["events"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|it| it["state"].as_str())
            .collect();
        let duty = &self.events[number].duties[&relay];
        let is_recorded = |state: &&str| match *state {
            "delivered" => !duty.deliveries.is_empty(),
            "skipped" => duty.skipped,
            _ => false,
        };
        // IDs repeat in tables with a composite key.
        let is_ambiguous = self.events.iter().filter(|it| it.id == id).count() > 1;
        if states.iter().any(is_recorded) || states == ["unknown"] && !is_recent || is_ambiguous {
            self.totals.add(
                "receipts",
                format!("traced as {}", states.first().unwrap_or(&"nothing")),
                1,
            );
            return Ok(());
        }
        self.reject(&format!("mistraced: `trace` answers {traced}"), &[(relay, number)])
    }

    /// The JSON object that a command prints, between any log lines.
    fn json(&mut self, relay: usize, args: &[&str]) -> Result<Value> {
        let text = self.cli(relay, args, UNINTERRUPTED)?.text;
        let start = text
            .find("{\n")
            .ok_or_else(|| format!("stuck: `{}` fails (r{relay})\n{text}", args[0]))?;
        Ok(serde_json::Deserializer::from_str(&text[start..])
            .into_iter()
            .next()
            .ok_or("no JSON")??)
    }
}
