//! Supplies each topic's [history](super::history) with receipts and with the ends of its
//! partitions, and [lists](pgoutbox_sink::losses) the topics that have lost records.
//!
//! The ends are read periodically, because the sink hears nothing of an idle partition: a broker
//! can return with a shorter log between two lookups, and a retired topic has no lookups. The
//! readings use a separate thread and client, so that no delivery waits for them. They need only
//! the `Describe` ACL, and create no topic.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{io, mem, thread};

use pgoutbox_primitives::log;
use pgoutbox_primitives::sabotage;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::KafkaError;
use rdkafka::{Offset, TopicPartitionList};
use tokio::time::Instant;

use super::admin::{
    ADMIN_TIMEOUT, MAX_PARTITIONS_PER_REQUEST, Reader, TopicLookup, look_up_topics,
};
use super::error::client_creation_failed;
use super::shared::Shared;
use super::topic::{Topic, Topics};

/// The time between two readings of the partitions' ends.
const READING_INTERVAL: Duration = Duration::from_secs(20);
/// The least that each partition adds to that time, which limits the load on the brokers.
const INTERVAL_PER_PARTITION: Duration = Duration::from_millis(10);
/// The time until the next reading while a loss is suspected.
const CONFIRMATION_INTERVAL: Duration = Duration::from_secs(5);

/// Fewer readings without an answer may only mean that a broker is restarting.
const UNANSWERED_READINGS_TO_WARN: u32 = 5;

/// A partition whose end is to be read.
struct Expectation {
    topic: Arc<Topic>,
    partition: usize,
    /// The offset of a record that was acknowledged before the reading.
    offset: i64,
}

/// What the earlier readings have left, so that a lasting fault is logged only once.
#[derive(Default)]
struct Faults {
    /// The number of consecutive readings that reached no broker.
    unanswered_readings: u32,
    /// Whether the last reading could not create its client.
    lacks_client: bool,
}

/// Starts the thread that checks the topics in `shared`. It ends once the sink is gone.
pub(super) fn spawn(shared: &Arc<Shared>) -> io::Result<()> {
    let sink = Arc::downgrade(shared);
    let handle =
        thread::Builder::new().name("kafka-losses".to_owned()).spawn(move || run(&sink))?;
    shared.sleepers.add(handle.thread());
    Ok(())
}

fn run(sink: &Weak<Shared>) {
    let mut next_reading = Instant::now() + READING_INTERVAL.min(sabotage::max_wait());
    let mut faults = Faults::default();
    while let Some(shared) = sink.upgrade() {
        let has_new_receipts = adopt_receipts(&shared);
        if has_new_receipts {
            next_reading = Instant::now();
        }
        list_new_losses(&shared);
        let is_connected = shared.mailbox.is_connected();
        drop(shared);

        let now = Instant::now();
        if now < next_reading {
            thread::park_timeout(next_reading - now);
        } else if is_connected {
            let interval = check_ends(sink, &mut faults).unwrap_or(READING_INTERVAL);
            next_reading = Instant::now() + interval.min(sabotage::max_wait());
        } else {
            // The sink wakes this thread when it connects.
            thread::park_timeout(READING_INTERVAL);
        }
    }
}

fn list_new_losses(shared: &Shared) {
    for topic in &shared.topics().list {
        let has_new_loss = topic.lock().history.take_new_loss();
        if has_new_loss {
            shared.losses.add(&shared.name, &topic.name);
            shared.mailbox.wake_relay();
        }
    }
}

/// Passes the waiting receipts to their topics, once the sink's cluster is known. Returns whether
/// any of them applied.
fn adopt_receipts(shared: &Shared) -> bool {
    let Some(cluster) = shared.cluster.get() else { return false };
    let records = mem::take(&mut *shared.receipted_records.lock());
    let mut has_adopted = false;
    for record in records {
        let name: Arc<str> = Arc::from(record.topic);
        let is_reported =
            shared.losses.found_at(&shared.name, &name).is_some_and(|at| record.at <= at);
        // The brokers' addresses must match too, because two clusters can have the same ID.
        if is_reported || record.cluster != *cluster {
            continue;
        }
        let Ok(offset) = i64::try_from(record.location.offset) else { continue };
        let topic = Arc::make_mut(&mut shared.topics.lock()).add_retired(&name);
        topic.lock().history.on_receipt(record.location.partition as usize, offset);
        has_adopted = true;
    }
    has_adopted
}

/// Reads the ends of all partitions that should have records, and passes them to their topics.
/// Returns the time until the next reading, or `None` if this one did not take place.
fn check_ends(sink: &Weak<Shared>, faults: &mut Faults) -> Option<Duration> {
    let shared = sink.upgrade()?;
    let expectations = expectations(&shared.topics());
    if expectations.is_empty() {
        return None;
    }
    let cluster_id = shared.cluster.get().map(|cluster| cluster.id.clone());
    let name = shared.name.clone();
    // A new client has no outdated metadata, and holds no connection between readings.
    let client = match shared.create_offset_reader() {
        Ok(client) => client,
        // librdkafka refuses some properties for a consumer that it accepts for a producer.
        Err(error) => {
            if !faults.lacks_client {
                log::warn!(
                    sink = %name,
                    failure = %client_creation_failed(&error),
                    "the check for lost records cannot start, so a loss on an idle partition may \
                     go unnoticed; make the sink's `properties` valid for a consumer too"
                );
            }
            faults.lacks_client = true;
            return None;
        }
    };
    faults.lacks_client = false;
    // A strong reference would keep a stopped sink alive during the requests.
    drop(shared);

    let Some(ends) = read_ends(&client, &expectations) else {
        faults.unanswered_readings += 1;
        if faults.unanswered_readings == UNANSWERED_READINGS_TO_WARN {
            log::warn!(
                sink = %name,
                "an additional connection to Kafka gets no answer, so a loss of records on an idle \
                 partition may go unnoticed; check the brokers' connection limits and the credentials"
            );
        }
        return None;
    };
    faults.unanswered_readings = 0;

    // The same addresses may lead to another cluster by now. Its ID is fetched only if it matters,
    // because the client library leaks its memory each time.
    let has_shortfall = ends.iter().any(|(expected, end)| *end <= expected.offset);
    if has_shortfall && client.client().fetch_cluster_id(Duration::ZERO) != cluster_id {
        return None;
    }

    let mut is_loss_suspected = false;
    for (Expectation { topic, partition, offset }, end) in ends {
        is_loss_suspected |= topic.lock().history.on_end_read(*partition, *offset, end);
    }
    if is_loss_suspected {
        return Some(CONFIRMATION_INTERVAL);
    }
    let partitions = u32::try_from(expectations.len()).unwrap_or(u32::MAX);
    Some(READING_INTERVAL.max(INTERVAL_PER_PARTITION * partitions))
}

/// Lists the partitions that should have records. Those of one topic are adjacent.
fn expectations(topics: &Topics) -> Vec<Expectation> {
    let mut expectations = Vec::new();
    for topic in &topics.list {
        let offsets = topic.lock().history.expected_offsets();
        for (partition, offset) in offsets {
            expectations.push(Expectation { topic: Arc::clone(topic), partition, offset });
        }
    }
    expectations
}

/// Returns the end offset of each partition whose leader answers. A missing topic is left out,
/// because an unused one may have been deleted on purpose. Returns `None` without any metadata.
fn read_ends<'a>(
    client: &Reader,
    expectations: &'a [Expectation],
) -> Option<Vec<(&'a Expectation, i64)>> {
    let names = expectations.iter().map(|expected| &*expected.topic.name);
    let topics = look_up_topics(client.client(), names);
    if topics.is_empty() {
        return None;
    }

    let mut ends = Vec::new();
    let mut by_leader: BTreeMap<i32, Vec<&Expectation>> = BTreeMap::new();
    for expected in expectations {
        let Some(TopicLookup::Exists(partitions)) = topics.get(&*expected.topic.name) else {
            continue;
        };
        match partitions.iter().find(|it| usize::try_from(it.partition) == Ok(expected.partition)) {
            Some(found) if found.leader < 0 => {}
            Some(found) => by_leader.entry(found.leader).or_default().push(expected),
            // The topic was recreated with fewer partitions.
            None => ends.push((expected, 0)),
        }
    }

    // Each leader is asked separately, because one failure would void the answers of all.
    for (leader, partitions) in by_leader {
        for partitions in partitions.chunks(MAX_PARTITIONS_PER_REQUEST) {
            match request_ends(client, partitions) {
                Ok(found) => ends.extend(found),
                Err(error) => {
                    log::debug!(leader, %error, "cannot read the end offsets of partitions");
                    break;
                }
            }
        }
    }
    Some(ends)
}

fn request_ends<'a>(
    client: &Reader,
    partitions: &[&'a Expectation],
) -> Result<Vec<(&'a Expectation, i64)>, KafkaError> {
    let mut request = TopicPartitionList::new();
    for Expectation { topic, partition, .. } in partitions {
        let partition = i32::try_from(*partition).unwrap_or(i32::MAX);
        request.add_partition_offset(&topic.name, partition, Offset::End)?;
    }
    // The answer is the same list, in which a partition keeps `Offset::End` if it has no result.
    let answer = client.offsets_for_times(request, ADMIN_TIMEOUT)?;

    let mut ends = Vec::new();
    for &expected in partitions {
        let partition = i32::try_from(expected.partition).unwrap_or(i32::MAX);
        if let Some(found) = answer.find_partition(&expected.topic.name, partition)
            && found.error().is_ok()
            && let Offset::Offset(end) = found.offset()
        {
            ends.push((expected, end));
        }
    }
    Ok(ends)
}
