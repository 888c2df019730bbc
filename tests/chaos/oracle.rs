//! Compares the ledger with the brokers, the outbox tables and `pgoutbox.parked`.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;

use crate::Result;
use crate::actions::scheduling::SCHEDULE;
use crate::brokers::Record;
use crate::delays::Arrival;
use crate::faults::Fault;
use crate::last_record::LastRecord;
use crate::ledger::{Event, Exposure, Kind, Outcome};
use crate::postgres::{LOCK_TIMEOUT, UNDEFINED_TABLE};
use crate::resends::parse_request_time;
use crate::walk::Walk;

/// A section of the totals.
const POSTPONED_CHECKS: &str = "postponed checks";

/// A relay and an event number.
pub type Owed = (usize, usize);

/// An event that first reached a sink after a later event of its key.
struct Overtaking {
    owed: Owed,
    sink: usize,
    by: usize,
}

/// Why a check may wait for the next step after its query has failed with `error`. Any other error fails the walk.
pub fn postponement(error: &str) -> Option<&'static str> {
    if error.contains(LOCK_TIMEOUT) {
        Some("a lock timeout")
    } else if error.contains(UNDEFINED_TABLE) && error.contains("FROM pgoutbox.") {
        // An interrupted `drop` can remove the state tables of a relay that the walk keeps.
        Some("a state table is missing")
    } else {
        None
    }
}

impl Walk<'_> {
    pub fn pending(&self) -> Vec<Owed> {
        let of_relay = |relay| {
            let events = self.events.iter().filter(move |event| event.is_pending(relay));
            events.map(move |event| (relay, event.number))
        };
        self.live_relays().into_iter().flat_map(of_relay).collect()
    }

    /// Fails with the history of the given events, if there are any.
    pub fn reject(&self, what: &str, events: &[Owed]) -> Result {
        let Some((relay, _)) = events.first() else { return Ok(()) };
        let own: Vec<_> = events.iter().filter(|owed| owed.0 == *relay).collect();
        let details: String = own.iter().take(8).map(|it| self.events[it.1].describe()).collect();
        Err(format!("{what} (r{relay}, {} events){details}", own.len()).into())
    }

    /// Checks everything that must hold after each step.
    pub fn check(&mut self) -> Result {
        self.consume(false)?;
        self.check_deleted_rows()?;
        self.check_incomplete_lists()
    }

    fn check_deleted_rows(&mut self) -> Result {
        // An event moves from its table to the parked table to the broker. Reading in that order
        // cannot miss one that is in transit.
        let pending = self.pending();
        let mut missing = Vec::new();
        for table in 0..self.tables.len() {
            let mut needed = pending.clone();
            needed
                .retain(|&(_, n)| self.events[n].source == Some(table) && self.events[n].has_row());
            if needed.is_empty() {
                continue;
            }
            if self.has_fault(
                |fault| matches!(*fault, Fault::TableLock { table: locked, .. } if locked == table),
            ) {
                self.totals.add(POSTPONED_CHECKS, "deleted rows: the walk has locked the table", 1);
                continue;
            }
            let present = self.present(table);
            if let Some(present) = self.postpone_if_unreadable("deleted rows", present)? {
                missing.extend(needed.into_iter().filter(|(_, number)| !present.contains(number)));
            }
        }
        let parked = self.parked();
        let Some(parked) = self.postpone_if_unreadable("deleted rows", parked)? else {
            return Ok(());
        };
        missing.retain(|owed| parked.get(owed) != Some(&true));
        if !missing.is_empty() {
            self.consume(true)?;
        }
        missing.retain(|&(relay, number)| self.events[number].is_pending(relay));
        self.reject("deleted: rows were removed before delivery", &missing)
    }

    /// Returns the result of a check's query, or `None` if the check is postponed.
    pub fn postpone_if_unreadable<T>(
        &mut self,
        check: &str,
        result: Result<T>,
    ) -> Result<Option<T>> {
        let error = match result {
            Ok(value) => return Ok(Some(value)),
            Err(error) => error.to_string(),
        };
        let Some(reason) = postponement(&error) else {
            return Err(format!("unreadable: the check for {check} cannot run: {error}").into());
        };
        self.totals.add(POSTPONED_CHECKS, format!("{check}: {reason}"), 1);
        Ok(None)
    }

    /// Fails if a query of the check for deleted rows fails. At a settle point, no fault excuses that.
    pub fn require_readable_rows(&mut self) -> Result {
        for table in 0..self.tables.len() {
            self.present(table)?;
        }
        self.parked()?;
        Ok(())
    }

    pub fn present(&self, table: usize) -> Result<BTreeSet<usize>> {
        let mut sql = format!("SELECT event_type FROM {}", self.tables[table].name);
        if table == 0 && self.has_schedule() && self.step > 0 {
            sql += &format!(" UNION ALL SELECT event_type FROM {SCHEDULE}");
        }
        let rows = self.sql.rows(&sql)?;
        Ok(rows.iter().filter_map(|row| Event::number_in(&row[0])).collect())
    }

    /// Records skips, and returns for each parked event whether its payload is stored with it.
    pub fn parked(&mut self) -> Result<BTreeMap<Owed, bool>> {
        // An array's own text form would escape the quotes in a payload.
        let sql = "SELECT substring(slot, '[0-9]+'), event_type, fate, \
                   array_to_string(column_values, ',') FROM pgoutbox.parked";
        let mut parked = BTreeMap::new();
        let now = self.now();
        for row in self.sql.rows(sql)? {
            let (Ok(relay), Some(number)) = (row[0].parse(), Event::number_in(&row[1])) else {
                continue;
            };
            let event = &mut self.events[number];
            *parked.entry((relay, number)).or_default() |= row[3].contains(&event.payload());
            let Some(duty) = event.duties.get_mut(&relay) else { continue };
            let skipped = row[2] == "skipped" && duty.skip_requested;
            if !duty.was_parked || skipped && !duty.skipped {
                event.history.push(format!("{} by r{relay} {now}", row[2]));
            }
            duty.was_parked = true;
            duty.skipped |= skipped;
        }
        Ok(parked)
    }

    /// Records new deliveries and checks their order.
    pub fn consume(&mut self, to_end: bool) -> Result {
        let mut suspects = Vec::new();
        let began = Instant::now();
        // A record that arrived in time must be read before its fault is forgotten.
        let to_end = to_end || self.delays.has_expired(began);
        for sink in 0..self.destinations.len() {
            for record in self.destinations[sink].read(to_end)? {
                suspects.extend(self.record_delivery(sink, &record)?);
            }
        }
        self.delays.remove_expired(began);
        if !suspects.is_empty() {
            self.consume(true)?;
        }
        for Overtaking { owed: (relay, number), sink, by } in suspects {
            // After a route moved, this may be a duplicate of a delivery to the other sink.
            if self.events[number].duties[&relay].deliveries.iter().all(|&to| to == sink) {
                return self.reject(
                    "reordered: a later event came first",
                    &[(relay, number), (relay, by)],
                );
            }
        }
        Ok(())
    }

    fn record_delivery(&mut self, sink: usize, record: &Record) -> Result<Option<Overtaking>> {
        let header = |name: &str| record.headers.get(name).map_or("", String::as_str);
        let number = Event::number_in(header("eventtype")).filter(|&n| n < self.events.len());
        let (Some(number), Ok(relay), Ok(process)) =
            (number, header("relay").parse(), header("process").parse())
        else {
            return Err(format!("corrupted: unknown record {:?}", record.headers).into());
        };
        let owed = (relay, number);
        let resent_at = record
            .headers
            .get("pgoutbox-resent")
            .map(|time| parse_request_time(time))
            .transpose()?;
        let resent = resent_at.is_some();
        let verb = if resent { "resent" } else { "delivered" };
        let entry = format!("{verb} by r{relay} (process {process}) to sink {sink} {}", self.now());
        self.events[number].history.push(entry);
        let event = &self.events[number];
        if event.outcome == Outcome::Uncommitted {
            self.reject(
                "phantom: an uncommitted, cancelled or pending event was delivered",
                &[owed],
            )?;
        } else if event.due.is_some_and(|due| time::OffsetDateTime::now_utc() < due) {
            self.reject("early: a scheduled event was delivered before its time", &[owed])?;
        } else if record.payload != event.value() || header("id") != event.id {
            self.reject("corrupted: the payload or ID differs", &[owed])?;
        } else if !resent && event.duties.get(&relay).is_some_and(|duty| duty.skipped) {
            self.reject("unskipped: a skipped event was delivered", &[owed])?;
        } else if event.is_pending(relay)
            && event.duties[&relay].is_dead_letter
            && header("pgoutbox-target").is_empty()
        {
            self.reject("rewound: a dead letter returned to its route", &[owed])?;
        }
        let event = &mut self.events[number];
        let is_first = event.is_pending(relay);
        let Some(duty) = event.duties.get_mut(&relay) else { return Ok(None) };
        duty.deliveries.push(sink);
        duty.resends += usize::from(resent);
        if event.kind == Kind::NullKey || event.outcome != Outcome::Committed || duty.is_dead_letter
        {
            return Ok(None);
        }
        let newest = self.newest.entry((relay, sink, event.key.clone())).or_default();
        *newest = number.max(*newest);
        let is_late = is_first && *newest > number;
        duty.was_late |= is_late;

        let arrival = Arrival { relay, sink, key: event.key.clone(), event: number, process };
        let delayed_by = self.delays.record(&arrival);
        let last_record = LastRecord { event: number, resent_at, delayed_by };
        self.last_records.insert((relay, sink, arrival.key), last_record);

        Ok((is_late && duty.may_be_late.is_none()).then_some(Overtaking {
            owed,
            sink,
            by: *newest,
        }))
    }

    /// Applies the documented limits to one table, or to all sources, until the next settle point.
    /// Events that are already in the slot must still be delivered.
    pub fn expose(&mut self, relay: usize, table: Option<usize>, exposure: Exposure) {
        let current = match table {
            Some(table) => self.relays[relay].exposed_tables.entry(table).or_insert(exposure),
            None => self.relays[relay].exposed.get_or_insert(exposure),
        };
        *current = exposure.max(*current);
        for event in self.events.iter_mut().filter(|it| table.is_none() || it.source == table) {
            event.expose(relay, Exposure::TableRead);
        }
    }

    /// Also exempts the events whose only copy was in the slot.
    pub fn record_slot_loss(&mut self, relay: usize) {
        self.expose(relay, None, Exposure::Gap);
        let parked = self.parked().unwrap_or_default();
        for event in self.events.iter_mut().filter(|it| !parked.contains_key(&(relay, it.number))) {
            event.expose(relay, Exposure::Gap);
        }
    }
}
