//! Reads complete Kafka records, with their values and all headers. `pgoutbox trace` reads a single
//! record. `pgoutbox verify --migration` reads a sample of each topic's newest records, to compare
//! what Debezium has written with what the relay would send.

use std::sync::Arc;

use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_sink::RecordOffset;
use rdkafka::consumer::BaseConsumer;
use rdkafka::error::KafkaError;
use rdkafka::message::{BorrowedMessage, Message};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::{MAX_BATCH_RECORDS, PartitionSpan, TopicLogs, consumer, first_offsets};
use crate::admin::QuietContext;
use crate::cluster::run_blocking;
use crate::{error, fetch};

/// Records are passed to the caller in batches. A batch ends with the record that takes it to this
/// size or beyond.
const BATCH_BYTES: usize = 4 << 20;

/// Which records to read. Times are milliseconds since 1970.
#[derive(Clone, Copy, Debug)]
pub struct SampleRange {
    /// The inclusive start of the time range, if it has one.
    pub since: Option<i64>,
    /// The exclusive end of the time range, if it has one.
    pub until: Option<i64>,
    /// The most records to read per partition. The newest ones within the time range are chosen.
    pub count: u32,
}

#[derive(Clone, Debug, Default)]
pub struct WholeRecord {
    pub partition: u32,
    pub offset: i64,
    pub key: Option<Vec<u8>>,
    pub value: Option<Vec<u8>>,
    pub headers: Vec<(String, Option<Vec<u8>>)>,
}

/// A topic's name with some of its records, or with the reason why it cannot be read.
type Batch = (Arc<str>, Result<Vec<WholeRecord>, Failure>);

impl TopicLogs {
    /// Reads the topics in turn, and continues after one that cannot be read. Stops when the
    /// receiver is dropped.
    pub fn sample(&self, topics: Vec<String>, range: SampleRange) -> mpsc::Receiver<Batch> {
        let (sender, batches) = mpsc::channel(1);
        let mut this = self.clone();
        // A topic's last fetch finds no more records, so the broker holds it for this long. The
        // next topic waits behind that fetch, so the time is kept short.
        this.properties.set("fetch.wait.max.ms", "10");

        spawn_blocking(move || {
            let mut reusable_client = None;
            for topic in topics.into_iter().map(Arc::<str>::from) {
                let send = |batch| sender.blocking_send((Arc::clone(&topic), batch)).is_ok();
                // A client that has failed is replaced, since it may have queued more errors.
                let client = match reusable_client.take() {
                    Some(client) => Ok(client),
                    None => consumer(&this.properties, this.login.as_deref()),
                };
                let read = client.and_then(|client| {
                    this.sample_topic(&client, &topic, range, |records| send(Ok(records)))?;
                    Ok(client)
                });
                match read {
                    Ok(client) => reusable_client = Some(client),
                    Err(failure) => {
                        send(Err(failure));
                    }
                }
                if sender.is_closed() {
                    break;
                }
            }
        });
        batches
    }

    /// Returns the record at this partition and offset, if the topic still has it.
    #[boxed]
    pub async fn record(
        &self,
        topic: &str,
        location: RecordOffset,
    ) -> Result<Option<WholeRecord>, Failure> {
        let offset = location.offset.cast_signed();
        let spans = self.spans(topic, /* since */ None).await?;
        let mut spans = spans.into_iter();
        let Some(span) = spans.find(|span| {
            span.partition == location.partition && (span.start..span.end).contains(&offset)
        }) else {
            return Ok(None);
        };

        let this = self.clone();
        let topic = topic.to_owned();
        let span = PartitionSpan { start: offset, end: offset + 1, ..span };
        run_blocking(move || {
            let mut found = None;
            let client = consumer(&this.properties, this.login.as_deref())?;
            this.await_transactions(&client, &topic, &[span])?;
            // The closure returns `false` to stop reading after the first record.
            this.each_message(&client, &topic, &[span], |message| {
                found = Some(WholeRecord::of(message));
                false
            })?;
            Ok(found.filter(|record| record.offset == offset))
        })
        .await
    }

    /// Reads one topic's sample, and passes it in batches to `send`, which returns whether to
    /// continue.
    fn sample_topic(
        &self,
        client: &BaseConsumer<QuietContext>,
        topic: &str,
        range: SampleRange,
        send: impl Fn(Vec<WholeRecord>) -> bool,
    ) -> Result<(), Failure> {
        let spans = self.newest_spans(client, topic, range);
        let spans = spans.map_err(|error| self.unreadable(topic, error::code(&error)))?;

        let mut batch = Vec::new();
        let mut bytes = 0;
        self.each_message(client, topic, &spans, |message| {
            // Timestamps need not ascend with offsets, so a span can include records outside the
            // time range. They are skipped.
            if message.timestamp().to_millis().is_some_and(|time| !range.contains(time)) {
                return true;
            }
            let record = WholeRecord::of(message);
            bytes += record.size();
            batch.push(record);
            if batch.len() < MAX_BATCH_RECORDS && bytes < BATCH_BYTES {
                return true;
            }
            bytes = 0;
            send(std::mem::take(&mut batch))
        })?;
        send(batch);
        Ok(())
    }

    /// Returns the last `range.count` offsets of each partition within the time range.
    fn newest_spans(
        &self,
        client: &BaseConsumer<QuietContext>,
        topic: &str,
        range: SampleRange,
    ) -> Result<Vec<PartitionSpan>, KafkaError> {
        let mut spans = self.fetch_spans(client, topic, range.since)?;
        if let Some(until) = range.until {
            // Each span ends at its first record at or after `until`.
            let ends = first_offsets(client, topic, &spans, until)?;
            for (span, end) in spans.iter_mut().zip(ends) {
                span.end = end;
            }
        }
        for span in &mut spans {
            span.start = span.start.max(span.end - i64::from(range.count));
        }
        Ok(spans)
    }
}

impl SampleRange {
    fn contains(self, time: i64) -> bool {
        self.since.is_none_or(|since| time >= since) && self.until.is_none_or(|until| time < until)
    }
}

impl WholeRecord {
    /// Returns the value of the last header with this name, like Java's `lastHeader`. The result is
    /// `None` if there is no such header, and `Some(None)` if its value is null.
    pub fn header(&self, name: &str) -> Option<Option<&[u8]>> {
        self.headers.iter().rfind(|(other, _)| other == name).map(|(_, value)| value.as_deref())
    }

    fn of(message: &BorrowedMessage<'_>) -> Self {
        let headers = fetch::content(message).headers.into_iter().map(|(name, value)| {
            (String::from_utf8_lossy(name).into_owned(), value.map(<[u8]>::to_vec))
        });
        Self {
            partition: message.partition().cast_unsigned(),
            offset: message.offset(),
            key: message.key().map(<[u8]>::to_vec),
            value: message.payload().map(<[u8]>::to_vec),
            headers: headers.collect(),
        }
    }

    fn size(&self) -> usize {
        let length = |bytes: &Option<Vec<u8>>| bytes.as_ref().map_or(0, Vec::len);
        let headers = self.headers.iter().map(|(name, value)| name.len() + length(value));
        length(&self.key) + length(&self.value) + headers.sum::<usize>()
    }
}
