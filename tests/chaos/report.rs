//! Runs a chaos walk, adds its statistics to the final report, and saves the evidence if it fails.

use std::collections::BTreeMap;
use std::fs;

use parking_lot::Mutex;

use crate::Result;
use crate::common::process::try_run;
use crate::ledger::{Event, Outcome};
use crate::options::{Options, required_env};
use crate::postgres::ClusterTemplates;
use crate::relay::Instance;
use crate::reporting::expect_sabotage_to_be_caught;
use crate::walk::Walk;

/// The counters of the final report, keyed by section and name.
#[derive(Default)]
pub struct Totals(BTreeMap<(&'static str, String), usize>);

impl Totals {
    pub fn add(&mut self, section: &'static str, name: impl Into<String>, count: usize) {
        *self.0.entry((section, name.into())).or_default() += count;
    }

    pub fn print(&self) {
        let mut previous = "";
        for ((section, name), count) in &self.0 {
            if previous != *section {
                println!("{section}");
                previous = *section;
            }
            println!("{count:>9}  {name}");
        }
    }

    /// Counts an event's outcome, and what each relay has done with it.
    fn add_event(&mut self, event: &Event) {
        let outcome = match event.outcome {
            Outcome::Committed => "committed",
            Outcome::Uncommitted => "rolled back",
            Outcome::LostInFailover => "undone by a failover",
        };
        self.add("events", outcome, 1);
        if event.outcome != Outcome::Committed {
            return;
        }

        // `delivered_to_sinks` has one entry per delivery. The first counts as "delivered", and all
        // further ones as duplicates or resends. `was_late` means that the first delivery
        // followed a later event of the same key. Each flag below adds 1 or 0, so that the
        // report also lists the counters that stay at zero.
        for obligation in event.obligations.values() {
            let deliveries = obligation.delivered_to_sinks.len();
            self.add("events per relay", "delivered", deliveries.min(1));
            self.add("events per relay", "duplicates and resends", deliveries.saturating_sub(1));
            self.add("events per relay", "parked", obligation.was_parked.into());
            self.add("events per relay", "skipped", obligation.skipped.into());
            if let Some(reason) = obligation.loss_exemption {
                self.add("exempt and not delivered", reason, (deliveries == 0).into());
            } else if let Some(reason) = obligation.order_exemption {
                self.add("exempt and out of order", reason, obligation.was_late.into());
            }
        }
    }
}

/// Runs a walk and adds it to the totals. Its logs are kept only if it fails.
/// `templates` has the initialized PostgreSQL clusters that walks copy.
pub fn run_walk(
    seed: u64,
    options: &Options,
    templates: &ClusterTemplates,
    totals: &Mutex<Totals>,
) -> Result {
    let logs = options.log_dir.join(format!("seed-{seed}-{}", std::process::id()));
    fs::create_dir_all(&logs)?;
    let mut walk = Walk::new(seed, options, templates, logs.clone())?;
    let result = expect_sabotage_to_be_caught(walk.run());

    walk.report_duplicates(seed)?;
    for event in &walk.events {
        walk.totals.add_event(event);
    }
    // List every enabled action, even if it never ran.
    for action in &options.enabled_actions {
        walk.totals.add("actions", action.name, 0);
    }
    for ((section, name), count) in &walk.totals.0 {
        totals.lock().add(section, name, *count);
    }

    let Err(error) = result else {
        println!("seed {seed} passed: {} actions, {} events", walk.step, walk.events.len());
        // Dropping the walk stops its processes, which write to `logs`.
        drop(walk);
        return Ok(fs::remove_dir_all(logs)?);
    };

    let Options { actions_per_walk: actions, faults, .. } = options;
    let old_binary_variable =
        options.old_binary.as_ref().map(|path| format!(" CHAOS_OLD_BIN={}", path.display()));
    // `required_env` returns an error if the variable is not set. The command that repeats the walk
    // then omits the variable.
    let database_variable =
        required_env("CHAOS_DATABASE").map(|list| format!(" CHAOS_DATABASE={list}"));
    let standby_variable = if options.starts_with_standby { " CHAOS_STANDBY=1" } else { "" };
    let tables_variable = if options.has_uuid_tables { " CHAOS_TABLES=uuid" } else { "" };
    let duplicates_variable =
        if options.prevents_duplicates { "" } else { " CHAOS_PREVENT_DUPLICATES=0" };
    let report = format!(
        "{error}\n  {:?}\n  steps:{}\n  logs: {}\n  \
         repeat: make chaos CHAOS_SEED={seed} CHAOS_ACTIONS={actions} CHAOS_FAULTS={faults}{standby_variable}{tables_variable}{duplicates_variable}{}{}",
        walk.scenario,
        walk.step_log,
        logs.display(),
        database_variable.unwrap_or_default(),
        old_binary_variable.unwrap_or_default(),
    );
    if let Err(error) = save_evidence(&walk, &report) {
        println!("warning: the evidence for seed {seed} is incomplete: {error}");
    }
    Err(report.into())
}

fn save_evidence(walk: &Walk, report: &str) -> Result {
    let save = |name: &str, text: String| fs::write(walk.log_dir.join(name), text + "\n");
    save("report.txt", report.to_owned())?;
    save("events.txt", walk.events.iter().map(Event::describe).collect())?;
    let statuses = walk.relays.iter().flat_map(|it| &it.instances).filter_map(Instance::status);
    save("status.json", format!("{:#}", statuses.collect::<serde_json::Value>()))?;
    let slots = walk.sql.rows("SELECT json_agg(slot) FROM pg_replication_slots slot")?;
    // The result has one row with one column, so flattening it gives the JSON text.
    save("slots.json", slots.concat().concat())?;

    let mut dump = walk.server.cluster.tool("pg_dump");
    dump.args(["--lock-wait-timeout=1000", &walk.server.url()]);
    save("database.sql", try_run(&mut dump)?)?;
    Ok(())
}
