//! Reads the cluster's producer expiry, `producer.id.expiration.ms`, for
//! [`pipelining`](super::pipelining). It also rereads each topic's [retention](super::retention),
//! which routine lookups leave out.
//!
//! Every broker is asked, and the shortest expiry counts, including one that the user has stated in
//! the setting `producer_expiry`. Nothing is assumed about a broker that denies the request or does
//! not answer.
//!
//! The readings are repeated on a separate thread and client, so that neither the sink's start nor
//! a delivery waits for them.

use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{io, thread};

use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::log;
use pgoutbox_primitives::sabotage;
use rdkafka::admin::ResourceSpecifier;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use tokio::time::Instant;

use super::admin::Admin;
use super::pipelining::ProducerExpiry;
use super::properties;
use super::settings::{TopicSettings, number};
use super::shared::Shared;
use super::topic::Topics;

/// How often to read the settings, so that a lowered value or a new ACL needs no restart.
const READ_INTERVAL: Duration = Duration::from_secs(5 * 60);
const RETRY_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_secs(2), longest: Duration::from_secs(60) };
/// A warning is logged if the expiry is still unknown after this many consecutive failures.
const RETRIES_BEFORE_WARNING: u32 = 4;
/// The most topics whose settings one request asks for, which bounds the size of the response.
const MAX_TOPICS_PER_REQUEST: usize = 200;

/// One broker's response to `DescribeConfigs`. Despite its name, [`TopicSettings`] also holds a
/// broker's settings.
type SettingsResponse = Result<TopicSettings, KafkaError>;

/// Starts a thread that keeps the expiry in `shared` up to date, and ends once the sink is gone.
pub(super) fn spawn(shared: &Arc<Shared>, stated_expiry: Option<Duration>) -> io::Result<()> {
    let reader = ExpiryReader {
        sink: Arc::downgrade(shared),
        stated_expiry,
        retries: 0,
        has_logged_advice: false,
    };
    let handle =
        thread::Builder::new().name("kafka-expiry".to_owned()).spawn(move || reader.run())?;
    shared.sleepers.add(handle.thread());
    Ok(())
}

struct ExpiryReader {
    /// The sink's state. No strong reference is held during a request or a wait, as it would keep
    /// a stopped sink alive.
    sink: Weak<Shared>,
    stated_expiry: Option<Duration>,
    /// How many consecutive readings have failed or were incomplete.
    retries: u32,
    /// The advice on how to make the expiry known is logged only once.
    has_logged_advice: bool,
}

/// The result of asking every broker once.
#[derive(Debug, PartialEq, Eq)]
struct ExpiryReading {
    shortest: ProducerExpiry,
    /// Whether every broker has answered, even if it denied the request.
    is_complete: bool,
}

impl ExpiryReader {
    fn run(mut self) {
        let mut next_reading = Instant::now();
        while self.sink.strong_count() > 0 {
            let now = Instant::now();
            if now < next_reading {
                thread::park_timeout(next_reading - now);
            } else if self.is_connected() {
                let reading = self.read();
                let Some(shared) = self.sink.upgrade() else { return };
                let delay = match reading {
                    Some(reading) => self.on_reading(&shared, &reading),
                    None => self.on_missing_metadata(&shared),
                };
                next_reading = Instant::now() + delay;
            } else {
                // The sink wakes this thread when it connects.
                thread::park_timeout(READ_INTERVAL);
            }
        }
    }

    fn is_connected(&self) -> bool {
        self.sink.upgrade().is_some_and(|shared| shared.mailbox.is_connected())
    }

    /// Updates the topics' retention, and requests the expiry from every broker. Returns `None` if
    /// the brokers cannot be listed, or the sink is gone.
    fn read(&self) -> Option<ExpiryReading> {
        let admin = self.sink.upgrade()?.create_admin_client().ok()?;
        let metadata = admin.metadata().ok()?;
        if metadata.brokers().is_empty() {
            return None;
        }

        let topics = self.sink.upgrade()?.topics();
        update_retention(&admin, &topics);

        let shared = self.sink.upgrade()?;
        // Redpanda is recognized by the cluster's ID, which the metadata has just supplied.
        shared.identify_cluster(admin.client.inner());
        // Redpanda evicts producers beyond `max_concurrent_producer_ids`, and then accepts any
        // sequence number (see its `rm_stm.cc`). It can therefore forget a producer at any
        // time, whatever expiry is configured.
        if shared.cluster.get().is_some_and(properties::is_redpanda) {
            return Some(ExpiryReading {
                shortest: ProducerExpiry::Unpredictable,
                is_complete: true,
            });
        }
        drop(shared);

        let responses = admin.settings_of_all_brokers(&metadata);
        Some(ExpiryReading::new(&responses, self.stated_expiry))
    }

    /// Passes the expiry to the sink. Returns the delay before the next reading.
    fn on_reading(&mut self, shared: &Shared, reading: &ExpiryReading) -> Duration {
        let known = shared.learn_producer_expiry(reading.shortest);
        if known == ProducerExpiry::Unknown && !self.has_logged_advice {
            self.has_logged_advice = true;
            log::info!(
                sink = %shared.name,
                "sending one batch at a time per partition, which can lower throughput and add a round trip of latency, because no \
                 broker has revealed its `producer.id.expiration.ms`; to send several, grant the `DescribeConfigs` ACL on the \
                 cluster, or set the sink's `producer_expiry` to that setting with its unit (`1d` for Kafka's default)"
            );
        }

        if !reading.is_complete {
            return self.next_backoff();
        }
        self.retries = 0;
        // `max_wait` lets tests shorten the interval, and is otherwise unlimited.
        READ_INTERVAL.min(sabotage::max_wait())
    }

    /// Counts a failure to list the brokers, and warns if that persists. Returns the delay before
    /// the next reading.
    fn on_missing_metadata(&mut self, shared: &Shared) -> Duration {
        let delay = self.next_backoff();
        let is_unknown = *shared.producer_expiry.lock() == ProducerExpiry::Unknown;
        if is_unknown && self.retries == RETRIES_BEFORE_WARNING {
            log::warn!(
                sink = %shared.name,
                "cannot read the cluster's metadata to learn its producer expiry; sending one batch at a time per partition until then"
            );
        }
        delay
    }

    fn next_backoff(&mut self) -> Duration {
        let delay = RETRY_BACKOFF.jittered_delay(self.retries);
        self.retries += 1;
        delay
    }
}

impl ExpiryReading {
    fn new(responses: &[SettingsResponse], stated_expiry: Option<Duration>) -> Self {
        let mut shortest = match stated_expiry {
            Some(stated) => {
                ProducerExpiry::AfterMs(i64::try_from(stated.as_millis()).unwrap_or(i64::MAX))
            }
            None => ProducerExpiry::Unknown,
        };
        let mut is_complete = true;
        for response in responses {
            let expiry = match response {
                // The client reports a denied request as a success without settings.
                Ok(settings) if settings.is_empty() => ProducerExpiry::Unknown,
                // A Kafka-compatible service may lack the setting, or `DescribeConfigs` altogether.
                // Its users then cannot lower the expiry, so Kafka's default is
                // assumed.
                Ok(settings) => {
                    configured_expiry(settings).unwrap_or(ProducerExpiry::KAFKA_DEFAULT)
                }
                Err(KafkaError::AdminOp(Code::UnsupportedFeature)) => ProducerExpiry::KAFKA_DEFAULT,
                Err(error) => {
                    log::debug!(%error, "cannot read the broker's configuration");
                    is_complete = false;
                    ProducerExpiry::Unknown
                }
            };
            shortest = shortest.merge(expiry);
        }
        Self { shortest, is_complete }
    }
}

/// Rereads the retention of every topic that a lookup has found. That includes the retired topics,
/// so that their next events need not wait for the settings.
fn update_retention(admin: &Admin, topics: &Topics) {
    let found = topics.list.iter().filter(|topic| !topic.lock().partition_counters.is_empty());
    for topics in Vec::from_iter(found).chunks(MAX_TOPICS_PER_REQUEST) {
        let resources = topics.iter().map(|topic| ResourceSpecifier::Topic(&topic.name));
        let all_settings = match admin.settings(&Vec::from_iter(resources)) {
            Ok(all_settings) => all_settings,
            Err(error) => {
                log::debug!(%error, "cannot read the topics' configuration");
                return;
            }
        };
        for (topic, settings) in topics.iter().zip(all_settings) {
            topic.lock().retention.update(&settings);
        }
    }
}

/// Returns the expiry in a broker's settings. Before Kafka 3.4, the setting for transactional IDs
/// also applied to producer IDs.
fn configured_expiry(broker: &TopicSettings) -> Option<ProducerExpiry> {
    number(broker, "producer.id.expiration.ms")
        .or_else(|| number(broker, "transactional.id.expiration.ms"))
        .map(ProducerExpiry::AfterMs)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DENIED: SettingsResponse = Ok(TopicSettings::new());
    const TIMED_OUT: SettingsResponse = Err(KafkaError::AdminOp(Code::OperationTimedOut));
    const UNSUPPORTED: SettingsResponse = Err(KafkaError::AdminOp(Code::UnsupportedFeature));

    fn expiring_after(ms: i64) -> SettingsResponse {
        Ok(TopicSettings::from([("producer.id.expiration.ms".to_owned(), ms.to_string())]))
    }

    #[test]
    fn the_transactional_id_expiry_is_only_a_fallback() {
        let mut broker = TopicSettings::new();
        broker.insert("transactional.id.expiration.ms".to_owned(), "5".to_owned());
        assert_eq!(configured_expiry(&broker), Some(ProducerExpiry::AfterMs(5)));
        broker.insert("producer.id.expiration.ms".to_owned(), "7".to_owned());
        assert_eq!(configured_expiry(&broker), Some(ProducerExpiry::AfterMs(7)));
    }

    #[test]
    fn a_denied_or_failed_request_leaves_the_expiry_unknown() {
        for (response, is_complete) in [(DENIED, true), (TIMED_OUT, false)] {
            let expected = ExpiryReading { shortest: ProducerExpiry::Unknown, is_complete };
            assert_eq!(ExpiryReading::new(&[response], None), expected);
        }
    }

    #[test]
    fn the_default_applies_if_describe_configs_or_the_setting_is_unsupported() {
        let other_settings = TopicSettings::from([("num.partitions".to_owned(), "1".to_owned())]);
        let expected = ExpiryReading { shortest: ProducerExpiry::KAFKA_DEFAULT, is_complete: true };
        for response in [UNSUPPORTED, Ok(other_settings)] {
            assert_eq!(ExpiryReading::new(&[response], None), expected);
        }
    }

    #[test]
    fn the_shortest_expiry_of_the_reachable_brokers_counts() {
        let responses = [expiring_after(9), TIMED_OUT, expiring_after(5), expiring_after(7)];
        let expected = ExpiryReading { shortest: ProducerExpiry::AfterMs(5), is_complete: false };
        assert_eq!(ExpiryReading::new(&responses, None), expected);
    }

    #[test]
    fn a_stated_expiry_counts_unless_a_broker_has_a_shorter_one() {
        let stated = Some(Duration::from_millis(7));
        for (response, expected_ms) in [
            (DENIED, 7),
            (TIMED_OUT, 7),
            (UNSUPPORTED, 7),
            (expiring_after(9), 7),
            (expiring_after(5), 5),
        ] {
            let reading = ExpiryReading::new(&[response], stated);
            assert_eq!(reading.shortest, ProducerExpiry::AfterMs(expected_ms));
        }
    }
}
