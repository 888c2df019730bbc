//! Tracks the requests that the simulated webhook may still be handling.
//!
//! A handler keeps running when the relay cancels its request or begins another session. It could
//! therefore finish after a later request of the same key, which the relay must not send yet.

use std::time::Duration;

use pgoutbox_sink::{DeliveryId, Lane};

use super::RESPONSE_TIMEOUT;

/// The requests that were neither answered nor have timed out.
#[derive(Debug, Default)]
pub struct OpenRequests(Vec<OpenRequest>);

#[derive(Debug)]
struct OpenRequest {
    id: DeliveryId,
    lane: Lane,
    age: Duration,
}

impl OpenRequests {
    /// Records a new request, and returns whether its lane already has an open one.
    pub fn begin(&mut self, id: DeliveryId, lane: Lane) -> bool {
        let overlaps = self.0.iter().any(|request| request.lane == lane);
        self.0.push(OpenRequest { id, lane, age: Duration::ZERO });
        overlaps
    }

    pub fn answer(&mut self, id: DeliveryId) {
        self.0.retain(|request| request.id != id);
    }

    pub fn wait(&mut self, duration: Duration) {
        for request in &mut self.0 {
            request.age += duration;
        }
        self.0.retain(|request| request.age < RESPONSE_TIMEOUT);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
