//! Compares the messages that a consumer received with the events that a test wrote, and reports
//! each violation of at-least-once, in-order delivery. It performs no I/O, so the tests of every
//! broker share it.

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::fmt;

use uuid::Uuid;

use super::{Event, History};

/// One message as a consumer received it, in a form that is independent of the broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The event ID, or `None` if the message has no ID or its ID is not a UUID.
    pub id: Option<Uuid>,
    pub lane: Lane,
    /// The content, which must be identical in every duplicate.
    pub content: Content,
}

/// The scope within which a broker keeps order, as `(topic, partition)` or `(queue, 0)`.
pub type Lane = (String, i32);

/// The parts of a message that the relay sets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Content {
    /// The message key, or the routing key.
    pub key: Option<Vec<u8>>,
    pub value: Option<Vec<u8>>,
    /// The names and values of the headers and of similar metadata, such as AMQP properties.
    /// `None` is a null value.
    pub headers: Vec<(String, Option<Vec<u8>>)>,
    /// The timestamp in the broker's own unit. It is only compared between duplicates.
    pub timestamp: Option<i64>,
}

/// The result of [`judge`]. The lists name events by ID, so that they can be found in the relay's
/// log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The number of committed events.
    pub written: usize,
    /// The number of committed events that reached each of their destinations at least once.
    pub delivered: usize,
    /// The number of repeated deliveries. They are allowed if they equal the first one.
    pub duplicates: usize,
    /// Committed events that did not reach one of their destinations.
    pub missing: Vec<Uuid>,
    /// Descriptions of messages whose event was rolled back, never written, or meant for another
    /// destination.
    pub unexpected: Vec<String>,
    /// Events that first arrived after a later event of their ordering key, or in another lane
    /// than that key's first event.
    pub reordered: Vec<Uuid>,
    /// Events whose key, value or headers do not match their row.
    pub altered: Vec<Uuid>,
    /// Events with a duplicate that differs from the first delivery.
    pub changed_duplicates: Vec<Uuid>,
    /// Events that are the last record of their ordering key but not its newest event, so that a
    /// compacted topic would keep an outdated value. [`Report::is_clean`] allows this, because
    /// an event that was in flight on a lost connection can still reach the broker after the
    /// later events of its key.
    pub stale: Vec<Uuid>,
}

/// Checks `deliveries` against `history`. The deliveries of each lane must be in the order of its
/// log.
///
/// `destinations` returns the message that an event must produce in each of its topics and queues,
/// which may belong to different brokers.
pub fn judge(
    history: &History,
    deliveries: &[Delivery],
    destinations: impl Fn(&Event) -> Vec<ExpectedMessage>,
) -> Report {
    let mut report = Report { written: history.len(), ..Report::default() };
    // The key is the destination and the event ID.
    let mut first_deliveries: HashMap<(&str, Uuid), &Delivery> = HashMap::new();
    let mut order = OrderChecker::default();
    let mut last_records = LastRecords::default();

    for delivery in deliveries {
        let Some(event) = delivery.id.and_then(|id| history.get(&id)) else {
            report.unexpected.push(describe_uncommitted(history, delivery));
            continue;
        };
        let (destination, _partition) = &delivery.lane;
        let destination = destination.as_str();
        let expected =
            destinations(event).into_iter().find(|candidate| candidate.destination == destination);
        let Some(expected) = expected else {
            report.unexpected.push(format!("{} in {destination}", event.id));
            continue;
        };

        last_records.record(event, delivery);
        if let Some(earlier) = first_deliveries.get(&(destination, event.id)) {
            report.duplicates += 1;
            if earlier.content != delivery.content {
                report.changed_duplicates.push(event.id);
            }
            continue;
        }

        first_deliveries.insert((destination, event.id), delivery);
        if !expected.matches(event, &delivery.content) {
            report.altered.push(event.id);
        }
        if !order.record_and_check(event, delivery) {
            report.reordered.push(event.id);
        }
    }

    for event in history.committed() {
        let arrived = |candidate: &ExpectedMessage| {
            first_deliveries.contains_key(&(candidate.destination.as_str(), event.id))
        };
        if destinations(event).iter().all(arrived) {
            report.delivered += 1;
        } else {
            report.missing.push(event.id);
        }
    }
    report.stale = last_records.stale();
    report
}

/// The message that an event must produce at one destination. Its value must be the event's
/// payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedMessage {
    /// The name of the topic or queue.
    pub destination: String,
    pub key: Option<Vec<u8>>,
    /// The names and values of the required headers. The message may have others too.
    pub headers: Vec<(String, Vec<u8>)>,
}

impl ExpectedMessage {
    fn matches(&self, event: &Event, content: &Content) -> bool {
        let has_header = |(name, value): &(String, Vec<u8>)| {
            content.headers.iter().any(|(found_name, found_value)| {
                found_name == name && found_value.as_ref() == Some(value)
            })
        };
        content.key == self.key
            && content.value.as_deref() == Some(event.payload.as_bytes())
            && self.headers.iter().all(has_header)
    }
}

/// Tracks the order of first deliveries, by destination, aggregate type and aggregate ID.
#[derive(Default)]
struct OrderChecker<'a>(HashMap<(&'a str, &'a str, &'a str), AggregateProgress<'a>>);

/// How far one aggregate has been delivered to one destination.
struct AggregateProgress<'a> {
    /// The highest sequence number so far. `Event::n` numbers an aggregate's events in commit
    /// order.
    highest_number: i64,
    /// The lane in which the aggregate's first event arrived.
    lane: &'a Lane,
}

impl<'a> OrderChecker<'a> {
    /// Records an event's first delivery, and returns whether it is in order: newer than the
    /// aggregate's earlier deliveries, and in the same lane. An aggregate must stay in one
    /// lane, because no broker keeps order between lanes.
    fn record_and_check(&mut self, event: &'a Event, delivery: &'a Delivery) -> bool {
        let lane = &delivery.lane;
        let (destination, _partition) = lane;
        let key =
            (destination.as_str(), event.aggregate_type.as_str(), event.aggregate_id.as_str());
        // A new entry starts just below this event's number, so that an aggregate's first delivery
        // is always in order.
        let progress =
            self.0.entry(key).or_insert(AggregateProgress { highest_number: event.n - 1, lane });
        let is_in_order = event.n > progress.highest_number && progress.lane == lane;
        progress.highest_number = event.n.max(progress.highest_number);
        is_in_order
    }
}

/// Maps a lane, an aggregate type and an aggregate ID to the highest sequence number and the event
/// that arrived last.
#[derive(Default)]
struct LastRecords<'a>(HashMap<(&'a Lane, &'a str, &'a str), (i64, &'a Event)>);

impl<'a> LastRecords<'a> {
    fn record(&mut self, event: &'a Event, delivery: &'a Delivery) {
        let key = (&delivery.lane, event.aggregate_type.as_str(), event.aggregate_id.as_str());
        let (newest, last) = self.0.entry(key).or_insert((event.n, event));
        *newest = event.n.max(*newest);
        *last = event;
    }

    /// Returns the events that arrived last for their aggregate, although a newer one had arrived
    /// before.
    fn stale(self) -> Vec<Uuid> {
        let aggregates = self.0.into_values();
        aggregates.filter(|(newest, last)| last.n < *newest).map(|(_, last)| last.id).collect()
    }
}

fn describe_uncommitted(history: &History, delivery: &Delivery) -> String {
    match delivery.id {
        Some(id) if history.was_rolled_back(&id) => format!("{id}, rolled back"),
        Some(id) => format!("{id}, never written"),
        None => format!("a message without an id in {:?}", delivery.lane),
    }
}

impl Report {
    /// Returns whether no guarantee is violated. Identical duplicates and stale last records are
    /// allowed.
    pub fn is_clean(&self) -> bool {
        self.missing.is_empty()
            && self.unexpected.is_empty()
            && self.reordered.is_empty()
            && self.altered.is_empty()
            && self.changed_duplicates.is_empty()
    }

    /// Panics if a guarantee is violated.
    pub fn assert_clean(&self) {
        assert!(self.is_clean(), "{self}");
    }

    /// Panics if a guarantee is violated, or if the last record of a key is not its newest event.
    pub fn assert_newest_last(&self) {
        assert!(self.is_clean() && self.stale.is_empty(), "{self}");
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "written={} delivered={} duplicates={} missing={} unexpected={} reordered={} \
             altered={} changed_duplicates={} stale={}",
            self.written,
            self.delivered,
            self.duplicates,
            self.missing.len(),
            self.unexpected.len(),
            self.reordered.len(),
            self.altered.len(),
            self.changed_duplicates.len(),
            self.stale.len()
        )?;

        let examples = |ids: &[Uuid]| ids.iter().take(3).map(Uuid::to_string).collect::<Vec<_>>();
        let unexpected = self.unexpected.iter().take(3).cloned().collect();
        let lists = [
            ("missing", examples(&self.missing)),
            ("unexpected", unexpected),
            ("reordered", examples(&self.reordered)),
            ("altered", examples(&self.altered)),
            ("changed_duplicates", examples(&self.changed_duplicates)),
            ("stale", examples(&self.stale)),
        ];
        for (verdict, examples) in lists.iter().filter(|(_, examples)| !examples.is_empty()) {
            write!(f, "\n  {verdict}: {}", examples.join("; "))?;
        }
        Ok(())
    }
}
