//! Reads records back from Kafka topics, for `pgoutbox verify` and `pgoutbox trace`.
//!
//! Reading creates no topic, joins no consumer group and commits no offset. Partitions are assigned
//! directly, and each is read over a *span* of offsets that is fixed beforehand, so that records
//! written meanwhile are ignored.
//!
//! This file reads only the parts of a record that identify its event. `sample` reads whole
//! records.

mod sample;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::KafkaConfig;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_sink::ClusterIdentity;
use rdkafka::config::{ClientConfig, FromClientConfigAndContext};
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::{BorrowedMessage, Message};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

pub use self::sample::{SampleRange, WholeRecord};
use super::admin::QuietContext;
use super::cluster::{ErrorContext, run_blocking};
use super::login::LoginRenewal;
use super::tails::Record;
use super::{ORIGINAL_TIMESTAMP_HEADER, error, fetch, partition, properties, retention};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A read fails if it receives nothing for this long.
const READ_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a read waits for the open transactions of other producers, and how often it checks.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(10);
const TRANSACTION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The most records that are passed to the caller at once.
const MAX_BATCH_RECORDS: usize = 1000;

/// How many batches may be read ahead of the caller.
const MAX_QUEUED_BATCHES: usize = 4;

impl ConsumerContext for QuietContext {}

/// A reader for the topics of one cluster, with the metadata that it fetched when it connected.
#[derive(Clone, Debug)]
pub struct TopicLogs {
    properties: ClientConfig,
    /// The background task that renews the SASL OAUTHBEARER token, if the sink logs in with
    /// tokens.
    login: Option<Arc<LoginRenewal>>,
    error_context: ErrorContext,
    cluster: Option<ClusterIdentity>,
    /// How many partitions each topic has.
    partitions: HashMap<String, u32>,
}

/// The range of offsets to read from one partition.
#[derive(Clone, Copy, Debug)]
pub struct PartitionSpan {
    pub partition: u32,
    pub start: i64,
    /// The offset after the last record to read.
    pub end: i64,
    /// Whether Kafka's retention may have deleted records that the caller of [`TopicLogs::spans`]
    /// asked for. That is so if the span starts at the partition's oldest remaining record,
    /// and that record is not at offset 0.
    pub is_truncated: bool,
}

/// The parts of a record that identify its event. The value is left out.
#[derive(Clone, Debug)]
pub struct TopicRecord {
    pub partition: u32,
    pub offset: i64,
    /// The event's time, in milliseconds since the Unix epoch. This is the record's timestamp,
    /// unless the relay has replaced that and kept it in [`ORIGINAL_TIMESTAMP_HEADER`].
    pub time: Option<i64>,
    /// The record's own timestamp, from which Kafka counts its retention.
    pub timestamp: Option<i64>,
    pub key: Option<Vec<u8>>,
    /// The event's ID, from the first of [`WantedHeaders::ids`] that the record has.
    pub id: Option<Vec<u8>>,
    /// The values of [`WantedHeaders::extra`], in the same order. A missing header is `None`.
    pub extra_headers: Vec<Option<String>>,
}

/// The names of the headers to extract from each record.
#[derive(Clone, Debug)]
pub struct WantedHeaders {
    /// The headers that can carry the event's ID, in order of preference.
    pub ids: Vec<String>,
    /// Further headers to return as text, such as the one that the relay adds to resent events.
    pub extra: Vec<&'static str>,
}

impl TopicLogs {
    /// Connects to the cluster, and fetches its identity and the partition counts of its topics.
    ///
    /// # Errors
    ///
    /// Fails if a property is invalid, no login token can be obtained, or no broker answers.
    #[boxed]
    pub async fn connect(config: &KafkaConfig, client_id: &str) -> Result<Self, Failure> {
        let forbid_auto_creation = true;
        let mut properties = properties::client(config, client_id, forbid_auto_creation);
        properties
            // librdkafka requires a group ID, although no group is joined.
            .set("group.id", client_id)
            .set("enable.auto.commit", "false")
            .set("enable.auto.offset.store", "false")
            .set("enable.partition.eof", "true")
            // If Kafka's retention deletes the next record during a read, continue with the oldest
            // remaining one.
            .set("auto.offset.reset", "earliest")
            .set("isolation.level", "read_committed")
            .set("queued.max.messages.kbytes", "16384");

        let error_context = ErrorContext::of(config);
        let login = start_token_renewal(config, client_id).await?;
        run_blocking(move || {
            let client = consumer(&properties, login.as_deref())?;
            let all_topics = None;
            let metadata = client.fetch_metadata(all_topics, REQUEST_TIMEOUT);
            let metadata = metadata.map_err(|error| no_response(&error_context, &error))?;
            let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
            let topics = metadata.topics().iter();
            let partitions =
                topics.map(|it| (it.name().to_owned(), count(it.partitions().len()))).collect();
            // The metadata response has already supplied the ID, so there is no need to wait.
            let cluster_id = client.client().fetch_cluster_id(Duration::ZERO);
            let cluster = cluster_id.map(|id| ClusterIdentity::new(id, &error_context.brokers));
            Ok(Self { properties, login, error_context, cluster, partitions })
        })
        .await
    }

    /// `None` if the brokers report no cluster ID.
    pub fn cluster(&self) -> Option<&ClusterIdentity> {
        self.cluster.as_ref()
    }

    /// Returns a topic's partition count, or 0 if the topic does not exist or access to it is
    /// denied.
    pub fn partitions(&self, topic: &str) -> u32 {
        self.partitions.get(topic).copied().unwrap_or_default()
    }

    /// Returns the names of all topics that the client may describe, in arbitrary order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.partitions.keys().map(String::as_str)
    }

    /// Returns the partition that the relay chooses for this message key. For an event without a
    /// key, pass its ID.
    pub fn partition_of(&self, topic: &str, key: &[u8]) -> u32 {
        partition::of_key(key, self.partitions(topic))
    }

    /// Returns each partition's span from `since`, in milliseconds since the Unix epoch, to its
    /// high watermark. With `None`, the spans cover all remaining records.
    #[boxed]
    pub async fn spans(
        &self,
        topic: &str,
        since: Option<i64>,
    ) -> Result<Vec<PartitionSpan>, Failure> {
        let this = self.clone();
        let topic = topic.to_owned();
        run_blocking(move || {
            // With `read_committed`, a span would end where another producer's open transaction
            // begins, and the events behind that would seem to be missing.
            let mut properties = this.properties.clone();
            properties.set("isolation.level", "read_uncommitted");
            let client = consumer(&properties, this.login.as_deref())?;
            let spans = this.fetch_spans(&client, &topic, since);
            spans.map_err(|error| this.unreadable(&topic, error::code(&error)))
        })
        .await
    }

    /// Does the blocking work of [`Self::spans`].
    fn fetch_spans(
        &self,
        client: &BaseConsumer<QuietContext>,
        topic: &str,
        since: Option<i64>,
    ) -> Result<Vec<PartitionSpan>, KafkaError> {
        let mut spans = Vec::new();
        for partition in 0..self.partitions(topic) {
            let (start, end) =
                client.fetch_watermarks(topic, partition.cast_signed(), REQUEST_TIMEOUT)?;
            spans.push(PartitionSpan { partition, start, end, is_truncated: start > 0 });
        }

        let Some(since) = since else { return Ok(spans) };
        let firsts = first_offsets(client, topic, &spans, since)?;
        for (span, first) in spans.iter_mut().zip(firsts) {
            // If an earlier record remains, no record of the requested period was deleted.
            if first > span.start {
                span.is_truncated = false;
            }
            span.start = first;
        }
        Ok(spans)
    }

    /// Reads the spans of a topic in the background, each in offset order. It stops early if the
    /// receiver is dropped.
    pub fn read(
        &self,
        topic: &str,
        spans: &[PartitionSpan],
        headers: &WantedHeaders,
    ) -> mpsc::Receiver<Result<Vec<TopicRecord>, Failure>> {
        let (sender, records) = mpsc::channel(MAX_QUEUED_BATCHES);
        let this = self.clone();
        let topic = topic.to_owned();
        let headers = headers.clone();
        let spans = spans.to_vec();
        spawn_blocking(move || {
            let send_batch = |batch| sender.blocking_send(Ok(batch)).is_ok();
            if let Err(failure) = this.read_all(&topic, &spans, &headers, send_batch) {
                // The receiver may already be gone.
                sender.blocking_send(Err(failure)).ok();
            }
        });
        records
    }

    /// Passes the records of `spans` to `send_batch`, which returns whether to continue.
    fn read_all(
        &self,
        topic: &str,
        spans: &[PartitionSpan],
        headers: &WantedHeaders,
        send_batch: impl Fn(Vec<TopicRecord>) -> bool,
    ) -> Result<(), Failure> {
        let mut batch = Vec::new();
        let client = consumer(&self.properties, self.login.as_deref())?;
        self.await_transactions(&client, topic, spans)?;
        self.each_message(&client, topic, spans, |message| {
            batch.push(TopicRecord::of(message, headers));
            if batch.len() < MAX_BATCH_RECORDS {
                return true;
            }
            send_batch(std::mem::take(&mut batch))
        })?;
        send_batch(batch);
        Ok(())
    }

    /// Waits until no transaction is open within `spans`. A consumer stops at an open transaction
    /// as it does at the end of a partition, and cannot tell the two apart.
    fn await_transactions(
        &self,
        client: &BaseConsumer<QuietContext>,
        topic: &str,
        spans: &[PartitionSpan],
    ) -> Result<(), Failure> {
        let mut deadline = None;
        for &PartitionSpan { partition, end, .. } in spans.iter().filter(|it| it.start < it.end) {
            loop {
                let (_, readable_end) = client
                    .fetch_watermarks(topic, partition.cast_signed(), REQUEST_TIMEOUT)
                    .map_err(|error| self.unreadable(topic, error::code(&error)))?;
                if readable_end >= end {
                    break;
                }
                let now = Instant::now();
                if now >= *deadline.get_or_insert(now + TRANSACTION_TIMEOUT) {
                    let message = format!(
                        "partition {partition} of topic `{topic}` cannot be read beyond offset \
                         {readable_end}, where another producer has an open transaction"
                    );
                    let fix = "try again when that transaction has ended";
                    return Err(Failure::transient(message).fix(fix));
                }
                std::thread::park_timeout(TRANSACTION_POLL_INTERVAL);
            }
        }
        Ok(())
    }

    /// Passes the messages of `spans` to `on_message`, until that returns `false`. Each partition
    /// is paused at the end of its span and never resumed, so do not use the same `client` for
    /// the same topic again. No transaction may be open within the spans.
    fn each_message(
        &self,
        client: &BaseConsumer<QuietContext>,
        topic: &str,
        spans: &[PartitionSpan],
        mut on_message: impl FnMut(&BorrowedMessage<'_>) -> bool,
    ) -> Result<(), Failure> {
        let spans = spans.iter().filter(|span| span.start < span.end);
        let ends: HashMap<u32, i64> = spans.clone().map(|it| (it.partition, it.end)).collect();
        let mut unfinished: HashSet<u32> = ends.keys().copied().collect();
        let failed = |error: &KafkaError| self.unreadable(topic, error::code(error));

        let mut assignment = TopicPartitionList::new();
        for PartitionSpan { partition, start, .. } in spans {
            let offset = Offset::Offset(*start);
            assignment
                .add_partition_offset(topic, partition.cast_signed(), offset)
                .map_err(|error| failed(&error))?;
        }
        client.assign(&assignment).map_err(|error| failed(&error))?;

        let mut last_progress = Instant::now();
        let mut logins = self.login.as_deref().map(LoginRenewal::subscribe);
        while !unfinished.is_empty() {
            // A long read can outlast its login token, so the client is given each renewed one.
            if let Some(logins) = &mut logins
                && logins.has_changed().unwrap_or(false)
            {
                logins.borrow_and_update().apply_to(client.client());
            }

            let (partition, is_finished) = match client.poll(Duration::from_millis(200)) {
                Some(Ok(message)) => {
                    let partition = message.partition().cast_unsigned();
                    let end = ends.get(&partition).copied().unwrap_or_default();
                    let next = message.offset() + 1;
                    if next <= end && !on_message(&message) {
                        return Ok(());
                    }
                    (partition, next >= end)
                }
                // A span can end with a transaction marker, which is never delivered as a message.
                Some(Err(KafkaError::PartitionEOF(partition))) => (partition.cast_unsigned(), true),
                Some(Err(error)) if is_permanent(error::code(&error)) => {
                    return Err(failed(&error));
                }
                Some(Err(_)) | None if last_progress.elapsed() < READ_IDLE_TIMEOUT => continue,
                Some(Err(error)) => return Err(failed(&error)),
                None => return Err(self.unreadable(topic, Code::OperationTimedOut)),
            };

            last_progress = Instant::now();
            if is_finished && unfinished.remove(&partition) {
                // Pause the partition, so that records beyond its span are not fetched.
                let mut done = TopicPartitionList::new();
                done.add_partition(topic, partition.cast_signed());
                client.pause(&done).map_err(|error| failed(&error))?;
            }
        }
        Ok(())
    }

    /// Builds the failure for a topic that cannot be read because of the error `code`.
    fn unreadable(&self, topic: &str, code: Code) -> Failure {
        let failure = match code {
            Code::TopicAuthorizationFailed => {
                let allow = self.error_context.topic_access_fix(topic, &["Read", "Describe"]);
                Failure::fixable(format!("not authorized to read topic `{topic}`")).fix(allow)
            }
            _ => Failure::transient(format!("topic `{topic}` cannot be read: {code}")),
        };
        failure.code(error::name(code))
    }
}

impl TopicRecord {
    fn of(message: &BorrowedMessage<'_>, wanted: &WantedHeaders) -> Self {
        let content = fetch::content(message);
        let header = |name: &str| {
            let (_, value) = content.headers.iter().find(|(other, _)| *other == name.as_bytes())?;
            *value
        };
        let text = |name: &&str| Some(String::from_utf8_lossy(header(name)?).into_owned());
        Self {
            partition: message.partition().cast_unsigned(),
            offset: message.offset(),
            time: original_timestamp(&content).or_else(|| message.timestamp().to_millis()),
            timestamp: message.timestamp().to_millis(),
            key: message.key().map(<[u8]>::to_vec),
            id: wanted.ids.iter().find_map(|name| header(name)).map(<[u8]>::to_vec),
            extra_headers: wanted.extra.iter().map(text).collect(),
        }
    }
}

/// Returns the time in the record's [`ORIGINAL_TIMESTAMP_HEADER`], if it has a valid one. The relay
/// adds that header after the route's own, so the last one of that name counts.
fn original_timestamp(record: &Record<'_>) -> Option<i64> {
    let wanted = ORIGINAL_TIMESTAMP_HEADER.as_bytes();
    let (_, value) = record.headers.iter().rfind(|(name, _)| *name == wanted)?;
    retention::parse_original_timestamp((*value)?)
}

/// Returns for each span the offset of its first record at or after `time_ms`, or its end if it has
/// no such record.
fn first_offsets(
    client: &BaseConsumer<QuietContext>,
    topic: &str,
    spans: &[PartitionSpan],
    time_ms: i64,
) -> Result<Vec<i64>, KafkaError> {
    if spans.is_empty() {
        return Ok(Vec::new());
    }

    // `offsets_for_times` takes timestamps in place of offsets, and negative values have special
    // meanings.
    let mut wanted = TopicPartitionList::new();
    for span in spans {
        wanted.add_partition_offset(
            topic,
            span.partition.cast_signed(),
            Offset::Offset(time_ms.max(0)),
        )?;
    }
    let found = client.offsets_for_times(wanted, REQUEST_TIMEOUT)?;

    let first_offset = |span: &PartitionSpan| {
        let partition = found.find_partition(topic, span.partition.cast_signed());
        match partition.map(|it| it.offset()) {
            Some(Offset::Offset(first)) => first.max(span.start).min(span.end),
            _ => span.end,
        }
    };
    Ok(spans.iter().map(first_offset).collect())
}

/// Starts to renew login tokens, and waits for the first. Returns `None` if the sink does not use
/// tokens.
async fn start_token_renewal(
    config: &KafkaConfig,
    client_id: &str,
) -> Result<Option<Arc<LoginRenewal>>, Failure> {
    // `LoginRenewal` also watches password files. Do not start it for those, because the wait below
    // would last until the file changes.
    if config.tokens.is_none() {
        return Ok(None);
    }
    let Some(renewal) = LoginRenewal::start(config, client_id) else { return Ok(None) };
    // The first update is either a token or the failure to obtain one.
    renewal.subscribe().changed().await.ok();
    match renewal.failure() {
        Some(failure) => Err(failure),
        None => Ok(Some(Arc::new(renewal))),
    }
}

/// Creates a consumer, and gives it the current login token if there is one.
fn consumer(
    properties: &ClientConfig,
    login: Option<&LoginRenewal>,
) -> Result<BaseConsumer<QuietContext>, Failure> {
    let client: BaseConsumer<QuietContext> =
        BaseConsumer::from_config_and_context(properties, QuietContext)
            .map_err(|error| error::client_creation_failed(&error))?;
    if let Some(login) = login {
        login.subscribe().borrow().apply_to(client.client());
    }
    Ok(client)
}

fn no_response(error_context: &ErrorContext, error: &KafkaError) -> Failure {
    let code = error::code(error);
    Failure::transient(format!("brokers `{}` are not responding: {code}", error_context.brokers))
        .code(error::name(code))
}

/// Whether a consumer error ends the read. librdkafka retries after all others. Denied access to
/// the consumer group is harmless, because no group is used.
fn is_permanent(code: Code) -> bool {
    matches!(code, Code::TopicAuthorizationFailed | Code::UnknownPartition)
        || error::is_missing(code)
}
