//! Consumes every record of a test's Kafka topics, so that the test can check what a relay has
//! delivered.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::KafkaResult;
use rdkafka::message::{BorrowedMessage, Headers, Message};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use tokio::time::Instant;

use super::{Topics, WaitTimer};

/// How long one request for metadata or watermarks may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How often to check for new partitions. Each check fetches the metadata of all tests' topics.
const DISCOVERY_INTERVAL: Duration = Duration::from_millis(500);

/// The header that has a record's original timestamp, if the relay has replaced it with the send
/// time.
pub const ORIGINAL_TIMESTAMP_HEADER: &str = "pgoutbox-timestamp";

/// One consumed record. A null key, value or header value is `None`, which distinguishes it from an
/// empty one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub topic: String,
    pub partition: i32,
    pub offset: i64,
    pub key: Option<Vec<u8>>,
    pub value: Option<Vec<u8>>,
    pub headers: Vec<(String, Option<Vec<u8>>)>,
    /// Milliseconds since 1970.
    pub timestamp: Option<i64>,
}

impl Record {
    /// The text of the first header with this name.
    pub fn header(&self, name: &str) -> Option<&str> {
        let (_, value) = self.headers.iter().find(|(header, _)| header == name)?;
        std::str::from_utf8(value.as_deref()?).ok()
    }

    /// The time in [`ORIGINAL_TIMESTAMP_HEADER`], if the record has that header.
    pub fn original_timestamp(&self) -> Option<i64> {
        self.header(ORIGINAL_TIMESTAMP_HEADER).map(|text| text.parse().unwrap())
    }

    pub fn text(&self) -> &str {
        std::str::from_utf8(self.value.as_deref().expect("a value")).unwrap()
    }
}

/// Returns the values that a deduplicating consumer sees: the text of the first record with each
/// `id` header. The order is meaningful only within one partition.
pub fn deduplicated_texts(records: &[Record]) -> Vec<&str> {
    let mut seen = HashSet::new();
    records
        .iter()
        .filter(|record| seen.insert(record.header("id").expect("an id")))
        .map(Record::text)
        .collect()
}

/// Reads all topics with a given prefix, including those that are created later. It starts at
/// offset 0.
///
/// Reading blocks the test's thread, but the tasks that the test has spawned keep running.
pub struct Reader {
    config: ClientConfig,
    consumer: BaseConsumer,
    /// A separate client for end offsets. On `consumer`, each such request would wait half a
    /// second behind a fetch.
    watermark_client: BaseConsumer,
    prefix: String,
    /// The next offset to read, by topic and partition.
    next_offsets: HashMap<(String, i32), i64>,
    records: Vec<Record>,
    /// When `read_until` last checked for new partitions, or `None` before the first check.
    last_discovery: Option<Instant>,
}

impl Reader {
    pub fn new(topics: &Topics) -> Self {
        let mut config = ClientConfig::new();
        config
            .set("bootstrap.servers", topics.brokers())
            // librdkafka requires a group ID, but the reader assigns its partitions itself and
            // joins no group.
            .set("group.id", "pgoutbox-tests")
            .set("enable.auto.commit", "false")
            .set("isolation.level", "read_committed")
            .set("topic.metadata.refresh.interval.ms", "1000")
            .set("allow.auto.create.topics", "false");
        Self {
            consumer: config.create().unwrap(),
            watermark_client: config.create().unwrap(),
            config,
            prefix: topics.prefix().to_owned(),
            next_offsets: HashMap::new(),
            records: Vec::new(),
            last_discovery: None,
        }
    }

    /// Reads until `done` returns true for the records so far, and returns them.
    ///
    /// # Panics
    ///
    /// Panics with the description `what` if records stop arriving before that.
    pub fn read_until(&mut self, what: &str, mut done: impl FnMut(&[Record]) -> bool) -> &[Record] {
        // The number of records is the progress that keeps the wait from timing out.
        let mut timer = WaitTimer::new(what);
        while !done(&self.records) {
            let poll_timeout = timer.next_pause_for_progress(self.records.len());
            tokio::task::block_in_place(|| {
                if self.last_discovery.is_none_or(|at| at.elapsed() > DISCOVERY_INTERVAL) {
                    // An error is ignored, because the test may have stopped a broker on purpose.
                    let _ignored = self.discover_partitions();
                    self.last_discovery = Some(Instant::now());
                }
                self.poll(poll_timeout);
            });
        }
        &self.records
    }

    /// Reads until there are `count` records.
    pub fn read_count(&mut self, count: usize) -> &[Record] {
        let what = format!("{count} records of {}*", self.prefix);
        self.read_until(&what, |records| records.len() >= count)
    }

    /// Reads up to the current end of every partition, and returns all records so far. This does
    /// not support Kafka transactions: it would wait in vain for the offset of a commit marker
    /// at the end of a partition.
    pub fn read_to_end(&mut self) -> &[Record] {
        let mut timer = WaitTimer::new("the ends of the topics");
        // A broker that has just restarted may not know its end offsets yet, so errors are retried.
        let ends = loop {
            match tokio::task::block_in_place(|| {
                self.discover_partitions().and_then(|()| self.end_offsets())
            }) {
                Ok(ends) => break ends,
                Err(error) => {
                    let poll_timeout = timer.next_pause_for_progress(error.to_string());
                    tokio::task::block_in_place(|| self.poll(poll_timeout));
                }
            }
        };

        let mut timer = WaitTimer::new("the last records of the topics");
        while ends.iter().any(|(partition, end)| self.next_offsets[partition] < *end) {
            let poll_timeout = timer.next_pause_for_progress(self.records.len());
            tokio::task::block_in_place(|| self.poll(poll_timeout));
        }
        &self.records
    }

    /// Removes and returns the records read so far, for callers that read too many to keep in
    /// memory.
    pub fn take(&mut self) -> Vec<Record> {
        std::mem::take(&mut self.records)
    }

    pub fn records(&self) -> &[Record] {
        &self.records
    }

    /// Reads at most one record.
    fn poll(&mut self, timeout: Duration) {
        let Some(polled) = self.consumer.poll(timeout) else { return };
        match polled {
            Ok(message) => {
                let record = to_record(&message);
                self.next_offsets
                    .insert((record.topic.clone(), record.partition), record.offset + 1);
                self.records.push(record);
            }
            // librdkafka retries automatically, and the caller's wait times out if that does not
            // help.
            Err(error) => eprintln!("reader: {error}"),
        }
    }

    /// Assigns to the consumer the partitions that have appeared since the last call.
    fn discover_partitions(&mut self) -> KafkaResult<()> {
        let all_topics = None;
        let metadata =
            self.consumer.fetch_metadata(all_topics, REQUEST_TIMEOUT).inspect_err(|_| {
                // The clients are replaced, because one that has received an empty broker list
                // never recovers.
                self.consumer = self.config.create().unwrap();
                self.watermark_client = self.config.create().unwrap();
            })?;

        for topic in metadata.topics().iter().filter(|t| t.name().starts_with(&self.prefix)) {
            for partition in topic.partitions() {
                self.next_offsets.entry((topic.name().to_owned(), partition.id())).or_insert(0);
            }
        }

        // The assignment is incomplete if there are new partitions, or if the consumer was
        // replaced.
        if self.consumer.assignment()?.count() < self.next_offsets.len() {
            let mut list = TopicPartitionList::new();
            for ((topic, partition), next) in &self.next_offsets {
                list.add_partition_offset(topic, *partition, Offset::Offset(*next)).unwrap();
            }
            self.consumer.assign(&list)?;
        }
        Ok(())
    }

    /// Returns the high watermark of each known `(topic, partition)`.
    fn end_offsets(&self) -> KafkaResult<Vec<((String, i32), i64)>> {
        let end = |(topic, partition): &(String, i32)| {
            let (_low, high) =
                self.watermark_client.fetch_watermarks(topic, *partition, REQUEST_TIMEOUT)?;
            Ok(((topic.clone(), *partition), high))
        };
        self.next_offsets.keys().map(end).collect()
    }
}

fn to_record(message: &BorrowedMessage<'_>) -> Record {
    let headers = message.headers().into_iter().flat_map(Headers::iter);
    Record {
        topic: message.topic().to_owned(),
        partition: message.partition(),
        offset: message.offset(),
        key: message.key().map(<[u8]>::to_vec),
        value: message.payload().map(<[u8]>::to_vec),
        headers: headers
            .map(|header| (header.key.to_owned(), header.value.map(<[u8]>::to_vec)))
            .collect(),
        timestamp: message.timestamp().to_millis(),
    }
}
