//! Runs the Kafka driver's lookups and pings on a separate thread, because the brokers may
//! answer slowly.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Weak};
use std::{io, thread};

use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::producer::Producer as _;

use super::admin::{ADMIN_TIMEOUT, Admin, TopicLookup, look_up_topic};
use super::error;
use super::producer::Producer;
use super::settings::TopicSettings;
use super::shared::Shared;
use super::topic::Topic;
use super::tracker::TopicAvailability;
use super::usage::TopicUsage;

/// If more topics than this are reactivated together, one request for all of the cluster's topics
/// replaces their lookups.
const MAX_SEPARATE_REACTIVATIONS: usize = 16;

/// The result of looking up one topic. The lookup may have created the topic.
pub(super) struct LookupResult {
    pub(super) topic: Arc<Topic>,
    /// The topic's availability when the lookup began.
    pub(super) availability: TopicAvailability,
    /// Whether a partition was stalled when the lookup began.
    pub(super) was_stalled: bool,
    /// The topic's metadata, or librdkafka's error code if no broker answered.
    pub(super) found: Result<TopicLookup, Code>,
    /// Whether the lookup used the producer's connection, which it shares with deliveries.
    pub(super) used_producer: bool,
    /// Whether a broker answered a new client after the lookup had failed. It is `false` unless
    /// [`spawn_lookups`] was asked to test that.
    pub(super) new_client_answered: bool,
    /// The topic's configuration. Reading it takes an admin client and another request, so it
    /// stays empty in the routine lookup of a healthy topic.
    pub(super) settings: TopicSettings,
}

/// Looks up the topics in turn on a new thread, and unparks the calling thread for each answer and
/// at the end. It stops at the first lookup that no broker answers, because the others would time
/// out too. With `test_new_client`, it then tests whether a broker answers a new client, which
/// would show that only the producer is disconnected.
pub(super) fn spawn_lookups(
    shared: &Arc<Shared>,
    producer: &Arc<Producer>,
    topics: Vec<Arc<Topic>>,
    test_new_client: bool,
) -> io::Result<Receiver<LookupResult>> {
    let (answers, receiver) = sync_channel(topics.len());
    let shared = Arc::clone(shared);
    let producer = Arc::downgrade(producer);
    let driver = thread::current();

    let look_up_all = move || {
        let admins = LookupAdmins::default();
        let mut prefetched = prefetch_reactivated(&producer, &topics);
        for topic in topics {
            if topic.lock().usage == TopicUsage::Retired {
                continue;
            }
            // The reference is weak, so that a long list does not keep a replaced producer alive.
            // The driver will request the remaining lookups again.
            let Some(producer) = producer.upgrade() else { break };
            let known = prefetched.remove(&*topic.name);
            let mut answer = LookupResult::fetch(&shared, topic, known, &producer, &admins);
            // Receipts need the cluster's ID, which the client knows once it has received metadata.
            shared.identify_cluster(producer.client());

            let is_unanswered = answer.found.is_err();
            answer.new_client_answered = test_new_client
                && is_unanswered
                && shared.create_admin_client().is_ok_and(|it| it.reaches_cluster());
            if answers.send(answer).is_err() || is_unanswered {
                break;
            }
            driver.unpark();
        }
        drop(answers);
        driver.unpark();
    };
    thread::Builder::new().name("kafka-inspector".to_owned()).spawn(look_up_all)?;
    Ok(receiver)
}

/// Returns the metadata of all topics, by name, if many of `topics` were reactivated, and otherwise
/// nothing. Without this, their events would wait for one round trip per topic.
fn prefetch_reactivated(
    producer: &Weak<Producer>,
    topics: &[Arc<Topic>],
) -> HashMap<String, TopicLookup> {
    let reactivated = topics
        .iter()
        .filter(|topic| topic.availability() == TopicAvailability::NeedsLookup)
        .count();
    if reactivated > MAX_SEPARATE_REACTIVATIONS
        && let Some(producer) = producer.upgrade()
        && let Ok(metadata) =
            producer.client().fetch_metadata(/* all topics */ None, ADMIN_TIMEOUT)
    {
        let found = metadata.topics().iter();
        return found.map(|topic| (topic.name().to_owned(), TopicLookup::of(topic))).collect();
    }
    HashMap::new()
}

/// The admin clients of one call to [`spawn_lookups`]. Each is created at its first use, and is
/// `None` if that fails.
#[derive(Default)]
struct LookupAdmins {
    /// This client is for topics that may be created.
    creating: OnceCell<Option<Admin>>,
    /// This client is for all other topics. Its lookups never make the brokers auto-create a
    /// missing topic.
    reading: OnceCell<Option<Admin>>,
}

impl LookupResult {
    /// Looks up a topic unless its metadata was `prefetched`, creates it if it is missing and that
    /// is safe, and reads its settings if they are needed.
    fn fetch(
        shared: &Shared,
        topic: Arc<Topic>,
        prefetched: Option<TopicLookup>,
        producer: &Producer,
        admins: &LookupAdmins,
    ) -> Self {
        let (availability, was_stalled, needs_settings) = {
            let state = topic.lock();
            let was_stalled = state.tracker.stall.is_some();
            // `min.insync.replicas` tells whether a stalled or suspended partition has enough
            // replicas. If an event was ever too large for the topic, the settings also
            // show whether its size limit has been raised since.
            let needs_settings = was_stalled
                || !state.suspended_partitions.is_empty()
                || state.size_limit.was_ever_exceeded();
            (state.tracker.availability, was_stalled, needs_settings)
        };
        // A lookup on the producer's connection would wait behind stalled or throttled deliveries.
        let is_producer_busy = was_stalled || shared.is_throttled.load(Ordering::Relaxed);

        // A deleted topic is recreated only after it was closed, because until then the
        // producer still has events for it. The new topic would not know the producer's sequence
        // numbers, so it could accept a later batch before an earlier one.
        let may_create =
            matches!(availability, TopicAvailability::Unknown | TopicAvailability::Closed);
        let admin = if may_create {
            admins.creating.get_or_init(|| shared.create_admin_client().ok()).as_ref()
        } else if needs_settings || is_producer_busy {
            admins.reading.get_or_init(|| shared.admin_without_auto_creation().ok()).as_ref()
        } else {
            None
        };

        let used_producer = !is_producer_busy || admin.is_none();
        let found = match (prefetched, admin) {
            (Some(found), _) => Ok(found),
            // A broker answers the requests of a connection in order. A lookup on a busy producer
            // would time out, and the broker would seem unreachable.
            (None, Some(admin)) if is_producer_busy => {
                look_up_topic(admin.client.inner(), &topic.name)
            }
            _ => look_up_topic(producer.client(), &topic.name),
        };

        let found = match admin {
            Some(admin) if may_create => {
                found.map(|found| shared.create_missing(admin, &topic.name, found))
            }
            _ => found,
        };
        let settings = match (&found, admin) {
            (Ok(TopicLookup::Exists(_)), Some(admin)) => admin.topic_settings(&topic.name),
            _ => TopicSettings::new(),
        };
        Self {
            topic,
            availability,
            was_stalled,
            found,
            used_producer,
            new_client_answered: false,
            settings,
        }
    }
}

/// Whether a broker has answered a ping.
pub(super) enum PingResult {
    Answered,
    Failed { code: Code, new_client_answered: bool },
}

/// Sends a ping on another thread, and unparks the calling one afterwards. The request
/// names no topic, so it creates none. With `test_new_client`, a failed request is repeated with a
/// new client, whose success would show that only the producer is disconnected.
pub(super) fn ping_cluster(
    shared: &Arc<Shared>,
    producer: &Arc<Producer>,
    test_new_client: bool,
) -> io::Result<Receiver<PingResult>> {
    let (sender, receiver) = sync_channel(1);
    let shared = Arc::clone(shared);
    let producer = Arc::clone(producer);
    let driver = thread::current();

    let request_metadata = move || {
        let result = match producer.client().fetch_metadata(None, ADMIN_TIMEOUT) {
            Ok(_) => PingResult::Answered,
            Err(cause) => PingResult::Failed {
                code: error::code(&cause),
                new_client_answered: test_new_client
                    && shared.create_admin_client().is_ok_and(|it| it.reaches_cluster()),
            },
        };
        shared.identify_cluster(producer.client());
        sender.send(result).ok();
        driver.unpark();
    };
    thread::Builder::new().name("kafka-inspector".to_owned()).spawn(request_metadata)?;
    Ok(receiver)
}
