//! Lets several messages of the simulated webhook share one request, as with SQS.
//!
//! A batch can succeed or fail as a whole or in part. The client forms its own batches. When a
//! request is answered, its messages that have neither been stored nor failed stay in flight, as if
//! the client had retried each in a request of its own. Its requests therefore need not match the
//! batches that the core has released.

use pgoutbox_sink::{DeliveryId, Outcome};

use super::{Client, Message};

const BATCH_SIZE: usize = 3;

impl Client {
    pub(super) fn batch_size(&self) -> usize {
        if self.is_webhook() && self.conditions.has_request_batches { BATCH_SIZE } else { 1 }
    }

    /// Returns the number of the latest request if `message` can still join it, and otherwise a new
    /// number.
    pub(super) fn request_number_for(&self, message: &Message) -> usize {
        // `requests` rises with every accepted message, so no request has this number yet.
        let new_number = self.requests;
        let Some(latest) = self.in_flight.last() else { return new_number };
        let entries = self.in_flight.iter().filter(|it| it.request_number == latest.request_number);
        let has_room = entries.count() < self.batch_size();
        let is_unsent = latest.age.is_zero() && !latest.is_written;
        // Neither message may have an earlier one of its lane in flight, as can happen after a new
        // session has begun. The messages of a request are stored together, so one of them could
        // overtake that earlier message. `latest` is in flight itself, so its count is at least 1.
        let are_lanes_exclusive =
            self.count_in_lane_of(message) == 0 && self.count_in_lane_of(&latest.message) == 1;
        if has_room && is_unsent && are_lanes_exclusive && latest.message.topic == message.topic {
            latest.request_number
        } else {
            new_number
        }
    }

    /// Makes the broker store the messages that share a request with the one at `index`, except
    /// poison messages and those that a degraded destination affects.
    pub(super) fn store_rest_of_request(&mut self, index: usize) {
        let request_number = self.in_flight[index].request_number;
        while let Some(other) = self.in_flight.iter().position(|entry| {
            entry.request_number == request_number
                && !entry.is_written
                && !self.is_poison(&entry.message)
                && self.degradation(&entry.message).is_none()
        }) {
            self.store_at_broker(other);
        }
    }

    /// Removes the other messages that are answered when one message of their request gets
    /// `outcome`, and returns their outcomes.
    pub(super) fn complete_rest_of_request(
        &mut self,
        request_number: usize,
        outcome: &Outcome,
    ) -> Vec<(DeliveryId, Outcome)> {
        let has_failed = matches!(outcome, Outcome::Returned(_));
        let answered = self.in_flight.extract_if(.., |entry| {
            entry.request_number == request_number && (entry.is_written || has_failed)
        });
        let mut outcomes = Vec::new();
        for entry in answered {
            let outcome = if entry.is_written { Outcome::Acknowledged } else { outcome.clone() };
            outcomes.push((entry.id, outcome));
        }
        outcomes
    }

    fn count_in_lane_of(&self, message: &Message) -> usize {
        self.in_flight.iter().filter(|entry| entry.message.lane == message.lane).count()
    }
}
