//! Follows the relays' resends, and checks that each entry in their lists of incomplete keys has a reason.

use std::collections::BTreeSet;

use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::time::Instant;

use crate::Result;
use crate::common::blocking::pause;
use crate::incomplete::{Disturbance, Entry, Subject};
use crate::ledger::{Kind, Outcome};
use crate::relay::Instance;
use crate::table::Table;
use crate::walk::Walk;

/// An ordering key consists of the aggregate type, which is always `order`, and the key in the ledger.
const KEY_PREFIX: &str = "order/";

/// What a resend depends on. A difference between two samples is a disturbance.
#[derive(Default)]
pub struct ResendSetup {
    routes: Value,
    /// A description of each table.
    tables: Vec<String>,
}

/// Parses the time of a request, as in the header `pgoutbox-resent`.
pub fn parse_request_time(text: &str) -> Result<OffsetDateTime> {
    Ok(OffsetDateTime::parse(text, &Rfc3339)?)
}

fn subject(table: &str, key: Option<&str>, destination: &Value) -> Subject {
    Subject {
        table: Table::index_in(table),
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
        subject: subject(&table, key.as_deref(), &stored["destination"]),
        cause: text(&stored["cause"])?,
        asked_at: parse_request_time(&text(&stored["asked_at"])?)?,
    })
}

impl Walk<'_> {
    pub fn await_resends(&mut self) -> Result {
        let deadline = Instant::now() + 2 * self.options.timeout;
        while self.has_open_resend()? {
            if Instant::now() > deadline {
                return Err("stalled: a resend does not end".into());
            }
            self.live_relays().into_iter().try_for_each(|relay| self.attend(relay, 1))?;
            for relay in self.live_relays() {
                self.cli(relay, &["resend", "--no-wait"], 3000)?;
            }
            pause(300);
        }
        self.consume(true)
    }

    fn has_open_resend(&self) -> Result<bool> {
        let open = self.sql.rows("SELECT slot FROM pgoutbox.relay WHERE resend ? 'asked_at' AND resend ->> 'ended_at' IS NULL")?.concat();
        Ok(self
            .live_relays()
            .into_iter()
            .flat_map(|it| self.slots(it))
            .any(|it| open.contains(&it)))
    }

    /// Records something that affects all relays.
    pub fn note_disturbance(&mut self, disturbance: &Disturbance) {
        for relay in &mut self.relays {
            relay.incomplete.note(disturbance.clone());
        }
    }

    /// The incomplete keys and tables that a relay's status names.
    pub fn reported_subjects(&self, relay: usize) -> Vec<Subject> {
        let mut subjects = Vec::new();
        for status in self.relays[relay].instances.iter().filter_map(Instance::status) {
            for entry in status["monitor"]["incomplete_keys"].as_array().into_iter().flatten() {
                let table = entry["table"].as_str().unwrap_or_default();
                subjects.push(subject(table, entry["key"].as_str(), &entry["destination"]));
            }
        }
        subjects
    }

    /// Fails if a relay has listed a key or a table although nothing has disturbed the resend in that way.
    pub fn check_incomplete_lists(&mut self) -> Result {
        // Earlier releases keep no such list, and can hand over a resend without a record of its progress.
        if self.options.old_binary.is_some() {
            return Ok(());
        }
        for relay in self.live_relays() {
            let sql =
                format!("SELECT polled FROM pgoutbox.relay WHERE slot = 'r{relay}/keys/state'");
            let rows = self.sql.rows(&sql);
            // The sample follows the query, so that it includes the reasons for all entries that were read.
            self.sample_disturbances(relay);
            let Some(rows) = self.postpone_if_unreadable("incomplete keys", rows)? else {
                continue;
            };

            let json = rows.concat().concat();
            let stored: Vec<Value> =
                if json.is_empty() { Vec::new() } else { serde_json::from_str(&json)? };
            let entries = stored.iter().map(parse_entry).collect::<Result<_>>()?;
            let new_entries = self.relays[relay].incomplete.update(entries).map_err(|entry| {
                format!(
                    "unjustified: r{relay} lists an incomplete entry without a reason: {entry:?}"
                )
            })?;
            self.totals.add("walks", "incomplete entries checked", new_entries);
        }
        Ok(())
    }

    fn sample_disturbances(&mut self, relay: usize) {
        let config = self.config(relay);
        let mut current = self.disturbances_of_keys(relay);
        if self.scenario.retention {
            current.insert(Disturbance::Cleanup);
        }
        if self.faults.iter().any(|(_, fault)| fault.fails_requests()) {
            current.insert(Disturbance::SinkFailure);
        }

        // A resend can pass between an instance with an outdated configuration and one with the current one.
        let tables_of = |config: &Value| config["source"]["postgres"]["tables"].clone();
        for instance in &self.relays[relay].instances {
            if instance.config["routes"] != config["routes"] {
                current.insert(Disturbance::RouteChange);
            }
            if tables_of(&instance.config) != tables_of(&config) {
                current.insert(Disturbance::TableChange);
            }
        }

        let describe =
            |table: &Table| format!("{} {:?} {}", table.name, table.shape, table.first_event);
        let setup = ResendSetup {
            routes: config["routes"].clone(),
            tables: self.tables.iter().map(describe).collect(),
        };
        let relay = &mut self.relays[relay];
        if setup.routes != relay.resend_setup.routes {
            relay.incomplete.note(Disturbance::RouteChange);
        }
        if setup.tables != relay.resend_setup.tables {
            relay.incomplete.note(Disturbance::TableChange);
        }
        relay.resend_setup = setup;
        relay.incomplete.sample(current, OffsetDateTime::now_utc());
    }

    fn disturbances_of_keys(&self, relay: usize) -> BTreeSet<Disturbance> {
        let mut disturbances = BTreeSet::new();
        for event in &self.events {
            if matches!(
                event.kind,
                Kind::Unrouted(_) | Kind::Oversized(_) | Kind::Invalid(_) | Kind::Versioned(_)
            ) {
                disturbances.insert(Disturbance::Rejection(event.key.clone()));
            }
            if event.kind == Kind::Deleted || event.outcome == Outcome::LostInFailover {
                disturbances.insert(Disturbance::Deletion(event.key.clone()));
            }
            if event.duties.get(&relay).is_some_and(|duty| duty.was_parked) {
                disturbances.insert(Disturbance::Parking(event.key.clone()));
            }
        }
        disturbances
    }
}
