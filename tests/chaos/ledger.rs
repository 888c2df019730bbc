//! The harness's own record of events, of what each relay owes, and of the documented exemptions.

use std::collections::BTreeMap;

/// Part of every payload, so that a leak can be found.
pub const MARKER: &str = "confidential";

/// An index into the walk's tables, or `None` for logical messages.
pub type Source = Option<usize>;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind {
    Plain,
    NullPayload,
    NullKey,
    /// Inserted and deleted in one transaction.
    Deleted,
    Message,
    /// Written to the schedule table, with a key of its own.
    Scheduled,
    /// Has no route until the configuration passes this generation.
    Unrouted(usize),
    /// Exceeds `max_event_size` until the configuration passes this generation.
    Oversized(usize),
    /// Violates its JSON Schema until the configuration passes this generation, and is then sent as an Avro string.
    Invalid(usize),
    /// Fits only this version of the Avro schema in the registry.
    Versioned(u32),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Outcome {
    /// Still open, rolled back, cancelled, or scheduled for after the walk.
    Uncommitted,
    Committed,
    LostInFailover,
}

pub struct Event {
    /// Index in the ledger. Writers serialize per key, so this is also the order within a key.
    pub number: usize,
    pub id: String,
    pub source: Source,
    pub key: String,
    pub kind: Kind,
    pub has_sequence: bool,
    /// Its sequence hands out blocks to sessions, so the values do not follow insertion order.
    pub has_cached_sequence: bool,
    pub outcome: Outcome,
    /// A lower bound of `deliver_at`, once that is within the walk.
    pub due: Option<time::OffsetDateTime>,
    pub history: Vec<String>,
    /// By relay.
    pub duties: BTreeMap<usize, Duty>,
}

/// One relay's obligation to deliver one event.
#[derive(Debug, Default)]
pub struct Duty {
    pub may_be_lost: Option<&'static str>,
    pub may_be_late: Option<&'static str>,
    pub skip_requested: bool,
    pub skipped: bool,
    pub was_parked: bool,
    pub was_late: bool,
    pub is_dead_letter: bool,
    /// The sink of each delivery.
    pub deliveries: Vec<usize>,
    /// How many of the deliveries `resend` asked for.
    pub resends: usize,
}

/// How a source departs from uninterrupted streaming, until the next settle point.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exposure {
    /// Rows may be read from the table, but the slot still receives every event.
    TableRead,
    /// Events do not reach the slot.
    Gap,
    /// Those of one inheritance child do not, while the rest of its table streams until the relay notices.
    ChildGap,
}

/// Above 8 KiB, because smaller values never make an event undeliverable.
pub fn size_limit(generation: usize) -> usize {
    (10 + generation) * 1024
}

impl Duty {
    pub fn is_pending(&self) -> bool {
        self.deliveries.is_empty() && !self.skipped && self.may_be_lost.is_none()
    }
}

impl Event {
    /// Identifies the event in tables, in `pgoutbox.parked` and at the brokers.
    pub fn event_type(&self) -> String {
        match self.kind {
            Kind::Unrouted(generation) => format!("new{generation}-{}", self.number),
            Kind::Invalid(_) => format!("checked-{}", self.number),
            Kind::Versioned(_) => format!("versioned-{}", self.number),
            _ => format!("event-{}", self.number),
        }
    }

    pub fn number_in(event_type: &str) -> Option<usize> {
        event_type.split_once('-')?.1.parse().ok()
    }

    pub fn payload(&self) -> String {
        match self.kind {
            Kind::NullPayload => String::new(),
            Kind::Oversized(generation) => {
                format!("{MARKER}{}{}", self.number, "x".repeat(size_limit(generation) + 100))
            }
            Kind::Invalid(generation) => format!(r#"[{generation},{},"{MARKER}"]"#, self.number),
            Kind::Versioned(version) => format!(r#"{{"f{version}": "{MARKER}{}"}}"#, self.number),
            _ => format!("{MARKER} {}", self.number),
        }
    }

    /// The message's value.
    pub fn value(&self) -> Vec<u8> {
        if let Kind::Versioned(id) = self.kind {
            let text = format!("{MARKER}{}", self.number);
            return [&[0], &id.to_be_bytes()[..], &[text.len() as u8 * 2], text.as_bytes()]
                .concat();
        }
        let payload = self.payload();
        let avro_length = matches!(self.kind, Kind::Invalid(_)).then(|| payload.len() as u8 * 2);
        avro_length.into_iter().chain(payload.bytes()).collect()
    }

    pub fn has_row(&self) -> bool {
        !matches!(self.kind, Kind::Deleted | Kind::Message)
    }

    pub fn is_undeliverable(&self, generation: usize) -> bool {
        matches!(self.kind, Kind::Unrouted(it) | Kind::Oversized(it) | Kind::Invalid(it) if it == generation)
    }

    pub fn is_pending(&self, relay: usize) -> bool {
        self.outcome == Outcome::Committed && self.duties.get(&relay).is_some_and(Duty::is_pending)
    }

    /// Applies the documented limits. A row is never exempt from delivery.
    pub fn expose(&mut self, relay: usize, exposure: Exposure) {
        let has_row = self.has_row();
        let Some(duty) = self.duties.get_mut(&relay).filter(|duty| duty.is_pending()) else {
            return;
        };
        if !has_row && exposure >= Exposure::Gap {
            duty.may_be_lost = Some("deleted row or message in a gap or while polling");
        }
        if self.kind == Kind::Deleted {
            duty.may_be_late = Some("deleted row overtaken by a table read");
        } else if has_row && !self.has_sequence {
            duty.may_be_late = Some("table read without a sequence");
        } else if has_row && self.has_cached_sequence {
            duty.may_be_late = Some("table read with a sequence cache");
        } else if exposure == Exposure::ChildGap {
            duty.may_be_late = Some("table with an unpublished inheritance child");
        }
    }

    pub fn describe(&self) -> String {
        let Self { key, kind, outcome, id, .. } = self;
        let name = self.event_type();
        let history = self.history.join("; ");
        format!("\n    {name} ({kind:?}, key {key}, id {id}, {outcome:?}): {history}")
    }
}
