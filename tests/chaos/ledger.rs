//! Defines the ledger: the events that the chaos test has written, each relay's obligation to
//! deliver them, and the documented exemptions from delivery or order.

use std::collections::BTreeMap;

/// Every payload contains this text, so that a leak into a log can be found.
pub const PAYLOAD_MARKER: &str = "confidential";

/// The name of the JSON member that the routes of some walks `omit`.
pub const OMITTED_MEMBER: &str = "personal";

/// The index of an outbox table, or `None` for logical messages.
pub type Source = Option<usize>;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind {
    Plain,
    NullPayload,
    NullKey,
    /// The row has large values in columns that no route uses. They are compressed in the table and
    /// the WAL, and take room only on the replication connection.
    Padded,
    /// The row is inserted and deleted in one transaction.
    Deleted,
    /// The event is a logical decoding message, and has no row.
    Message,
    /// The event is written to the schedule table, with a key of its own.
    Scheduled,
    /// The event has no route until the configuration passes this generation.
    Unrouted(usize),
    /// The event exceeds `max_event_size` until the configuration passes this generation.
    Oversized(usize),
    /// The event violates its JSON Schema until the configuration passes this generation, and is
    /// then sent as an Avro string.
    Invalid(usize),
    /// The event matches only this version of the Avro schema in the registry.
    Versioned(u32),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Outcome {
    /// The event must not be delivered. Its transaction is open or rolled back, or it is a
    /// scheduled event that is cancelled or has no `due` time.
    Uncommitted,
    Committed,
    LostInFailover,
}

pub struct Event {
    /// The index in the ledger. Only one transaction at a time writes to a key, so this is also
    /// the order within a key.
    pub number: usize,
    pub id: String,
    pub source: Source,
    pub key: String,
    pub kind: Kind,
    /// Whether the row has a value in the order column `seq`.
    pub has_sequence: bool,
    /// Whether that sequence has a `CACHE`, so that its values do not follow insertion order.
    pub has_cached_sequence: bool,
    /// Whether the application has deleted the row, at once or later.
    pub is_row_deleted: bool,
    /// Whether a read of the table must keep the key's order by the creation time alone. That time
    /// gives the exact order, because the transactions of one key never overlap in a walk.
    pub is_ordered_by_time: bool,
    /// Whether the payload, unless it is NULL, is JSON with an [`OMITTED_MEMBER`].
    pub has_omitted_member: bool,
    pub outcome: Outcome,
    /// The earliest time at which a scheduled event may be delivered. Such an event is first
    /// scheduled for the next day, and this is `None` until the walk gives it an earlier time.
    pub due: Option<time::OffsetDateTime>,
    /// What has happened to the event, for the report of a failure.
    pub history: Vec<String>,
    /// The obligations to deliver this event, by relay index.
    pub obligations: BTreeMap<usize, Obligation>,
}

/// One relay's obligation to deliver one event.
#[derive(Debug, Default)]
pub struct Obligation {
    /// Why the event need not arrive, if it is exempt from delivery.
    pub loss_exemption: Option<&'static str>,
    /// Why later events of its key may overtake it, if it is exempt from order.
    pub order_exemption: Option<&'static str>,
    /// Whether the walk has run `parked skip`, which may have failed.
    pub skip_requested: bool,
    /// Whether the parked table has shown that the requested skip took effect.
    pub skipped: bool,
    pub was_parked: bool,
    /// Whether the first delivery followed a later event of its key.
    pub was_late: bool,
    pub is_dead_letter: bool,
    /// The sink's index for each delivery.
    pub delivered_to_sinks: Vec<usize>,
    /// How many of the deliveries came from a resend.
    pub resends: usize,
}

/// How far the guarantees are weakened for one [`Source`], until the next settle point.
///
/// Normally, the slot streams every event in commit order. A relay that must read the table instead
/// cannot find events without a row, and can order rows only by their sequence or creation time.
/// [`Event::grant_exemptions`] allows for that. Each variant also allows the exemptions of
/// the variants before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exposure {
    /// Rows may be read from the table, but the slot still receives every event.
    TableRead,
    /// Events do not reach the slot.
    Gap,
    /// The events of one inheritance child miss the slot, while the rest of its table streams until
    /// the relay notices.
    ChildGap,
}

/// Returns the `max_event_size` of a generation, which starts at 10 KiB and grows by 1 KiB.
///
/// The limit must be above 8 KiB. The relay rejects an oversized event only if it has discarded one
/// of its values, and it discards only values above 8 KiB. With a lower limit, it could keep the
/// whole payload, and so deliver an event that the walk expects to be undeliverable.
pub fn max_event_bytes(generation: usize) -> usize {
    (10 + generation) * 1024
}

impl Obligation {
    pub fn is_pending(&self) -> bool {
        self.delivered_to_sinks.is_empty() && !self.skipped && self.loss_exemption.is_none()
    }
}

impl Event {
    /// Returns `<prefix>-<number>`, which identifies the event in tables, in `pgoutbox.parked` and
    /// at the brokers. The prefix selects the route.
    pub fn event_type(&self) -> String {
        match self.kind {
            Kind::Unrouted(generation) => format!("new{generation}-{}", self.number),
            Kind::Invalid(_) => format!("checked-{}", self.number),
            Kind::Versioned(_) => format!("versioned-{}", self.number),
            _ => format!("event-{}", self.number),
        }
    }

    pub fn number_from_event_type(event_type: &str) -> Option<usize> {
        let (_prefix, number) = event_type.split_once('-')?;
        number.parse().ok()
    }

    /// Returns the aggregate ID, or an empty string if it is NULL.
    pub fn aggregate_id(&self) -> &str {
        if self.kind == Kind::NullKey { "" } else { &self.key }
    }

    /// Returns a W3C trace context that is unique to the event, or an empty string for a logical
    /// message, which has none.
    pub fn traceparent(&self) -> String {
        if self.source.is_none() {
            return String::new();
        }
        // A span ID must not be zero.
        format!("00-0af7651916cd43dd8448eb211c80319c-{:016x}-01", self.number + 1)
    }

    /// Returns the payload that the application writes.
    pub fn payload(&self) -> String {
        if self.has_omitted_member {
            self.payload_with_member(&format!(r#""{OMITTED_MEMBER}":"{PAYLOAD_MARKER}","#))
        } else {
            self.sent_payload()
        }
    }

    /// Returns the payload as it is after `omit`.
    fn sent_payload(&self) -> String {
        self.payload_with_member("")
    }

    /// Returns the payload with `member`, which is empty or ends in a comma, in its JSON object.
    fn payload_with_member(&self, member: &str) -> String {
        // The members are not sorted, and the number ends in a zero, so that a relay which encoded
        // the JSON again would change the text.
        let wrap = |text: String| {
            if self.has_omitted_member {
                format!(r#"{{"z":1.10,{member}"a":"{text}"}}"#)
            } else {
                text
            }
        };
        match self.kind {
            Kind::NullPayload => String::new(),
            // The 100 extra bytes exceed this generation's limit, but fit into that of the next.
            Kind::Oversized(generation) => {
                let padding = "x".repeat(max_event_bytes(generation) + 100);
                wrap(format!("{PAYLOAD_MARKER}{}{padding}", self.number))
            }
            // The JSON Schema requires the first element to be below the configuration's
            // generation.
            Kind::Invalid(generation) => {
                let text = if self.has_omitted_member {
                    wrap(PAYLOAD_MARKER.to_owned())
                } else {
                    format!(r#""{PAYLOAD_MARKER}""#)
                };
                format!("[{generation},{},{text}]", self.number)
            }
            // The only field of each version of the Avro schema is `f<version>`.
            Kind::Versioned(version) => {
                format!(r#"{{{member}"f{version}": "{PAYLOAD_MARKER}{}"}}"#, self.number)
            }
            _ => wrap(format!("{PAYLOAD_MARKER} {}", self.number)),
        }
    }

    /// Returns the bytes that a sink must receive for this event.
    pub fn expected_value(&self) -> Vec<u8> {
        // Avro prefixes a string with its length as a zigzag varint. For these short strings, that
        // is one byte with twice the length.
        let avro_string = |text: String| [&[text.len() as u8 * 2][..], text.as_bytes()].concat();
        match self.kind {
            Kind::Versioned(schema_id) => {
                // Confluent's framing is a zero byte and the schema ID, which equals the version
                // here.
                let mut value = vec![0];
                value.extend(schema_id.to_be_bytes());
                value.extend(avro_string(format!("{PAYLOAD_MARKER}{}", self.number)));
                value
            }
            Kind::Invalid(_) => avro_string(self.sent_payload()),
            _ => self.sent_payload().into_bytes(),
        }
    }

    pub fn has_row(&self) -> bool {
        !matches!(self.kind, Kind::Deleted | Kind::Message)
    }

    /// Returns whether this `generation` of the configuration cannot deliver the event.
    pub fn is_undeliverable(&self, generation: usize) -> bool {
        matches!(self.kind, Kind::Unrouted(written_in) | Kind::Oversized(written_in) | Kind::Invalid(written_in) if written_in == generation)
    }

    pub fn is_pending(&self, relay: usize) -> bool {
        self.outcome == Outcome::Committed
            && self.obligations.get(&relay).is_some_and(Obligation::is_pending)
    }

    /// Grants a pending event the exemptions that the documentation allows under `exposure`. An
    /// event that has a row is never exempt from delivery.
    pub fn grant_exemptions(&mut self, relay: usize, exposure: Exposure) {
        let has_row = self.has_row();
        let Some(obligation) =
            self.obligations.get_mut(&relay).filter(|obligation| obligation.is_pending())
        else {
            return;
        };
        if !has_row && exposure >= Exposure::Gap {
            obligation.loss_exemption = Some("deleted row or message in a gap or while polling");
        }
        if self.kind == Kind::Deleted {
            obligation.order_exemption = Some("deleted row overtaken by a table read");
        } else if has_row && !self.has_sequence && !self.is_ordered_by_time {
            obligation.order_exemption = Some("table read without a sequence");
        } else if has_row && self.has_cached_sequence {
            obligation.order_exemption = Some("table read with a sequence cache");
        } else if exposure == Exposure::ChildGap {
            obligation.order_exemption = Some("table with an unpublished inheritance child");
        }
    }

    pub fn describe(&self) -> String {
        let Self { key, kind, outcome, id, .. } = self;
        let name = self.event_type();
        let history = self.history.join("; ");
        format!("\n    {name} ({kind:?}, key {key}, id {id}, {outcome:?}): {history}")
    }
}
