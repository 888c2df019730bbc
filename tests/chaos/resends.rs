//! Follows the resends in a chaos walk, and checks that each key or table that they list as
//! incomplete has a reason.
//!
//! Such a reason is a disturbance. An *entry* is one item in a relay's list of incomplete keys and
//! tables. Its *subject* is the table, key and destination that it names.

use std::collections::BTreeSet;

use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::time::Instant;

use crate::Result;
use crate::common::blocking::pause_ms;
use crate::incomplete::{Disturbance, Entry, Subject};
use crate::ledger::{Kind, Outcome};
use crate::relay::Instance;
use crate::table::Table;
use crate::walk::Walk;

/// An ordering key consists of the aggregate type, which is always `order`, and the key in the
/// ledger.
const KEY_PREFIX: &str = "order/";

/// The routes and tables on which a resend depends. A difference between two checks is a
/// disturbance.
#[derive(Default)]
pub struct ResendSetup {
    routes: Value,
    /// A description of each table.
    tables: Vec<String>,
}

/// Parses the time at which a resend was requested, as in the header `pgoutbox-resent`.
pub fn parse_request_time(text: &str) -> Result<OffsetDateTime> {
    Ok(OffsetDateTime::parse(text, &Rfc3339)?)
}

fn parse_subject(table: &str, key: Option<&str>, destination: &Value) -> Subject {
    Subject {
        table: Table::index_from_name(table),
        key: key.map(|key| key.trim_start_matches(KEY_PREFIX).to_owned()),
        destination: destination.as_str().map(str::to_owned),
    }
}

fn parse_entry(stored: &Value) -> Result<Entry> {
    let text = |value: &Value| match value.as_str() {
        Some(text) => Ok(text.to_owned()),
        None => Err(format!("corrupted: the incomplete entry {stored} has an unknown format")),
    };
    let table =
        format!("{}.{}", text(&stored["table"]["schema"])?, text(&stored["table"]["table"])?);
    let key = match stored["key"]["parts"].as_array() {
        Some(parts) => {
            let parts: std::result::Result<Vec<_>, _> = parts.iter().map(text).collect();
            Some(parts?.join("/"))
        }
        None => None,
    };
    Ok(Entry {
        subject: parse_subject(&table, key.as_deref(), &stored["destination"]),
        cause: text(&stored["cause"])?,
        asked_at: parse_request_time(&text(&stored["asked_at"])?)?,
    })
}

impl Walk<'_> {
    /// Waits until all resends have ended, and then reads and checks the records that the brokers
    /// have received.
    pub fn await_resends(&mut self) -> Result {
        let deadline = Instant::now() + 2 * self.options.timeout;
        while self.has_unfinished_resend()? {
            if Instant::now() > deadline {
                return Err("stalled: a resend does not end".into());
            }
            for relay in self.live_relays() {
                // Act as an operator: restart missing instances, apply the printed fixes and retry
                // parked events.
                self.repair_relay(relay)?;
            }
            for relay in self.live_relays() {
                // Without a selection of events, this command starts no resend. It only makes the
                // relay check for a stored request now.
                let timeout_ms = 3000;
                self.run_command(relay, &["resend", "--no-wait"], timeout_ms)?;
            }
            pause_ms(300);
        }
        self.read_all_deliveries()
    }

    fn has_unfinished_resend(&self) -> Result<bool> {
        let sql = "SELECT slot FROM pgoutbox.relay WHERE resend ? 'asked_at' AND resend ->> 'ended_at' IS NULL";
        let resending_slots = self.sql.rows(sql)?.concat();
        let mut live_slots = self.live_relays().into_iter().flat_map(|relay| self.slots(relay));
        Ok(live_slots.any(|slot| resending_slots.contains(&slot)))
    }

    /// Records a disturbance that affects all relays.
    pub fn record_resend_disturbance(&mut self, disturbance: &Disturbance) {
        for relay in &mut self.relays {
            relay.incomplete.record_disturbance(disturbance.clone());
        }
    }

    /// Returns the incomplete keys and tables that a relay's status names.
    pub fn incomplete_subjects_in_status(&self, relay: usize) -> Vec<Subject> {
        let mut subjects = Vec::new();
        for status in self.relays[relay].instances.iter().filter_map(Instance::status) {
            for entry in status["monitor"]["incomplete_keys"].as_array().into_iter().flatten() {
                let table = entry["table"].as_str().unwrap_or_default();
                subjects.push(parse_subject(table, entry["key"].as_str(), &entry["destination"]));
            }
        }
        subjects
    }

    /// Fails if a relay lists a key or a table as incomplete, and no disturbance explains the
    /// entry's cause. For example, the cause `rerouted` requires a change of the routes.
    pub fn check_incomplete_lists(&mut self) -> Result {
        for relay in self.live_relays() {
            // A relay named `r0` stores the list as JSON in an extra row of the state table, under
            // the name `r0/keys/state`. The JSON is in the column `polled`, whether the
            // relay polls or streams.
            let sql =
                format!("SELECT polled FROM pgoutbox.relay WHERE slot = 'r{relay}/keys/state'");
            let rows = self.sql.rows(&sql);
            // Record the disturbances after the query, so that they include the reason for every
            // entry that the query has read.
            self.sample_disturbances(relay);
            // If a lock timeout or a missing state table has failed the query, a later call checks
            // this relay.
            let Some(rows) = self.postpone_if_unreadable("incomplete keys", rows)? else {
                continue;
            };

            // The result has at most one value.
            let json = rows.concat().concat();
            let stored: Vec<Value> =
                if json.is_empty() { Vec::new() } else { serde_json::from_str(&json)? };
            let entries = stored.iter().map(parse_entry).collect::<Result<_>>()?;
            // `incomplete` is the walk's record of the relay's disturbances. It rejects an entry
            // that none of them explains.
            let new_entries = self.relays[relay].incomplete.update(entries).map_err(|entry| {
                format!(
                    "unjustified: r{relay} lists an incomplete entry without a reason: {entry:?}"
                )
            })?;
            self.totals.add("walks", "incomplete entries checked", new_entries);
        }
        Ok(())
    }

    /// Records the disturbances that are in effect now, and the changes to routes and tables since
    /// the previous call.
    fn sample_disturbances(&mut self, relay: usize) {
        let config = self.config(relay);
        let mut current = self.disturbances_of_keys(relay);
        if self.scenario.retention {
            current.insert(Disturbance::Cleanup);
        }
        if self.faults.iter().any(|(_, fault)| fault.fails_requests()) {
            current.insert(Disturbance::SinkFailure);
        }

        // An outdated configuration is a disturbance too, because an instance can take over a
        // resend that began with other routes or tables.
        let tables_of = |config: &Value| config["source"]["postgres"]["tables"].clone();
        for instance in &self.relays[relay].instances {
            if instance.config["routes"] != config["routes"] {
                current.insert(Disturbance::RouteChange);
            }
            if tables_of(&instance.config) != tables_of(&config) {
                current.insert(Disturbance::TableChange);
            }
        }

        // The description changes when the table is renamed, gets another shape, or is truncated or
        // replaced.
        let describe = |table: &Table| {
            format!(
                "{} {:?} {}",
                table.name, table.shape, table.events_before_creation_or_truncation
            )
        };
        let setup = ResendSetup {
            routes: config["routes"].clone(),
            tables: self.tables.iter().map(describe).collect(),
        };
        let relay = &mut self.relays[relay];
        if setup.routes != relay.resend_setup.routes {
            relay.incomplete.record_disturbance(Disturbance::RouteChange);
        }
        if setup.tables != relay.resend_setup.tables {
            relay.incomplete.record_disturbance(Disturbance::TableChange);
        }
        relay.resend_setup = setup;
        relay.incomplete.sample(current, OffsetDateTime::now_utc());
    }

    /// Returns a disturbance for each key that has ever had a rejectable, deleted or parked event.
    fn disturbances_of_keys(&self, relay: usize) -> BTreeSet<Disturbance> {
        let mut disturbances = BTreeSet::new();
        for event in &self.events {
            // The relay may reject these kinds because of their route, their size, a JSON Schema or
            // an Avro schema version, respectively.
            if matches!(
                event.kind,
                Kind::Unrouted(_) | Kind::Oversized(_) | Kind::Invalid(_) | Kind::Versioned(_)
            ) {
                disturbances.insert(Disturbance::Rejection(event.key.clone()));
            }
            if event.is_row_deleted || event.outcome == Outcome::LostInFailover {
                disturbances.insert(Disturbance::Deletion(event.key.clone()));
            }
            if event.obligations.get(&relay).is_some_and(|obligation| obligation.was_parked) {
                disturbances.insert(Disturbance::Parking(event.key.clone()));
            }
        }
        disturbances
    }
}
