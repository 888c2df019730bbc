//! Takes every event and acknowledges it from another thread, to measure and test what comes before a
//! sink.
//!
//! Brokers acknowledge in batches and out of order, so this does too.

use std::sync::mpsc::{self, Receiver, Sender};
use std::{io, mem, thread};

use super::{DeliveryId, Lane, Lanes, Mailbox, Outcome, Report, SinkClient};
use crate::routing::RoutedEvent;

/// How many deliveries are acknowledged at once, about what a Kafka batch of small events holds.
const BATCH: usize = 512;

#[derive(Debug)]
pub struct NullSink {
    gathered: Vec<DeliveryId>,
    batches: Sender<Vec<DeliveryId>>,
}

impl NullSink {
    /// Starts the thread that acknowledges into `mailbox`.
    ///
    /// # Errors
    ///
    /// If the system has no thread left.
    pub fn start(mailbox: Mailbox) -> io::Result<Self> {
        #[expect(clippy::disallowed_methods, reason = "the relay's window bounds what is in it")]
        let (batches, taken) = mpsc::channel();
        thread::Builder::new()
            .name("null-sink".to_owned())
            .spawn(move || acknowledge(&taken, &mailbox))?;
        Ok(Self { gathered: Vec::new(), batches })
    }

    /// Takes one delivery; there is always room.
    fn push(&mut self, id: DeliveryId) -> bool {
        self.gathered.push(id);
        if self.gathered.len() >= BATCH {
            self.seal();
        }
        true
    }
}

impl SinkClient for NullSink {
    fn lane(&mut self, event: &RoutedEvent) -> (Lane, bool) {
        (Lane(event.ordering_key.unwrap_or(0)), true)
    }

    fn lanes(&self) -> Lanes {
        Lanes::Unlimited
    }

    fn enqueue(&mut self, id: DeliveryId, _: Lane, _: &RoutedEvent) -> bool {
        self.push(id)
    }

    /// Lets everything taken so far be acknowledged.
    fn seal(&mut self) {
        // The thread ends only with this sender.
        self.batches.send(mem::take(&mut self.gathered)).ok();
    }
}

/// Acknowledges until the sink is dropped: each batch backwards.
fn acknowledge(batches: &Receiver<Vec<DeliveryId>>, mailbox: &Mailbox) {
    for batch in batches {
        let backwards = batch.into_iter().rev();
        mailbox.put_all(backwards.map(|id| Report::Outcome(id, Outcome::Acknowledged)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn acknowledged(mailbox: &Mailbox, count: usize) -> Vec<u64> {
        let mut ids = Vec::new();
        while ids.len() < count {
            mailbox.arrived().await;
            let mut reports = Vec::new();
            mailbox.take(&mut reports);
            ids.extend(reports.into_iter().filter_map(|report| match report {
                Report::Outcome(id, Outcome::Acknowledged) => Some(id.0),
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
        sink.seal();
        let mut ids = acknowledged(&mailbox, 2000).await;
        assert!(!ids.is_sorted());
        ids.sort_unstable();
        assert!(ids.into_iter().eq(0..2000));
    }

    #[tokio::test]
    async fn a_full_batch_does_not_wait_for_the_seal() {
        let mailbox = Mailbox::default();
        let mut sink = NullSink::start(mailbox.clone()).unwrap();
        for id in 0..600 {
            sink.push(DeliveryId(id));
        }
        assert_eq!(acknowledged(&mailbox, BATCH).await.len(), BATCH);
    }
}
