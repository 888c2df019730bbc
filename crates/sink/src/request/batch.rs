//! Combines the events that the request driver has taken from its inbox into batches, each of which
//! becomes one request.
//!
//! No event waits for its batch to fill. Batches are nevertheless full under a backlog, because the
//! relay then enqueues a whole batch at a time, and the inbox hands those events over together.
//!
//! The entries of a batch fail independently, so a batch never has two events of one ordering key.
//! Events of different ordering keys have no order to keep. They may share a batch even if they
//! have the same message key.

use std::collections::HashMap;
use std::mem;

use pgoutbox_routing::{Destination, RoutedEvent};

use super::Connector;
use crate::DeliveryId;

/// The events of one request, which have the same destination and are in the order in which they
/// were enqueued.
#[derive(Default)]
pub(super) struct Batch {
    pub events: Vec<(DeliveryId, RoutedEvent)>,
    /// The sum of the events' [`Connector::message_bytes`].
    bytes: usize,
}

impl Batch {
    /// Whether `event`, whose message has `bytes`, may join this batch.
    fn admits<C: Connector>(&self, event: &RoutedEvent, bytes: usize) -> bool {
        let repeats_key = event.ordering_key.is_some()
            && self.events.iter().any(|(_, other)| other.ordering_key == event.ordering_key);
        self.events.len() < C::MAX_BATCH_EVENTS
            && bytes <= C::MAX_BATCH_BYTES - self.bytes
            && !repeats_key
    }
}

/// Puts each event into one batch, within the connector's limits. An event that alone exceeds the
/// size limit gets a batch of its own. The batches are sorted by the ID of their first delivery.
pub(super) fn form_batches<C: Connector>(
    connector: &C,
    events: Vec<(DeliveryId, RoutedEvent)>,
) -> Vec<Batch> {
    let mut batches = Vec::new();
    let mut filling: HashMap<Destination, Batch> = HashMap::new();
    for (id, event) in events {
        let bytes = connector.message_bytes(&event);
        if bytes > C::MAX_BATCH_BYTES {
            batches.push(Batch { events: vec![(id, event)], bytes });
            continue;
        }

        let batch = filling.entry(event.destination.clone()).or_default();
        if !batch.admits::<C>(&event, bytes) {
            batches.push(mem::take(batch));
        }
        batch.events.push((id, event));
        batch.bytes += bytes;
    }

    batches.extend(filling.into_values());
    batches.sort_unstable_by_key(|batch| batch.events.first().map(|(id, _)| *id));
    batches
}
