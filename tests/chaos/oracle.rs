//! Checks the delivery guarantees during a chaos walk, by comparing the ledger with the brokers,
//! the outbox tables and `pgoutbox.parked`.
//!
//! `Walk::delays` has the recent faults that can explain a late record.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;

use crate::Result;
use crate::actions::scheduling::SCHEDULE_TABLE;
use crate::brokers::Record;
use crate::delays::Arrival;
use crate::faults::Fault;
use crate::last_record::LastRecord;
use crate::ledger::{Event, Exposure, Kind, OMITTED_MEMBER, Outcome};
use crate::postgres::{LOCK_TIMEOUT, UNDEFINED_TABLE};
use crate::relay::UNNAMED_PROCESS;
use crate::resends::parse_request_time;
use crate::walk::Walk;

/// The section of the final report that counts the checks that had to wait for the next step.
const POSTPONED_CHECKS: &str = "postponed checks";

/// A relay's index and an event's number.
pub type RelayAndEvent = (usize, usize);

/// An event that first reached a sink after a later event of its key.
struct Overtaking {
    overtaken: RelayAndEvent,
    sink: usize,
    /// The number of the later event.
    by: usize,
}

/// Returns why a check may wait for the next step after its query has failed with `error`, which
/// includes the SQL. `None` means that the error fails the walk.
pub fn reason_to_postpone(error: &str) -> Option<&'static str> {
    if error.contains(LOCK_TIMEOUT) {
        Some("a lock timeout")
    } else if error.contains(UNDEFINED_TABLE) && error.contains("FROM pgoutbox.") {
        // If `pgoutbox drop` is interrupted, the walk keeps using the relay, although its state
        // tables may already be gone.
        Some("a state table is missing")
    } else {
        None
    }
}

/// Returns whether the value or a header of a record, which may be a dead letter, has the name of
/// the omitted member.
fn has_omitted_member(record: &Record) -> bool {
    String::from_utf8_lossy(&record.payload).contains(OMITTED_MEMBER)
        || record.headers.values().any(|value| value.contains(OMITTED_MEMBER))
}

impl Walk<'_> {
    /// Returns the committed events that each live relay has yet to deliver.
    pub fn pending_deliveries(&self) -> Vec<RelayAndEvent> {
        let of_relay = |relay| {
            let events = self.events.iter().filter(move |event| event.is_pending(relay));
            events.map(move |event| (relay, event.number))
        };
        self.live_relays().into_iter().flat_map(of_relay).collect()
    }

    /// Fails with `message` unless `events` is empty. The error has the history of up to eight
    /// events, all of the relay that `events` names first.
    pub fn fail_if_any(&self, message: &str, events: &[RelayAndEvent]) -> Result {
        let Some((relay, _)) = events.first() else { return Ok(()) };
        let of_relay: Vec<_> = events.iter().filter(|(owner, _)| owner == relay).collect();
        let details: String =
            of_relay.iter().take(8).map(|(_, number)| self.events[*number].describe()).collect();
        Err(format!("{message} (r{relay}, {} events){details}", of_relay.len()).into())
    }

    /// Checks everything that must hold after each step.
    pub fn check_invariants(&mut self) -> Result {
        self.read_available_deliveries()?;
        self.check_deleted_rows()?;
        self.check_incomplete_lists()
    }

    /// Fails if an undelivered event has lost its row, and is not parked with its payload.
    fn check_deleted_rows(&mut self) -> Result {
        // An event moves from its table to the parked table to the broker. Reading in that order
        // cannot miss one that is in transit.
        let pending = self.pending_deliveries();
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
            let present = self.events_in_table(table);
            if let Some(present) = self.postpone_if_unreadable("deleted rows", present)? {
                missing.extend(needed.into_iter().filter(|(_, number)| !present.contains(number)));
            }
        }

        let parked = self.read_parked_events();
        let Some(parked) = self.postpone_if_unreadable("deleted rows", parked)? else {
            return Ok(());
        };
        let is_parked_with_payload = |event: &RelayAndEvent| parked.get(event) == Some(&true);
        missing.retain(|event| !is_parked_with_payload(event));
        if !missing.is_empty() {
            self.read_all_deliveries()?;
        }
        missing.retain(|&(relay, number)| self.events[number].is_pending(relay));
        self.fail_if_any("deleted: rows were removed before delivery", &missing)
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
        let Some(reason) = reason_to_postpone(&error) else {
            return Err(format!("unreadable: the check for {check} cannot run: {error}").into());
        };
        self.totals.add(POSTPONED_CHECKS, format!("{check}: {reason}"), 1);
        Ok(None)
    }

    /// Fails unless all outbox tables and the parked table can be read. A settle point calls this,
    /// so that the check for deleted rows cannot stay postponed forever.
    pub fn require_readable_rows(&mut self) -> Result {
        for table in 0..self.tables.len() {
            self.events_in_table(table)?;
        }
        self.read_parked_events()?;
        Ok(())
    }

    /// Returns the numbers of the events that have a row in the table, or in its schedule table.
    pub fn events_in_table(&self, table: usize) -> Result<BTreeSet<usize>> {
        let mut sql = format!("SELECT event_type FROM {}", self.tables[table].name);
        // Only the first table has a schedule table. It may not exist yet in step 0, which is the
        // walk's setup.
        if table == 0 && self.step > 0 {
            sql += &format!(" UNION ALL SELECT event_type FROM {SCHEDULE_TABLE}");
        }
        let rows = self.sql.rows(&sql)?;
        Ok(rows.iter().filter_map(|row| Event::number_from_event_type(&row[0])).collect())
    }

    /// Records parking and skips in the ledger. Returns for each parked event whether its payload
    /// is stored with it.
    pub fn read_parked_events(&mut self) -> Result<BTreeMap<RelayAndEvent, bool>> {
        // The first number in a slot's name is the relay's index. The values are joined, because an
        // array's own text form would escape the quotes in a payload. An oversized payload is in a
        // second row. An erased event has its type only as the reason of its skip.
        let sql = "SELECT substring(event.slot, '[0-9]+'), \
                   coalesce(event.event_type, event.skip_reason), event.fate, \
                   array_to_string(event.column_values || value_row.column_values, ',') \
                   FROM pgoutbox.parked AS event LEFT JOIN pgoutbox.parked AS value_row \
                   ON (value_row.slot, value_row.commit_lsn, value_row.ordinal) \
                    = (event.slot || '/values/state', event.commit_lsn, event.ordinal)";
        let mut parked = BTreeMap::new();
        let now = self.step_and_time();
        for row in self.sql.rows(sql)? {
            let slot_number = &row[0];
            let event_type = &row[1];
            let state = &row[2];
            let column_values = &row[3];
            let (Ok(relay), Some(number)) =
                (slot_number.parse(), Event::number_from_event_type(event_type))
            else {
                continue;
            };
            let event = &mut self.events[number];
            let has_payload = parked.entry((relay, number)).or_insert(false);
            if column_values.contains(&event.payload()) {
                *has_payload = true;
            }

            let Some(obligation) = event.obligations.get_mut(&relay) else { continue };
            // A skip excuses the event only if the walk has asked for it. The event's history gets
            // one entry for the parking, and one for the skip.
            let skipped = state == "skipped" && obligation.skip_requested;
            if !obligation.was_parked || (skipped && !obligation.skipped) {
                event.history.push(format!("{state} by r{relay} {now}"));
            }
            obligation.was_parked = true;
            if skipped {
                obligation.skipped = true;
            }
        }
        Ok(parked)
    }

    /// Records and checks the deliveries that can be read without waiting.
    pub fn read_available_deliveries(&mut self) -> Result {
        let to_end = false;
        self.read_deliveries(to_end)
    }

    /// Records and checks all deliveries that the brokers have acknowledged.
    pub fn read_all_deliveries(&mut self) -> Result {
        let to_end = true;
        self.read_deliveries(to_end)
    }

    fn read_deliveries(&mut self, to_end: bool) -> Result {
        let mut suspects = Vec::new();
        let began = Instant::now();
        // Read all records before `remove_expired` below forgets a fault. A fault excuses the late
        // records that arrive until shortly after its end, and some of those may still be unread.
        let to_end = to_end || self.delays.has_expired_fault(began);
        for sink in 0..self.destinations.len() {
            for record in self.destinations[sink].read(to_end)? {
                suspects.extend(self.record_delivery(sink, &record)?);
            }
        }
        self.delays.remove_expired(began);

        // A suspect is an event that seems to have been overtaken. It may have reached the other of
        // the walk's two sinks in time, so read both sinks to their end before judging it.
        if !suspects.is_empty() {
            self.read_all_deliveries()?;
        }
        for Overtaking { overtaken: (relay, number), sink, by } in suspects {
            // If the other sink has the event too, the route has moved between the sinks, and this
            // record may be just a duplicate.
            if self.events[number].obligations[&relay]
                .delivered_to_sinks
                .iter()
                .all(|&to| to == sink)
            {
                return self.fail_if_any(
                    "reordered: a later event came first",
                    &[(relay, number), (relay, by)],
                );
            }
        }
        Ok(())
    }

    /// Validates a record and adds it to the ledger. Returns an [`Overtaking`] if it is out of
    /// order without an exemption.
    fn record_delivery(&mut self, sink: usize, record: &Record) -> Result<Option<Overtaking>> {
        // The test's routes add the headers `relay` and `process`, with the sending relay's index
        // and its process's serial number. A `Record` has all header names in lowercase.
        let header = |name: &str| record.headers.get(name).map_or("", String::as_str);
        let number =
            Event::number_from_event_type(header("eventtype")).filter(|&n| n < self.events.len());
        let (Some(number), Ok(relay), Ok(process)) =
            (number, header("relay").parse::<usize>(), header("process").parse())
        else {
            return Err(format!("corrupted: unknown record {:?}", record.headers).into());
        };
        let relay_and_event = (relay, number);
        let resent_at = record
            .headers
            .get("pgoutbox-resent")
            .map(|time| parse_request_time(time))
            .transpose()?;
        let resent = resent_at.is_some();
        let verb = if resent { "resent" } else { "delivered" };
        let entry = format!(
            "{verb} by r{relay} (process {process}) to sink {sink} {}",
            self.step_and_time()
        );
        self.events[number].history.push(entry);
        self.remember_kafka_record(sink, relay_and_event, record);

        if let Some(pause) = &self.relays[relay].confirmed_pause
            && pause.forbids(sink, number, process, resent_at)
        {
            self.fail_if_any("unpaused: a paused sink received an event", &[relay_and_event])?;
        }
        if self.relays[relay].superseded_processes.contains(&process) {
            let what = format!("late: process {process} sent an event after it lost the stream");
            self.fail_if_any(&what, &[relay_and_event])?;
        }

        // The resends of an earlier release include skipped events.
        let may_be_skipped = resent && self.options.old_binary.is_some();
        let event = &self.events[number];
        if event.outcome == Outcome::Uncommitted {
            self.fail_if_any(
                "phantom: a delivered event is uncommitted, cancelled or due after the walk",
                &[relay_and_event],
            )?;
        } else if event.due.is_some_and(|due| time::OffsetDateTime::now_utc() < due) {
            self.fail_if_any(
                "early: a scheduled event was delivered before its time",
                &[relay_and_event],
            )?;
        } else if has_omitted_member(record) {
            self.fail_if_any("unomitted: a record has the omitted member", &[relay_and_event])?;
        } else if record.payload != event.expected_value() || header("id") != event.id {
            self.fail_if_any("corrupted: the payload or ID differs", &[relay_and_event])?;
        } else if let Some(difference) = self.wrong_key_or_header(record, event) {
            self.fail_if_any(&format!("corrupted: {difference}"), &[relay_and_event])?;
        } else if !may_be_skipped
            && event.obligations.get(&relay).is_some_and(|obligation| obligation.skipped)
        {
            self.fail_if_any("unskipped: a skipped event was delivered", &[relay_and_event])?;
        } else if event.is_pending(relay)
            && event.obligations[&relay].is_dead_letter
            && header("pgoutbox-target").is_empty()
        {
            // The event must arrive as a dead letter, which has the header `pgoutbox-target`. This
            // record is the original event instead.
            self.fail_if_any("rewound: a dead letter returned to its route", &[relay_and_event])?;
        }

        let event = &mut self.events[number];
        // An event that is still pending has not reached any sink, so this is its first delivery.
        let is_first = event.is_pending(relay);
        let Some(obligation) = event.obligations.get_mut(&relay) else { return Ok(None) };
        obligation.delivered_to_sinks.push(sink);
        if resent {
            obligation.resends += 1;
        }
        // No order is guaranteed for these events.
        if event.kind == Kind::NullKey
            || event.outcome != Outcome::Committed
            || obligation.is_dead_letter
        {
            return Ok(None);
        }

        // An event is late if it first arrives after a later event of its key.
        let newest = self.newest_delivered.entry((relay, sink, event.key.clone())).or_default();
        *newest = number.max(*newest);
        let is_late = is_first && *newest > number;
        if is_late {
            obligation.was_late = true;
        }

        // Remember the key's last record, and any fault that may have delayed it. The next settle
        // point checks that it is the newest event.
        let hides_process = record.place.is_some() && process == UNNAMED_PROCESS;
        let key = event.key.clone();
        let arrival = Arrival { relay, sink, key, event: number, process, hides_process };
        let delayed_by = self.delays.record(&arrival);
        let last_record = LastRecord { event: number, resent_at, delayed_by };
        self.last_records.insert((relay, sink, arrival.key), last_record);

        Ok((is_late && obligation.order_exemption.is_none()).then_some(Overtaking {
            overtaken: relay_and_event,
            sink,
            by: *newest,
        }))
    }

    /// Describes how the record's key or headers differ from what the application wrote, if they
    /// do.
    fn wrong_key_or_header(&self, record: &Record, event: &Event) -> Option<String> {
        if let Some(key) = &record.key
            && key != event.aggregate_id()
        {
            return Some(format!("the key is {key:?}"));
        }

        let traceparent = event.traceparent();
        for (name, expected) in
            [("aggregate", event.aggregate_id()), ("traceparent", traceparent.as_str())]
        {
            let actual = record.headers.get(name).map_or("", String::as_str);
            if actual != expected {
                return Some(format!("the header `{name}` is {actual:?} instead of {expected:?}"));
            }
        }
        None
    }

    /// Records an exposure of one table, or of all sources for `None`, until the next settle point.
    ///
    /// Events that are written from now on get the exemptions of `exposure`. Existing events get
    /// only those of `TableRead`, even for a `Gap`: the relay may read them from the table too,
    /// but they have already reached the slot, and so must not be lost.
    pub fn record_exposure(&mut self, relay: usize, table: Option<usize>, exposure: Exposure) {
        let current = match table {
            Some(table) => self.relays[relay].table_exposures.entry(table).or_insert(exposure),
            None => self.relays[relay].exposure_of_all_sources.get_or_insert(exposure),
        };
        // Keep the exposure that exempts more. `Gap` is greater than `TableRead`.
        *current = exposure.max(*current);
        for event in self.events.iter_mut().filter(|it| table.is_none() || it.source == table) {
            event.grant_exemptions(relay, Exposure::TableRead);
        }
    }

    /// Records a gap for all sources, and exempts the events that existed only in the lost slot:
    /// those that are not parked and have no row. If the parked events cannot be read, none counts
    /// as parked.
    pub fn record_slot_loss(&mut self, relay: usize) {
        self.record_exposure(relay, None, Exposure::Gap);
        let parked = self.read_parked_events().unwrap_or_default();
        for event in self.events.iter_mut().filter(|it| !parked.contains_key(&(relay, it.number))) {
            event.grant_exemptions(relay, Exposure::Gap);
        }
    }
}
