//! Describes the receipts of one event, and picks the one that decides its state.

use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::receipt::{Disposition, FinalOutcome, Receipt, Via};
use serde::Serialize;

use super::answer::{EventState, summarize};

/// A state that an event has reached, with its time and destination.
#[derive(Clone, Debug, Default, Serialize)]
pub struct EventOutcome {
    pub state: EventState,
    /// The state and its details in one sentence.
    pub summary: String,
    /// When the event reached the state. That is unknown for a delivery that was found in Kafka.
    pub at: Option<Timestamp>,
    /// Whether a resend has brought the event into the state.
    pub is_resend: bool,
    pub sink: Option<String>,
    pub destination: Option<String>,
    pub partition: Option<u32>,
    pub offset: Option<u64>,
}

/// The receipts of one event, oldest first, with one for each outcome.
pub(super) struct History(Vec<Receipt>);

impl EventOutcome {
    pub(super) fn of(Receipt { disposition, at, record, .. }: &Receipt) -> Self {
        let Disposition { outcome, sink, destination, via, by, reason, .. } = disposition;
        let (state, verb) = match outcome {
            FinalOutcome::Delivered => (EventState::Delivered, "delivered"),
            FinalOutcome::DeadLettered => (EventState::DeadLettered, "dead-lettered"),
            FinalOutcome::Dropped => (EventState::Dropped, "dropped"),
            FinalOutcome::Skipped => (EventState::Skipped, "skipped"),
            FinalOutcome::Accepted => (EventState::Accepted, "accepted as undelivered"),
        };
        // `record` is the partition and offset, which only Kafka reports.
        let to_destination = match (destination, record) {
            (Some(topic), Some(record)) => {
                format!(
                    " to topic `{topic}`, partition {}, offset {}",
                    record.partition, record.offset
                )
            }
            (Some(name), None) if name.is_empty() => " to the default exchange".to_owned(),
            (Some(name), None) => format!(" to `{name}`"),
            (None, _) => String::new(),
        };
        let through_sink = sink.as_ref().map_or_default(|name| format!(", through sink `{name}`"));
        let (how, reached_at) = match via {
            None => (String::new(), Some(*at)),
            Some(Via::Resend | Via::Redirect) => (", by a resend".to_owned(), Some(*at)),
            Some(Via::Lookup) => {
                (format!(", before a restart or takeover; the relay found it there at {at}"), None)
            }
        };

        let description = format!("{verb}{to_destination}{through_sink}{how}");
        Self {
            state,
            summary: summarize(&description, by.as_deref(), reason.as_deref()),
            at: reached_at,
            is_resend: via.is_some_and(Via::is_resend),
            sink: sink.clone(),
            destination: destination.clone(),
            partition: record.map(|it| it.partition),
            offset: record.map(|it| it.offset),
        }
    }
}

impl History {
    /// `receipts` are those with one ID, oldest first. If several rows have had that ID, the
    /// history is that of the latest.
    pub(super) fn new(receipts: Vec<Receipt>) -> Self {
        let latest_key = receipts.last().map(|it| it.key);
        let mut distinct: Vec<Receipt> = Vec::new();
        for receipt in receipts {
            let is_of_latest_row = latest_key.is_some_and(|key| key.matches(receipt.key));
            if is_of_latest_row && !distinct.iter().any(|earlier| repeats(&receipt, earlier)) {
                distinct.push(receipt);
            }
        }
        Self(distinct)
    }

    /// Returns the receipt that decides the event's state: the latest that is not from a resend to
    /// another destination.
    pub(super) fn deciding(&self) -> Option<&Receipt> {
        self.0.iter().rfind(|receipt| receipt.disposition.via != Some(Via::Redirect))
    }

    /// Describes all receipts but `shown`, oldest first.
    pub(super) fn outcomes_except(&self, shown: Option<&Receipt>) -> Vec<EventOutcome> {
        // The latest outcome that is no resend is certainly that of the latest row with this ID.
        let certain_from = self.0.iter().rposition(|it| !is_resend(it)).unwrap_or(0);
        let mut outcomes = Vec::new();
        for (index, receipt) in self.0.iter().enumerate() {
            if Some(receipt) == shown {
                continue;
            }
            let mut outcome = EventOutcome::of(receipt);
            if index < certain_from && !receipt.key.has_time() {
                outcome.summary.push_str(" (this row, or an earlier one with its ID)");
            }
            outcomes.push(outcome);
        }
        outcomes
    }
}

fn is_resend(receipt: &Receipt) -> bool {
    receipt.disposition.via.is_some_and(Via::is_resend)
}

fn have_same_target(a: &Receipt, b: &Receipt) -> bool {
    a.disposition.sink == b.disposition.sink
        && a.disposition.destination == b.disposition.destination
}

/// Whether `receipt` records the same outcome as `earlier`: it was written twice, or a later
/// session has found the record of `earlier` in Kafka.
fn repeats(receipt: &Receipt, earlier: &Receipt) -> bool {
    let is_same_record = have_same_target(receipt, earlier) && receipt.record == earlier.record;
    receipt == earlier || (receipt.disposition.via == Some(Via::Lookup) && is_same_record)
}

#[cfg(test)]
mod tests {
    use pgoutbox_relay::receipt::ReceiptKey;
    use pgoutbox_sink::RecordOffset;

    use super::*;

    /// Returns the receipt of a delivery whose time in µs equals its offset.
    fn delivery(topic: &str, offset: u32, via: Option<Via>) -> Receipt {
        let plain = Disposition::new(FinalOutcome::Delivered, None, None);
        Receipt {
            key: ReceiptKey::new(b"1", Some(Timestamp::from_micros(1))),
            disposition: Disposition { destination: Some(topic.to_owned()), via, ..plain },
            at: Timestamp::from_micros(i64::from(offset)),
            record: Some(RecordOffset { partition: 0, offset: u64::from(offset) }),
        }
    }

    /// Returns the offset of the deciding receipt, followed by those of the other outcomes.
    fn offsets(receipts: &[&Receipt]) -> Vec<u64> {
        let history = History::new(receipts.iter().copied().cloned().collect());
        let deciding = history.deciding();
        let others = history.outcomes_except(deciding);
        deciding
            .map(EventOutcome::of)
            .into_iter()
            .chain(others)
            .filter_map(|it| it.offset)
            .collect()
    }

    #[test]
    fn a_resend_replaces_a_delivery_only_at_its_destination() {
        let live = delivery("live", 1, None);
        let again = delivery("live", 2, Some(Via::Resend));
        let copy = delivery("copy", 3, Some(Via::Redirect));
        assert_eq!(offsets(&[&live, &copy]), [1, 3]);
        assert_eq!(offsets(&[&live, &again, &copy]), [2, 1, 3]);
        assert!(EventOutcome::of(&copy).summary.ends_with("offset 3, by a resend"));
    }

    #[test]
    fn a_redirected_resend_does_not_make_an_event_delivered() {
        let copy = delivery("copy", 2, Some(Via::Redirect));
        let mut dead = delivery("dead", 1, None);
        dead.disposition.outcome = FinalOutcome::DeadLettered;
        assert_eq!(offsets(&[&dead, &copy]), [1, 2]);
        assert_eq!(History::new(vec![copy]).deciding(), None);
    }

    #[test]
    fn a_lookup_is_neither_a_delivery_nor_its_time() {
        let live = delivery("live", 1, None);
        let found = delivery("live", 1, Some(Via::Lookup));
        assert_eq!(offsets(&[&live, &live, &found]), [1]);
        assert_eq!(EventOutcome::of(&found).at, None);
    }

    #[test]
    fn an_earlier_row_with_the_same_id_is_left_out() {
        let key = ReceiptKey::new(b"1", Some(Timestamp::from_micros(2)));
        let earlier_row = Receipt { key, ..delivery("live", 1, None) };
        assert_eq!(offsets(&[&earlier_row, &delivery("live", 2, None)]), [2]);
    }
}
