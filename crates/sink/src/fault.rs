//! Identifies a sink's startup failure, so that a reload can tell a new fault from one the relay
//! already has.

use pgoutbox_config::SinkConfig;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use siphasher::sip::SipHasher13;

use super::{Mailbox, SinkUpdate};

/// The failure of one sink's test start.
#[derive(Debug)]
pub struct SinkFault<'a> {
    pub failure: Failure,
    pub sink_name: String,
    sink: &'a SinkConfig,
    /// The failing destination, or `None` if the whole sink failed.
    destination: Option<String>,
}

impl<'a> SinkFault<'a> {
    /// Describes a failed test start. It takes the failing destination, if any, from the updates in
    /// the sink's `mailbox`.
    pub(super) fn new(
        sink_name: String,
        sink: &'a SinkConfig,
        failure: Failure,
        mailbox: &Mailbox,
    ) -> Self {
        let mut updates = Vec::new();
        mailbox.take(&mut updates);
        let destination = updates.into_iter().find_map(|update| match update {
            SinkUpdate::Blocked { destination, .. } => destination,
            _ => None,
        });
        Self { failure, sink_name, sink, destination }
    }

    /// Whether the fault concerns the whole sink, and not just one of its destinations.
    pub fn is_whole_sink(&self) -> bool {
        self.destination.is_none()
    }

    /// Hashes what [`Self::is_same_as`] compares, so that instances can compare their faults. It
    /// leaves out the client's settings, which can be secret. Instances of different versions
    /// compare their digests, so the computation must not change.
    pub fn digest(&self) -> String {
        let class = self.failure.class();
        let code = if class == FailureClass::Transient { None } else { self.failure.error_code() };
        let servers = Vec::from_iter(self.sink.server_addresses()).join(",");
        let destination = self.destination.as_deref();
        let parts = [
            self.sink.messaging_system(),
            &servers,
            class.name(),
            code.unwrap_or(""),
            destination.unwrap_or(""),
        ];
        format!("{:016x}", SipHasher13::new().hash(parts.join("\n").as_bytes()))
    }

    /// Whether both are the same error for the same brokers and destination.
    pub fn is_same_as(&self, other: &Self) -> bool {
        let class = self.failure.class();
        // This is the broker's error code, if it sent one. An error without a code comes from the
        // client library, and may be caused by its settings, such as librdkafka's
        // properties. Those must then be equal too.
        let code = self.failure.error_code();
        let compare_client_settings = code.is_none();
        let same_brokers = self.sink.has_same_servers(other.sink, compare_client_settings);
        // The codes of transient failures are not compared, because one outage yields different
        // codes on each attempt.
        let same_code = class == FailureClass::Transient || code == other.failure.error_code();
        same_brokers
            && same_code
            && class == other.failure.class()
            && self.destination == other.destination
    }
}

#[cfg(test)]
mod tests {
    use pgoutbox_config::KafkaConfig;

    use super::*;

    #[test]
    fn a_fault_is_identified_by_brokers_destination_and_code_but_not_by_its_message() {
        let [sink_a, sink_b] = ["a:9092", "b:9092"]
            .map(|broker| SinkConfig::Kafka(KafkaConfig::new(vec![broker.to_owned()])));
        let fault = |sink, topic: &str, code: &str, message: &str| {
            let mailbox = Mailbox::default();
            let failure = Failure::fixable(message).code(code);
            let destination = Some(topic.to_owned());
            mailbox.put(SinkUpdate::Blocked { destination, failure: failure.clone() });
            SinkFault::new("events".to_owned(), sink, failure, &mailbox)
        };
        let known = fault(&sink_a, "orders", "DENIED", "after 3 ms");
        assert!(known.is_same_as(&fault(&sink_a, "orders", "DENIED", "after 5 ms")));
        assert!(!known.is_same_as(&fault(&sink_b, "orders", "DENIED", "after 3 ms")));
        assert!(!known.is_same_as(&fault(&sink_a, "refunds", "DENIED", "after 3 ms")));
        assert!(!known.is_same_as(&fault(&sink_a, "orders", "MISSING", "after 3 ms")));
    }
}
