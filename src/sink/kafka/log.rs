//! Topics as they can be read back: for a comparison with the tables, never by the relay itself.
//!
//! Nothing is created, no group is joined and no offset is committed: partitions are assigned, each from one offset to the end
//! that it had at first.

mod sample;

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use rdkafka::config::{ClientConfig, FromClientConfigAndContext};
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::{BorrowedMessage, Headers, Message};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

pub use self::sample::{SampleRange, WholeRecord};
use super::admin::Quiet;
use super::cluster::{ErrorContext, blocking};
use super::identity::ClusterIdentity;
use super::{error, partition, properties};
use crate::config::KafkaConfig;
use crate::primitives::failure::Failure;

/// How long one question may take.
const PATIENCE: Duration = Duration::from_secs(10);

/// How long it may be silent.
const SILENCE: Duration = Duration::from_secs(60);

/// Records that are handed over together.
const BATCH: usize = 1000;

impl ConsumerContext for Quiet {}

/// The topics of a cluster.
#[derive(Clone, Debug)]
pub struct TopicLogs {
    properties: ClientConfig,
    site: ErrorContext,
    cluster: Option<ClusterIdentity>,
    /// How many partitions each topic has.
    partitions: HashMap<String, u32>,
}

/// What is read of a partition.
#[derive(Clone, Copy, Debug)]
pub struct PartitionSpan {
    pub partition: u32,
    pub start: i64,
    /// The offset after the last one.
    pub end: i64,
    /// It begins at the first record that is left, and there were earlier ones.
    pub is_cut: bool,
}

/// What identifies a record.
#[derive(Clone, Debug)]
pub struct TopicRecord {
    pub partition: u32,
    pub offset: i64,
    /// Milliseconds since 1970.
    pub time: Option<i64>,
    pub key: Option<Vec<u8>>,
    /// The first of the headers that were asked for.
    pub id: Option<Vec<u8>>,
    /// These headers of ours, by their place in the names that were asked for.
    pub marks: Vec<Option<String>>,
}

/// The headers that are wanted of each record.
#[derive(Clone, Debug)]
pub struct WantedHeaders {
    /// Whichever comes first has the event's id.
    pub ids: Vec<String>,
    pub marks: Vec<&'static str>,
}

impl TopicLogs {
    /// # Errors
    ///
    /// If a property is wrong, or no broker answers.
    pub async fn find(config: &KafkaConfig, client_id: &str) -> Result<Self, Failure> {
        let mut properties = properties::client(config, client_id, true);
        properties
            // The client wants to know one, though no group is joined.
            .set("group.id", client_id)
            .set("enable.auto.commit", "false")
            .set("enable.auto.offset.store", "false")
            .set("enable.partition.eof", "true")
            // Where retention has taken what was to come next.
            .set("auto.offset.reset", "earliest")
            .set("isolation.level", "read_committed")
            .set("queued.max.messages.kbytes", "16384");
        let site = ErrorContext::of(config);
        blocking(move || {
            let client = consumer(&properties)?;
            let found = client.fetch_metadata(None, PATIENCE);
            let found = found.map_err(|error| silent(&site, &error))?;
            let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
            let topics = found.topics().iter();
            let partitions =
                topics.map(|it| (it.name().to_owned(), count(it.partitions().len()))).collect();
            let cluster_id = client.client().fetch_cluster_id(Duration::ZERO);
            let cluster = cluster_id.map(|id| ClusterIdentity::new(id, &site.brokers));
            Ok(Self { properties, site, cluster, partitions })
        })
        .await
    }

    /// `None` if the brokers report no cluster ID.
    pub fn cluster(&self) -> Option<&ClusterIdentity> {
        self.cluster.as_ref()
    }

    /// How many partitions a topic has; none if it does not exist, or may not be seen.
    pub fn partitions(&self, topic: &str) -> u32 {
        self.partitions.get(topic).copied().unwrap_or_default()
    }

    /// The names of all topics that may be seen, in no order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.partitions.keys().map(String::as_str)
    }

    /// Where the relay puts an event of this key, or of this id if it has none.
    pub fn partition_of(&self, topic: &str, key: &[u8]) -> u32 {
        partition::of_key(key, self.partitions(topic))
    }

    /// The records of this time (in ms) and later, of all partitions; without a time, all.
    pub async fn spans(
        &self,
        topic: &str,
        since: Option<i64>,
    ) -> Result<Vec<PartitionSpan>, Failure> {
        let this = self.clone();
        let topic = topic.to_owned();
        blocking(move || {
            let client = consumer(&this.properties)?;
            let spans = this.ask_spans(&client, &topic, since);
            spans.map_err(|error| this.unreadable(&topic, error::code(&error)))
        })
        .await
    }

    fn ask_spans(
        &self,
        client: &BaseConsumer<Quiet>,
        topic: &str,
        since: Option<i64>,
    ) -> Result<Vec<PartitionSpan>, KafkaError> {
        let mut spans = Vec::new();
        for partition in 0..self.partitions(topic) {
            let (start, end) = client.fetch_watermarks(topic, partition.cast_signed(), PATIENCE)?;
            spans.push(PartitionSpan { partition, start, end, is_cut: start > 0 });
        }
        let Some(since) = since else { return Ok(spans) };
        let firsts = first_offsets(client, topic, &spans, since)?;
        for (span, first) in spans.iter_mut().zip(firsts) {
            // If an earlier record is left, nothing of this time was deleted.
            span.is_cut &= first <= span.start;
            span.start = first;
        }
        Ok(spans)
    }

    /// Reads these parts of a topic, each in its order. It ends with them, or when nobody listens any more.
    pub fn read(
        &self,
        topic: &str,
        spans: &[PartitionSpan],
        headers: &WantedHeaders,
    ) -> mpsc::Receiver<Result<Vec<TopicRecord>, Failure>> {
        let (records_to, records) = mpsc::channel(4);
        let this = self.clone();
        let topic = topic.to_owned();
        let headers = headers.clone();
        let spans = spans.to_vec();
        spawn_blocking(move || {
            let to = |batch| records_to.blocking_send(Ok(batch)).is_ok();
            if let Err(failure) = this.read_all(&topic, &spans, &headers, to) {
                // Nobody may listen any more.
                records_to.blocking_send(Err(failure)).ok();
            }
        });
        records
    }

    fn read_all(
        &self,
        topic: &str,
        spans: &[PartitionSpan],
        headers: &WantedHeaders,
        to: impl Fn(Vec<TopicRecord>) -> bool,
    ) -> Result<(), Failure> {
        let mut batch = Vec::new();
        self.each_message(&consumer(&self.properties)?, topic, spans, |message| {
            batch.push(TopicRecord::of(message, headers));
            batch.len() < BATCH || to(std::mem::take(&mut batch))
        })?;
        to(batch);
        Ok(())
    }

    /// Passes the messages of `spans` to `take` until it returns false. A client can read each topic only once.
    fn each_message(
        &self,
        client: &BaseConsumer<Quiet>,
        topic: &str,
        spans: &[PartitionSpan],
        mut take: impl FnMut(&BorrowedMessage<'_>) -> bool,
    ) -> Result<(), Failure> {
        let spans = spans.iter().filter(|span| span.start < span.end);
        let ends: HashMap<u32, i64> = spans.clone().map(|it| (it.partition, it.end)).collect();
        let mut left: HashSet<u32> = ends.keys().copied().collect();
        let failed = |error: &KafkaError| self.unreadable(topic, error::code(error));
        let mut list = TopicPartitionList::new();
        for PartitionSpan { partition, start, .. } in spans {
            let offset = Offset::Offset(*start);
            list.add_partition_offset(topic, partition.cast_signed(), offset)
                .map_err(|error| failed(&error))?;
        }
        client.assign(&list).map_err(|error| failed(&error))?;
        let mut heard = Instant::now();
        while !left.is_empty() {
            let (partition, is_over) = match client.poll(Duration::from_millis(200)) {
                Some(Ok(message)) => {
                    let partition = message.partition().cast_unsigned();
                    let end = ends.get(&partition).copied().unwrap_or_default();
                    let next = message.offset() + 1;
                    if next <= end && !take(&message) {
                        return Ok(());
                    }
                    (partition, next >= end)
                }
                // Also behind what is no record: the end of a transaction.
                Some(Err(KafkaError::PartitionEOF(partition))) => (partition.cast_unsigned(), true),
                Some(Err(error)) if is_lasting(error::code(&error)) => return Err(failed(&error)),
                Some(Err(_)) | None if heard.elapsed() < SILENCE => continue,
                Some(Err(error)) => return Err(failed(&error)),
                None => return Err(self.unreadable(topic, Code::OperationTimedOut)),
            };
            heard = Instant::now();
            if is_over && left.remove(&partition) {
                // What is written meanwhile is not wanted.
                let mut done = TopicPartitionList::new();
                done.add_partition(topic, partition.cast_signed());
                client.pause(&done).map_err(|error| failed(&error))?;
            }
        }
        Ok(())
    }

    fn unreadable(&self, topic: &str, code: Code) -> Failure {
        let failure = match code {
            Code::TopicAuthorizationFailed => {
                let allow = self.site.allow_on(topic, &["Read", "Describe"]);
                Failure::fixable(format!("not authorized to read topic `{topic}`")).fix(allow)
            }
            _ => Failure::transient(format!("topic `{topic}` cannot be read: {code}")),
        };
        failure.code(error::name(code))
    }
}

impl TopicRecord {
    fn of(message: &BorrowedMessage<'_>, wanted: &WantedHeaders) -> Self {
        let header = |name: &str| {
            let mut headers = message.headers().into_iter().flat_map(Headers::iter);
            headers.find(|header| header.key == name)?.value
        };
        let text = |name: &&str| Some(String::from_utf8_lossy(header(name)?).into_owned());
        Self {
            partition: message.partition().cast_unsigned(),
            offset: message.offset(),
            time: message.timestamp().to_millis(),
            key: message.key().map(<[u8]>::to_vec),
            id: wanted.ids.iter().find_map(|name| header(name)).map(<[u8]>::to_vec),
            marks: wanted.marks.iter().map(text).collect(),
        }
    }
}

/// For each span, the offset within it of the first record at or after `time` (in ms), or else its end.
fn first_offsets(
    client: &BaseConsumer<Quiet>,
    topic: &str,
    spans: &[PartitionSpan],
    time: i64,
) -> Result<Vec<i64>, KafkaError> {
    if spans.is_empty() {
        return Ok(Vec::new());
    }
    let mut wanted = TopicPartitionList::new();
    for span in spans {
        wanted.add_partition_offset(
            topic,
            span.partition.cast_signed(),
            Offset::Offset(time.max(0)),
        )?;
    }
    let found = client.offsets_for_times(wanted, PATIENCE)?;
    let first = |span: &PartitionSpan| match found
        .find_partition(topic, span.partition.cast_signed())
        .map(|it| it.offset())
    {
        Some(Offset::Offset(first)) => first.max(span.start).min(span.end),
        _ => span.end,
    };
    Ok(spans.iter().map(first).collect())
}

fn consumer(properties: &ClientConfig) -> Result<BaseConsumer<Quiet>, Failure> {
    BaseConsumer::from_config_and_context(properties, Quiet)
        .map_err(|error| error::creation(&error))
}

fn silent(site: &ErrorContext, error: &KafkaError) -> Failure {
    let code = error::code(error);
    Failure::transient(format!("brokers `{}` are not responding: {code}", site.brokers))
        .code(error::name(code))
}

/// The client tries all else again by itself. It may not ask for a group, and needs none.
fn is_lasting(code: Code) -> bool {
    matches!(code, Code::TopicAuthorizationFailed | Code::UnknownPartition)
        || error::is_missing(code)
}
