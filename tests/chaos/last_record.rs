//! Checks at each settle point of a chaos walk that every key has ended on its newest event, unless
//! a documented exception exempts it. The walk's webhooks, NATS streams and SQS FIFO queues
//! deduplicate; Kafka and RabbitMQ do not.

use time::OffsetDateTime;
use tokio::time::Instant;

use crate::Result;
use crate::common::blocking::pause_ms;
use crate::delays::DelayCause;
use crate::incomplete::ResentRecord;
use crate::ledger::{Event, Outcome};
use crate::walk::Walk;

/// The section of the final report that counts the keys that were allowed to end on an old event.
const EXEMPTIONS_SECTION: &str = "exempt from the last-record check";

/// A relay's index, a sink's index and an ordering key.
pub type KeyAtSink = (usize, usize, String);

/// The record of a key that a sink has received last.
pub struct LastRecord {
    /// The event's number in the ledger.
    pub event: usize,
    /// When the resend that sent this record was requested, or `None` for an ordinary delivery.
    pub resent_at: Option<OffsetDateTime>,
    /// The fault that may have held the record up while a later event arrived.
    pub delayed_by: Option<DelayCause>,
}

/// A key whose last record is not its newest event.
struct StaleKey {
    relay: usize,
    /// The number of the event that arrived last.
    last: usize,
    /// The highest number among the events that have arrived.
    newest: usize,
    /// Why the guarantees allow that, or `None` if it violates them.
    exemption: Option<&'static str>,
}

impl Walk<'_> {
    /// Fails if a key ends on an old event without an exemption. It waits first, because a relay
    /// may still be repeating events.
    pub fn check_last_records(&mut self) -> Result {
        self.await_resends()?;
        let deadline = Instant::now() + self.options.timeout;
        let exempt_keys = loop {
            // This fails if a relay lists a key or a table as incomplete although no fault has
            // disturbed its resend.
            self.check_incomplete_lists()?;
            let stale_keys = self.stale_keys()?;
            let Some(stale) = stale_keys.iter().find(|key| key.exemption.is_none()) else {
                break stale_keys;
            };
            if Instant::now() > deadline {
                let events = [(stale.relay, stale.last), (stale.relay, stale.newest)];
                return self.fail_if_any("rewound: a key ends on an old event", &events);
            }
            // Act as an operator: restart missing instances, apply the printed fixes and retry
            // parked events.
            self.repair_relay(stale.relay)?;
            pause_ms(500);
            self.read_all_deliveries()?;
        };

        self.totals.add("walks", "last records checked", self.last_records.len());
        self.totals.add(EXEMPTIONS_SECTION, "total", exempt_keys.len());
        for reason in exempt_keys.iter().filter_map(|key| key.exemption) {
            self.totals.add(EXEMPTIONS_SECTION, reason, 1);
        }
        // The next settle point checks only the keys that receive another record until then.
        self.last_records.clear();
        Ok(())
    }

    fn stale_keys(&self) -> Result<Vec<StaleKey>> {
        let mut stale_keys = Vec::new();
        for (key, record) in &self.last_records {
            let newest = self.newest_delivered[key];
            if record.event != newest {
                let exemption = self.exemption(key, record, &self.events[newest])?;
                let &(relay, _, _) = key;
                stale_keys.push(StaleKey { relay, last: record.event, newest, exemption });
            }
        }
        Ok(stale_keys)
    }

    /// Returns why a key may end on `record` although the sink has received `newest`, or `None` if
    /// it may not.
    fn exemption(
        &self,
        &(relay, sink, _): &KeyAtSink,
        record: &LastRecord,
        newest: &Event,
    ) -> Result<Option<&'static str>> {
        let last = &self.events[record.event];
        let exemption = self
            .exemption_of_relay(relay)
            .or_else(|| self.exemption_of_moved_route(relay, sink, last, newest))
            .or_else(|| self.exemption_of_renamed_table(relay, sink, record))
            .or_else(|| exemption_of_events(relay, last, newest))
            .or(record.delayed_by.map(DelayCause::describe));
        if exemption.is_some() {
            return Ok(exemption);
        }

        // An event without a table is a logical message. After an old duplicate, only the slot can
        // send the newest message again, because there is no row to backfill. So the key is
        // exempt unless the relay has streamed from its slot without interruption.
        let Some(table) = newest.source else {
            // `exposure_of_all_sources` is set if an action since the last settle point may have
            // caused a gap or a backfill of all tables.
            let streams_without_gap =
                self.relays[relay].exposure_of_all_sources.is_none() && !self.relays[relay].polls;
            return Ok(
                (!streams_without_gap).then_some("logical message in a gap or while polling")
            );
        };
        // A backfill or a resend can repeat only the rows that still exist.
        if !self.events_in_table(table)?.contains(&newest.number) {
            return Ok(Some("the newest row was deleted"));
        }

        // A resend may leave a key on an old event if the relay reports it as incomplete. The
        // *subject* of such a report is either one key or a whole table. The report must
        // cover this record, and operators must be able to see it in the relay's status.
        let Some(asked_at) = record.resent_at else { return Ok(None) };
        let destination = &self.destinations[sink].name_in_status();
        let resent = ResentRecord { table, key: &last.key, destination, asked_at };
        let subject = self.relays[relay]
            .incomplete
            .find_excusing_subject(&resent, &self.incomplete_subjects_in_status(relay));
        Ok(subject.map(|subject| match subject.key {
            Some(_) => "the key is listed as incomplete",
            None => "its resend listed the table as incomplete",
        }))
    }

    fn exemption_of_relay(&self, relay: usize) -> Option<&'static str> {
        self.relays[relay].dropped.then_some("the relay was dropped")
    }

    /// Exempts a key whose last record is a duplicate of an event from before its table was
    /// renamed. A deduplication ID includes the table's name, so the receiver takes that
    /// duplicate for a new event. It still discards the duplicates of the events from after the
    /// rename, which leaves the key on the old event.
    fn exemption_of_renamed_table(
        &self,
        relay: usize,
        sink: usize,
        record: &LastRecord,
    ) -> Option<&'static str> {
        let deduplicates = self.scenario.sinks[sink].deduplicates();
        let last = &self.events[record.event];
        let predates_rename = last.number < self.tables[last.source?].events_before_rename;
        let deliveries =
            last.obligations.get(&relay)?.delivered_to_sinks.iter().filter(|&&other| other == sink);
        let is_unrequested_repeat = record.resent_at.is_none() && deliveries.count() > 1;
        (deduplicates && predates_rename && is_unrequested_repeat)
            .then_some("a rename changed the deduplication ID of a repeated event")
    }

    /// Exempts a key whose events were divided between two sinks by a change of the route.
    fn exemption_of_moved_route(
        &self,
        relay: usize,
        sink: usize,
        last: &Event,
        newest: &Event,
    ) -> Option<&'static str> {
        let newest_obligation = newest.obligations.get(&relay)?;
        if newest_obligation.delivered_to_sinks.iter().any(|&other| other != sink) {
            return Some("the rest of the key went to another sink");
        }

        // Suppose that the relay repeats both events after the route has moved. A receiver that
        // deduplicates accepts `last` if that first went to the other sink, but discards
        // `newest`, which it already has.
        let deduplicates = self.scenario.sinks[sink].deduplicates();
        let last_obligation = last.obligations.get(&relay)?;
        // `resends` counts the deliveries of `last` that came from a resend.
        let first_went_to_other_sink = last_obligation.resends == 0
            && last_obligation.delivered_to_sinks.first() != Some(&sink);
        (deduplicates && first_went_to_other_sink)
            .then_some("a route moved to a receiver that deduplicates")
    }
}

/// Returns an exemption that follows from the two events themselves, whichever sink received them.
fn exemption_of_events(relay: usize, last: &Event, newest: &Event) -> Option<&'static str> {
    if last.outcome != Outcome::Committed || newest.outcome != Outcome::Committed {
        return Some("a failover undid a commit");
    }
    // When `init` adds a table, the walk removes the obligations of its deleted rows.
    if !newest.obligations.contains_key(&relay) {
        return Some("the newest row was deleted before `init` added its table");
    }
    if let Some(obligation) = last.obligations.get(&relay)
        && let Some(reason) = obligation.order_exemption.or(obligation.loss_exemption)
    {
        return Some(reason);
    }
    // A read from the table orders rows by their serial column. A sequence with a `CACHE` does not
    // follow the insertion order.
    let is_ordered = |event: &Event| {
        event.is_ordered_by_time || event.has_sequence && !event.has_cached_sequence
    };
    if newest.source.is_some() && !(is_ordered(last) && is_ordered(newest)) {
        return Some("the table has no reliable order column");
    }
    None
}
