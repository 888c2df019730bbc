//! Makes a table's receipts cover the periods in which the table had no events.
//!
//! A missing receipt proves that a row was not sent only if the receipts of that time are still
//! stored. They reach back to the `settled_from` of the table's oldest batch. The first batch after
//! an idle period therefore begins where that period began, and not at its own first event.

use std::borrow::Cow;
use std::collections::HashMap;

use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::receipt::ReceiptBatch;

/// A shorter pause between two writes is ignored, so that a busy table's batches are not encoded
/// twice.
const MIN_IDLE_SECONDS: f64 = 10.0;

/// Tracks since when one session has written no receipt for each table.
#[derive(Debug)]
pub(super) struct IdlePeriods {
    session_start: Timestamp,
    /// The time of each table's latest write, by its schema and name.
    last_writes: HashMap<(String, String), Timestamp>,
}

impl IdlePeriods {
    pub(super) fn new(session_start: Timestamp) -> Self {
        Self { session_start, last_writes: HashMap::new() }
    }

    /// Returns `batches`, which are written at `now`, with each one that ends an idle period
    /// extended over that period.
    pub(super) fn cover<'a>(
        &mut self,
        batches: &'a [ReceiptBatch],
        now: Timestamp,
    ) -> Cow<'a, [ReceiptBatch]> {
        let mut covering = Cow::Borrowed(batches);
        for (index, batch) in batches.iter().enumerate() {
            let table = (batch.schema.clone(), batch.table.clone());
            let idle_since = match self.last_writes.insert(table, now) {
                Some(last_write) if now.seconds_since(last_write) < MIN_IDLE_SECONDS => continue,
                Some(last_write) => last_write,
                None => self.session_start,
            };
            if let Some(batch) = covering.to_mut().get_mut(index) {
                batch.extend_back_to(idle_since);
            }
        }
        covering
    }
}
