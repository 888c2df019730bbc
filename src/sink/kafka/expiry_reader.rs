//! Reads the cluster's `producer.id.expiration.ms`, after which a broker forgets a producer and no longer checks its sequence numbers.
//! [`pipelining`](super::pipelining) uses it to decide when a partition may have several batches in flight.
//!
//! A sink does this once, on a thread and a client of its own, so that neither its start nor a delivery waits for the answer.

use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{io, thread};

use rdkafka::admin::ResourceSpecifier;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};

use super::pipelining::ProducerExpiry;
use super::properties;
use super::settings::{TopicSettings, number};
use super::shared::Shared;
use crate::primitives::backoff::Pauses;

/// How often to check whether the sink has connected to the cluster.
const CONNECTION_CHECK_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_BACKOFF: Pauses =
    Pauses { first: Duration::from_secs(2), longest: Duration::from_secs(60) };
/// Kafka's default is assumed once this many `DescribeConfigs` requests have failed, although the cluster returned its metadata.
const MAX_FAILED_REQUESTS: usize = 3;
const RETRIES_BEFORE_WARNING: u32 = 4;

/// Starts a thread that ends once it has stored the expiry in `shared`, or the sink is gone.
pub(super) fn spawn(shared: &Arc<Shared>) -> io::Result<()> {
    let shared = Arc::downgrade(shared);
    let run = move || ExpiryReader::default().run(&shared);
    thread::Builder::new().name("kafka-expiry".to_owned()).spawn(run)?;
    Ok(())
}

#[derive(Default)]
struct ExpiryReader {
    /// How many `DescribeConfigs` requests have failed.
    failed_requests: usize,
}

impl ExpiryReader {
    fn run(mut self, sink: &Weak<Shared>) {
        let mut retries = 0;
        while let Some(shared) = sink.upgrade() {
            let mut pause = CONNECTION_CHECK_INTERVAL;
            if shared.mailbox.is_connected() {
                if let Some(expiry) = self.read(&shared) {
                    shared.learn_producer_expiry(expiry);
                    return;
                }
                pause = RETRY_BACKOFF.after(retries);
                retries += 1;
                if retries == RETRIES_BEFORE_WARNING {
                    tracing::warn!(
                        sink = %shared.name,
                        "cannot read the cluster's metadata to learn its producer expiry; sending one batch at a time per partition until then"
                    );
                }
            }
            // A stopped sink must not be kept alive during the pause.
            drop(shared);
            thread::park_timeout(pause);
        }
    }

    /// Asks the cluster for its expiry once. Returns `None` if the attempt should be retried.
    fn read(&mut self, shared: &Shared) -> Option<ProducerExpiry> {
        let admin = shared.admin().ok()?;
        let metadata = admin.metadata().ok()?;
        shared.identify_cluster(admin.client.inner());
        // Redpanda evicts producers beyond `max_concurrent_producer_ids`, and then accepts any sequence number (see its `rm_stm.cc`).
        if shared.cluster.get().is_some_and(properties::is_redpanda) {
            return Some(ProducerExpiry::Unpredictable);
        }

        // A retry asks the next broker, because one of them may be unreachable.
        let broker = metadata.brokers().iter().cycle().nth(self.failed_requests)?;
        let response = admin.settings(&[ResourceSpecifier::Broker(broker.id())]);
        self.on_response(response)
    }

    /// Derives the expiry from a `DescribeConfigs` response, in which `TopicSettings` holds a broker's settings. Returns `None` if the
    /// request should be retried. Without the ACL, the request succeeds with empty settings, and Kafka's default is assumed.
    fn on_response(
        &mut self,
        response: Result<Vec<TopicSettings>, KafkaError>,
    ) -> Option<ProducerExpiry> {
        match response {
            Ok(brokers) => {
                let configured = brokers.first().and_then(configured_expiry);
                Some(configured.unwrap_or(ProducerExpiry::KAFKA_DEFAULT))
            }
            Err(KafkaError::AdminOp(Code::UnsupportedFeature)) => {
                Some(ProducerExpiry::KAFKA_DEFAULT)
            }
            Err(error) => {
                tracing::debug!(%error, "cannot read the broker's configuration");
                self.failed_requests += 1;
                let is_last_attempt = self.failed_requests >= MAX_FAILED_REQUESTS;
                is_last_attempt.then_some(ProducerExpiry::KAFKA_DEFAULT)
            }
        }
    }
}

/// Returns the expiry in a broker's settings. Before Kafka 3.4, the setting for transactional IDs also applied to producer IDs.
fn configured_expiry(broker: &TopicSettings) -> Option<ProducerExpiry> {
    number(broker, "producer.id.expiration.ms")
        .or_else(|| number(broker, "transactional.id.expiration.ms"))
        .map(ProducerExpiry::AfterMs)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEFAULT: Option<ProducerExpiry> = Some(ProducerExpiry::KAFKA_DEFAULT);

    #[test]
    fn the_transactional_setting_counts_only_without_the_one_for_producers() {
        let mut broker = TopicSettings::new();
        broker.insert("transactional.id.expiration.ms".to_owned(), "5".to_owned());
        assert_eq!(configured_expiry(&broker), Some(ProducerExpiry::AfterMs(5)));
        broker.insert("producer.id.expiration.ms".to_owned(), "7".to_owned());
        assert_eq!(configured_expiry(&broker), Some(ProducerExpiry::AfterMs(7)));
    }

    #[test]
    fn a_denied_or_unsupported_request_is_not_repeated() {
        let denied = Ok(vec![TopicSettings::new()]);
        let unsupported = Err(KafkaError::AdminOp(Code::UnsupportedFeature));
        for response in [denied, unsupported] {
            assert_eq!(ExpiryReader::default().on_response(response), DEFAULT);
        }
    }

    #[test]
    fn the_default_is_assumed_after_three_timeouts() {
        let mut reader = ExpiryReader::default();
        for expected in [None, None, DEFAULT] {
            let timeout = Err(KafkaError::AdminOp(Code::OperationTimedOut));
            assert_eq!(reader.on_response(timeout), expected);
        }
    }
}
