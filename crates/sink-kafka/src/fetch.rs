//! Fetches the committed records of partitions, without any consumer group.
//!
//! This calls librdkafka directly, because rdkafka's consumer does not suit the relay:
//!
//! - It needs a group, whose lookup makes the brokers create their offsets topic.
//! - It does not say which partition an error concerns, or at which offset a partition has ended.
//! - It panics if another producer has written a header whose name is not UTF-8.

#![expect(unsafe_code, reason = "rdkafka does not offer librdkafka's consumer without a group")]

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ffi::{CStr, CString, c_void};
use std::marker::PhantomData;
use std::ptr::{self, NonNull};
use std::slice;
use std::time::Duration;

use rdkafka::bindings as native;
use rdkafka::config::ClientConfig;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::message::BorrowedMessage;

use super::admin::{self, Reader};
use super::tails::Record;

/// librdkafka's `RD_KAFKA_OFFSET_END`.
const END_OFFSET: i64 = -1;

/// Returns the properties of a client for a [`Fetcher`], given those that all clients share.
pub(super) fn properties(client: &ClientConfig) -> ClientConfig {
    let mut properties = client.clone();
    properties
        .remove("group.id")
        .set("allow.auto.create.topics", "false")
        .set("isolation.level", "read_committed")
        .set("enable.auto.commit", "false")
        .set("enable.auto.offset.store", "false")
        .set("enable.partition.eof", "true")
        // Records that are deleted or truncated during a read must not be skipped silently.
        .set("auto.offset.reset", "error")
        // The defaults would delay the end of a partition, and each refill of the queue.
        .set("fetch.wait.max.ms", "10")
        .set("fetch.queue.backoff.ms", "10")
        .set("queued.max.messages.kbytes", "16384");
    properties
}

/// A partition to fetch.
#[derive(Clone, Copy, Debug)]
pub(super) struct FetchStart<'a> {
    pub(super) topic: &'a str,
    pub(super) partition: i32,
    /// With `None`, the fetch starts at the partition's end.
    pub(super) offset: Option<u64>,
}

/// What has arrived for one partition.
#[derive(Debug)]
pub(super) enum Fetched<'a> {
    Record {
        offset: u64,
        record: Record<'a>,
    },
    /// Nothing is readable at this offset yet. That is either the partition's end, or the start of
    /// an open transaction.
    End {
        offset: u64,
    },
    /// Records may be missing from here on.
    Error(Code),
}

/// Fetches some partitions until it is dropped. Each is known by its index in the list that
/// [`Fetcher::start`] was given.
pub(super) struct Fetcher<'a> {
    queue: *mut native::rd_kafka_queue_t,
    topics: HashMap<CString, FetchedTopic>,
    /// The topic's handle and the number of each partition, or `None` once it is stopped.
    partitions: Vec<Option<(NonNull<native::rd_kafka_topic_t>, i32)>>,
    /// The client must outlive the queue and the topics' handles.
    client: PhantomData<&'a Reader>,
}

struct FetchedTopic {
    handle: NonNull<native::rd_kafka_topic_t>,
    /// The index of each partition, by its number.
    indexes: HashMap<i32, usize>,
}

impl<'a> Fetcher<'a> {
    /// Starts to fetch distinct partitions, with a client that has these [`properties`].
    pub(super) fn start(client: &'a Reader, starts: &[FetchStart<'_>]) -> Result<Self, Code> {
        // A client that does not know the leaders yet would find them only after a backoff.
        admin::look_up_topics(client.client(), starts.iter().map(|start| start.topic));

        let client = client.client().native_ptr();
        // SAFETY: the client is valid. `drop` destroys the queue.
        let queue = unsafe { native::rd_kafka_queue_new(client) };
        let mut fetcher =
            Self { queue, topics: HashMap::new(), partitions: Vec::new(), client: PhantomData };

        for start in starts {
            let name = CString::new(start.topic).map_err(|_| Code::InvalidTopic)?;
            let topic = match fetcher.topics.entry(name) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => {
                    let name = new.key().as_ptr();
                    // SAFETY: the client and the name are valid, and a null configuration selects
                    // the client's. `drop` destroys the handle.
                    let handle =
                        unsafe { native::rd_kafka_topic_new(client, name, ptr::null_mut()) };
                    let handle = NonNull::new(handle).ok_or(Code::InvalidTopic)?;
                    new.insert(FetchedTopic { handle, indexes: HashMap::new() })
                }
            };

            let handle = topic.handle.as_ptr();
            let offset = start.offset.map_or(END_OFFSET, u64::cast_signed);
            // SAFETY: the handle and the queue are valid until the partition is stopped.
            let result = unsafe {
                native::rd_kafka_consume_start_queue(handle, start.partition, offset, queue)
            };
            if result != 0 {
                return Err(Code::InvalidArgument);
            }
            topic.indexes.insert(start.partition, fetcher.partitions.len());
            fetcher.partitions.push(Some((topic.handle, start.partition)));
        }
        Ok(fetcher)
    }

    /// Waits for what arrives next, and passes it to `visit` with its partition's index. Each
    /// partition's arrivals are in order. Returns `None` if nothing has arrived.
    pub(super) fn poll<T>(
        &self,
        timeout: Duration,
        visit: impl FnOnce(usize, Fetched<'_>) -> T,
    ) -> Option<T> {
        let timeout_ms = i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX);
        // SAFETY: the queue is valid.
        let event = unsafe { native::rd_kafka_queue_poll(self.queue, timeout_ms) };
        let event = Event(NonNull::new(event)?);
        let (index, error_offset) = self.locate(&event)?;
        Some(visit(index, event.content(error_offset)))
    }

    /// Returns the index of the event's partition, and the offset that an error concerns.
    fn locate(&self, event: &Event) -> Option<(usize, i64)> {
        // SAFETY: the event is valid. The result is null or ours, and has a topic's name, which is
        // not used after the result is destroyed.
        unsafe {
            let place = native::rd_kafka_event_topic_partition(event.0.as_ptr());
            let found = place.as_ref()?;
            let topic = self.topics.get(CStr::from_ptr(found.topic));
            let partition = found.partition;
            let offset = found.offset;
            native::rd_kafka_topic_partition_destroy(place);
            Some((*topic?.indexes.get(&partition)?, offset))
        }
    }

    /// Stops fetching one partition.
    pub(super) fn stop(&mut self, index: usize) {
        if let Some((topic, partition)) = self.partitions.get_mut(index).and_then(Option::take) {
            // SAFETY: the handle is valid, and the partition was started and not stopped since.
            unsafe { native::rd_kafka_consume_stop(topic.as_ptr(), partition) };
        }
    }
}

impl Drop for Fetcher<'_> {
    fn drop(&mut self) {
        for index in 0..self.partitions.len() {
            self.stop(index);
        }
        // SAFETY: all partitions are stopped, and nothing uses the queue or the handles again.
        unsafe {
            native::rd_kafka_queue_destroy(self.queue);
            for topic in self.topics.values() {
                native::rd_kafka_topic_destroy(topic.handle.as_ptr());
            }
        }
    }
}

/// An event from librdkafka's queue, which owns the bytes of its record.
struct Event(NonNull<native::rd_kafka_event_t>);

impl Event {
    /// Call this only once, because librdkafka hands out a record only once.
    fn content(&self, error_offset: i64) -> Fetched<'_> {
        let event = self.0.as_ptr();
        // SAFETY: the event is valid.
        let code = Code::from(unsafe { native::rd_kafka_event_error(event) });
        // SAFETY: the event is valid, and its message lives as long as it does.
        let message = unsafe { native::rd_kafka_event_message_next(event).as_ref() };
        match (code, message) {
            (Code::NoError, Some(message)) => Fetched::Record {
                offset: u64::try_from(message.offset).unwrap_or_default(),
                // SAFETY: the message is librdkafka's, and the record borrows from the event.
                record: unsafe { record(message) },
            },
            (Code::PartitionEOF, _) => {
                Fetched::End { offset: u64::try_from(error_offset).unwrap_or_default() }
            }
            (code, _) => Fetched::Error(code),
        }
    }
}

impl Drop for Event {
    fn drop(&mut self) {
        // SAFETY: the event is ours, and nothing borrows from it any longer.
        unsafe { native::rd_kafka_event_destroy(self.0.as_ptr()) };
    }
}

/// Returns the content of a message from rdkafka's consumer, whose own accessor for headers panics
/// on a name that is not UTF-8.
pub(super) fn content<'a>(message: &'a BorrowedMessage<'_>) -> Record<'a> {
    // SAFETY: the pointer refers to a message of librdkafka for as long as `message` is borrowed.
    unsafe { record(&*message.ptr()) }
}

/// Returns the content of a message. Headers that cannot be parsed are left out.
///
/// # Safety
///
/// `message` must be a fetched message of librdkafka.
unsafe fn record(message: &native::rd_kafka_message_t) -> Record<'_> {
    // SAFETY: everything that these calls return lives as long as the message.
    unsafe {
        let mut kind = native::rd_kafka_timestamp_type_t::RD_KAFKA_TIMESTAMP_NOT_AVAILABLE;
        let timestamp_ms = native::rd_kafka_message_timestamp(message, &raw mut kind);
        let is_from_producer =
            matches!(kind, native::rd_kafka_timestamp_type_t::RD_KAFKA_TIMESTAMP_CREATE_TIME);

        let mut headers = Vec::new();
        let mut list = ptr::null_mut();
        let result = native::rd_kafka_message_headers(message, &raw mut list);
        let has_headers = Code::from(result) == Code::NoError;
        let count = if has_headers { native::rd_kafka_header_cnt(list) } else { 0 };
        for index in 0..count {
            let mut name = ptr::null();
            let mut value = ptr::null();
            let mut length = 0;
            let result = native::rd_kafka_header_get_all(
                list,
                index,
                &raw mut name,
                &raw mut value,
                &raw mut length,
            );
            if Code::from(result) == Code::NoError {
                headers.push((CStr::from_ptr(name).to_bytes(), nullable_bytes(value, length)));
            }
        }

        Record {
            key: nullable_bytes(message.key, message.key_len),
            value: nullable_bytes(message.payload, message.len),
            headers,
            timestamp_ms: is_from_producer.then_some(timestamp_ms),
        }
    }
}

/// # Safety
///
/// `start` must be null, or point to `length` bytes that stay valid for `'a`.
unsafe fn nullable_bytes<'a>(start: *const c_void, length: usize) -> Option<&'a [u8]> {
    if start.is_null() {
        return None;
    }
    // SAFETY: the caller guarantees this.
    Some(unsafe { slice::from_raw_parts(start.cast(), length) })
}
