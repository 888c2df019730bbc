//! Implements a sink that discards every event, and acknowledges it from another thread. Benchmarks
//! and tests use it to run the relay without a broker.
//!
//! Brokers acknowledge in batches and out of order, so this sink does too.

use std::sync::mpsc::{self, Receiver, Sender};
use std::{io, mem, thread};

use pgoutbox_routing::RoutedEvent;

use super::{
    Capabilities, DeliveryId, Lane, LaneLimit, Mailbox, Outcome, Recall, SinkClient, SinkUpdate,
};

/// How many deliveries are acknowledged at once, about what a Kafka batch of small events holds.
const EVENTS_PER_BATCH: usize = 512;

#[derive(Debug)]
pub struct NullSink {
    pending_batch: Vec<DeliveryId>,
    /// Sends each batch to the thread that acknowledges it.
    batches: Sender<Vec<DeliveryId>>,
}

impl NullSink {
    /// Starts the thread that acknowledges into `mailbox`.
    ///
    /// # Errors
    ///
    /// Fails if the thread cannot be spawned.
    pub fn start(mailbox: Mailbox) -> io::Result<Self> {
        #[expect(clippy::disallowed_methods, reason = "the relay's window bounds what is in it")]
        let (batches, receiver) = mpsc::channel();
        thread::Builder::new()
            .name("null-sink".to_owned())
            .spawn(move || acknowledge(&receiver, &mailbox))?;
        Ok(Self { pending_batch: Vec::new(), batches })
    }

    /// Adds a delivery to the pending batch, and sends the batch if it is full. Returns whether it
    /// was accepted, which it always is.
    fn push(&mut self, id: DeliveryId) -> bool {
        self.pending_batch.push(id);
        if self.pending_batch.len() >= EVENTS_PER_BATCH {
            self.end_batch();
        }
        true
    }
}

impl SinkClient for NullSink {
    /// Events without a key share lane 0.
    fn lane(&mut self, event: &RoutedEvent) -> (Lane, bool) {
        let accepts_events = true;
        (Lane(event.ordering_key.unwrap_or(0)), accepts_events)
    }

    /// The order of discarded events does not matter, so there is no limit.
    fn capabilities(&self) -> Capabilities {
        Capabilities::streaming(LaneLimit::Unlimited)
    }

    /// Does nothing. A discarded event cannot arrive late.
    fn recall(&mut self, _: Recall) {}

    fn enqueue(&mut self, id: DeliveryId, _: Lane, _: &RoutedEvent) -> bool {
        self.push(id)
    }

    /// Sends the pending batch to be acknowledged, even if it is not full.
    fn end_batch(&mut self) {
        // This cannot fail, because the thread runs until the sender is dropped.
        self.batches.send(mem::take(&mut self.pending_batch)).ok();
    }
}

/// Acknowledges the deliveries of each batch in reverse order, until the sink is dropped.
fn acknowledge(batches: &Receiver<Vec<DeliveryId>>, mailbox: &Mailbox) {
    for batch in batches {
        let backwards = batch.into_iter().rev();
        mailbox.put_all(backwards.map(|id| SinkUpdate::Outcome(id, Outcome::Acknowledged)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Waits for at least `count` acknowledgements, and returns their delivery IDs in the order of
    /// arrival.
    async fn acknowledged(mailbox: &Mailbox, count: usize) -> Vec<u64> {
        let mut ids = Vec::new();
        while ids.len() < count {
            mailbox.wait_for_update().await;
            let mut updates = Vec::new();
            mailbox.take(&mut updates);
            ids.extend(updates.into_iter().filter_map(|update| match update {
                SinkUpdate::Outcome(id, Outcome::Acknowledged) => Some(id.0),
                _ => None,
            }));
        }
        ids
    }

    #[tokio::test]
    async fn everything_is_acknowledged_once_and_out_of_order() {
        let mailbox = Mailbox::default();
        let mut sink = NullSink::start(mailbox.clone()).unwrap();
        for id in 0..2000 {
            assert!(sink.push(DeliveryId(id)));
        }
        sink.end_batch();
        let mut ids = acknowledged(&mailbox, 2000).await;
        assert!(!ids.is_sorted());
        ids.sort_unstable();
        assert!(ids.into_iter().eq(0..2000));
    }

    #[tokio::test]
    async fn a_full_batch_is_acknowledged_without_a_flush() {
        let mailbox = Mailbox::default();
        let mut sink = NullSink::start(mailbox.clone()).unwrap();
        // These fill one batch, and a part of the next.
        for id in 0..600 {
            sink.push(DeliveryId(id));
        }
        assert_eq!(acknowledged(&mailbox, EVENTS_PER_BATCH).await.len(), EVENTS_PER_BATCH);
    }
}
