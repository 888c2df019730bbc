//! Identifies a sink's startup failure, so that a reload can tell a new fault from one the relay already has.

use super::{Mailbox, Report};
use crate::config::SinkConfig;
use crate::primitives::failure::{Class, Failure};

/// A failed trial start of one sink.
#[derive(Debug)]
pub struct SinkFault<'a> {
    pub failure: Failure,
    sink: &'a SinkConfig,
    /// `None` if the whole sink failed.
    destination: Option<String>,
}

impl<'a> SinkFault<'a> {
    /// `mailbox` is the one that the trial reported to.
    pub(super) fn new(sink: &'a SinkConfig, failure: Failure, mailbox: &Mailbox) -> Self {
        let mut reports = Vec::new();
        mailbox.take(&mut reports);
        let destination = reports.into_iter().find_map(|report| match report {
            Report::Blocked { destination, .. } => destination,
            _ => None,
        });
        Self { failure, sink, destination }
    }

    /// Whether both are the same error for the same brokers and destination.
    pub fn is_same_as(&self, other: &Self) -> bool {
        let class = self.failure.class();
        let code = self.failure.peer_code();
        // An error without a code comes from the client, so its settings identify it.
        let same_brokers = self.sink.has_same_servers(other.sink, code.is_none());
        // One outage yields different codes from one attempt to the next.
        let same_code = class == Class::Transient || code == other.failure.peer_code();
        same_brokers
            && same_code
            && class == other.failure.class()
            && self.destination == other.destination
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::config::KafkaConfig;

    #[test]
    fn a_fault_is_identified_by_brokers_destination_and_code_but_not_by_its_message() {
        let [here, there] = ["a:9092", "b:9092"].map(|broker| {
            SinkConfig::Kafka(KafkaConfig {
                brokers: vec![broker.to_owned()],
                properties: BTreeMap::new(),
                password_file: None,
                tokens: None,
                create_topics: None,
                min_producers: 1,
                max_producers: 8,
                producer_expiry: None,
            })
        });
        let fault = |sink, topic: &str, code: &str, message: &str| {
            let mailbox = Mailbox::default();
            let failure = Failure::fixable(message).code(code);
            let destination = Some(topic.to_owned());
            mailbox.put(Report::Blocked { destination, failure: failure.clone() });
            SinkFault::new(sink, failure, &mailbox)
        };
        let known = fault(&here, "orders", "DENIED", "after 3 ms");
        assert!(known.is_same_as(&fault(&here, "orders", "DENIED", "after 5 ms")));
        assert!(!known.is_same_as(&fault(&there, "orders", "DENIED", "after 3 ms")));
        assert!(!known.is_same_as(&fault(&here, "refunds", "DENIED", "after 3 ms")));
        assert!(!known.is_same_as(&fault(&here, "orders", "MISSING", "after 3 ms")));
    }
}
