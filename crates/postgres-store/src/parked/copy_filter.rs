//! Decides which rows a backfill or a polling round omits, because `pgoutbox.parked` has a copy of
//! their event.
//!
//! The row of a dead or skipped event is always omitted. The row of a parked event is omitted
//! unless its key is *rewound*: an older event, by the table's sort column, is queued behind the
//! copy.
//!
//! For example, event 2 is parked, and a backfill then reads row 1, which queues behind it. Row 2
//! must be sent again, or consumers would receive event 1 last.

use std::collections::{HashMap, HashSet};

use pgoutbox_outbox::OutboxEvent;
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_table::page::PolledRow;
use pgoutbox_postgres_table::{Digests, Table, digest};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::parked::{ParkedEvent, ParkedState};
use pgoutbox_routing::{KeyExtractor, ordering_hash};

use super::RowStates;
use super::erasure::ambiguous_row_failure;

/// The copies of one table's rows that a read has not reached yet.
#[derive(Clone, Debug, Default)]
pub struct CopyFilter {
    /// The dead and skipped events, and the parked events that have no known order.
    always_omitted: Digests,
    /// The other parked events.
    parked: Digests,
    /// For the hash of each ordering key in `parked`, the highest sort key among
    /// its copies.
    newest_copies: HashMap<u64, i64>,
    /// The hashes of the ordering keys that are rewound.
    rewound_keys: HashSet<u64>,
    /// The table's erased events, which have no digests.
    erased: RowStates,
}

impl CopyFilter {
    /// Creates a filter that omits the rows of the `erased` events.
    pub(super) fn omitting(erased: RowStates) -> Self {
        Self { erased, ..Self::default() }
    }

    /// Adds a stored event whose row the read will return. `order` is its sort key, if it has one.
    pub fn add_copy(&mut self, stored: &ParkedEvent, order: Option<i64>) {
        let digest = digest(&stored.event);
        if let Some(key) = queue_key(stored)
            && let Some(order) = order
        {
            self.parked.insert(digest);
            let newest = self.newest_copies.entry(key).or_insert(order);
            *newest = order.max(*newest);
        } else {
            self.always_omitted.insert(digest);
        }
    }

    /// Marks a key as rewound if `stored`, the event at the end of its parked queue, is older than
    /// one of the key's copies. `order` is that event's sort key. Call
    /// [`Self::add_copy`] for all copies first.
    pub fn add_queue_end(&mut self, stored: &ParkedEvent, order: Option<i64>) {
        if let Some(key) = queue_key(stored)
            && let Some(&newest_copy) = self.newest_copies.get(&key)
            && order.is_some_and(|order| order < newest_copy)
        {
            self.rewound_keys.insert(key);
        }
    }

    /// Adds the digests of dead and skipped events. Those that were already added as copies are not
    /// counted twice.
    pub fn add_discarded(&mut self, digests: &[u64]) {
        // Removing each digest before inserting it avoids the double count. All removals must come
        // first: in a single loop, the second of two equal digests would remove the one
        // that was just inserted.
        for &digest in digests {
            self.always_omitted.remove(digest);
        }
        for &digest in digests {
            self.always_omitted.insert(digest);
        }
    }

    /// Whether no copy was added. Erased events do not count, because their rows need not be among
    /// those that the read will return.
    pub fn is_empty(&self) -> bool {
        self.always_omitted.distinct_count() == 0 && self.parked.distinct_count() == 0
    }

    /// Fails if one of `rows` may be either a new row or an erased event's, because it can then be
    /// neither sent nor omitted. `slot` names the relay.
    #[boxed]
    pub async fn refuse_ambiguous_rows(
        &mut self,
        session: &SqlSession,
        slot: &str,
        table: &Table,
        rows: &[PolledRow],
    ) -> Result<(), Failure> {
        let find_ambiguous = |erased: &RowStates| {
            rows.iter().find_map(|row| erased.ambiguous_erasure(&row.event, row.xid))
        };
        if find_ambiguous(&self.erased).is_none() {
            return Ok(());
        }
        // An operator may have released the row since the events were read, or retention may have
        // deleted the event.
        self.erased = RowStates::of_erased_events(session, slot, table).await?;
        match find_ambiguous(&self.erased) {
            Some(place) => Err(ambiguous_row_failure(slot, table, place)),
            None => Ok(()),
        }
    }

    /// Whether `row` is that of an erased event, and so must not be sent.
    pub fn is_erased(&self, row: &PolledRow) -> bool {
        self.erased.state_of(&row.event, Some(row.xid)).is_some()
    }

    /// Records that the read has reached `row`, which is not [erased](Self::is_erased), and returns
    /// whether to send it. `ordering` finds the row's ordering key.
    pub fn should_send(&mut self, row: &OutboxEvent, ordering: &KeyExtractor) -> bool {
        if self.always_omitted.remove_event(row) {
            return false;
        }
        if self.parked.distinct_count() == 0 {
            return true;
        }

        let key = ordering.event_key_hash(row);
        if self.parked.remove_event(row) {
            return key.is_some_and(|key| self.rewound_keys.contains(&key));
        }
        // This row has no copy, so it is sent, and queues behind the copies of its key. Any copy
        // whose row the read has yet to reach is newer than this row, so the key is now
        // rewound.
        if let Some(key) = key
            && self.newest_copies.contains_key(&key)
        {
            self.rewound_keys.insert(key);
        }
        true
    }
}

/// Returns the hash of the event's ordering key, or `None` if it has none. It is also `None` unless
/// the event is parked for its normal destination, which excludes a dead letter that is parked for
/// its dead-letter destination.
fn queue_key(stored: &ParkedEvent) -> Option<u64> {
    if stored.state != ParkedState::Parked || stored.dead_letter_cause().is_some() {
        return None;
    }
    let shape = &stored.event.shape;
    Some(ordering_hash(&shape.schema, &shape.table, stored.key.as_ref()?))
}
