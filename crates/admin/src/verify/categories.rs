//! Numbers the event categories, so that an event in memory needs only four bytes for its table and
//! aggregate type.
//!
//! `pgoutbox verify` uses the event categories to suggest `resend` commands that cover the missing
//! events, and as few others as possible.

use std::collections::HashMap;

use pgoutbox_outbox::{OutboxEvent, Role, RoleSource, types};

/// With this many event categories, events of further aggregate types are categorized by their
/// table alone.
const MAX_CATEGORIES: usize = 100_000;

/// PostgreSQL's `FirstNormalObjectId`. Enums and domains have at least this OID.
const FIRST_USER_TYPE_OID: u32 = 16_384;

/// Events that `pgoutbox resend` can select together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct EventCategory {
    /// An index into the compared tables.
    pub(super) table: usize,
    /// `None` if the events can be selected only by their table.
    pub(super) aggregate_type: Option<String>,
}

/// All event categories seen so far. An event category's number is its index in `categories`.
#[derive(Debug, Default)]
pub(super) struct EventCategories {
    categories: Vec<EventCategory>,
    numbers: HashMap<EventCategory, u32>,
}

impl EventCategories {
    /// Returns the number of the event category of `event`, and adds that category if it is new.
    /// `table` is the table's index.
    pub(super) fn get_or_insert(&mut self, table: usize, event: &OutboxEvent) -> u32 {
        let mut category =
            EventCategory { table, aggregate_type: selectable_aggregate_type(event) };
        if self.categories.len() >= MAX_CATEGORIES && !self.numbers.contains_key(&category) {
            category.aggregate_type = None;
        }
        if let Some(number) = self.numbers.get(&category) {
            return *number;
        }
        let number = u32::try_from(self.categories.len()).unwrap_or(u32::MAX);
        self.categories.push(category.clone());
        self.numbers.insert(category, number);
        number
    }

    /// Returns the table index of the event category with this number.
    pub(super) fn table(&self, number: u32) -> usize {
        self.categories.get(number as usize).map_or(0, |category| category.table)
    }

    pub(super) fn aggregate_type(&self, number: u32) -> Option<&str> {
        self.categories.get(number as usize)?.aggregate_type.as_deref()
    }
}

/// Returns the event's aggregate type, if `resend --aggregate-type` with this text is sure to
/// select the event.
fn selectable_aggregate_type(event: &OutboxEvent) -> Option<String> {
    let RoleSource::Column(index) = event.shape.role(Role::AggregateType) else { return None };
    // `resend` compares its argument with `column::text`. For some built-in types, such as
    // `char(n)`, that differs from the event's text, so only `text`, `varchar` and user-defined
    // types such as enums are accepted.
    let type_oid = event.shape.columns.get(*index)?.type_oid;
    if ![types::TEXT, types::VARCHAR].contains(&type_oid) && type_oid < FIRST_USER_TYPE_OID {
        return None;
    }

    let text = str::from_utf8(event.text(Role::AggregateType)?).ok()?;
    // In a printed command, a leading hyphen would start an option, and control characters would be
    // escaped.
    let is_usable_as_argument = !text.starts_with('-') && !text.contains(char::is_control);
    is_usable_as_argument.then(|| text.to_owned())
}
