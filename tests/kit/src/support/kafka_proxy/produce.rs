//! Parses and builds Produce requests and responses for the tests' Kafka proxy, with any number of
//! topics and partitions. A message is passed without the size prefix of its frame. An unexpected
//! layout causes a panic.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use bytes::{Buf, BufMut};
use rdkafka::types::RDKafkaErrorCode as Code;

/// The versions of Produce that this module knows.
pub(super) const VERSIONS: RangeInclusive<i16> = 5..=10;

// These are byte positions in a record batch. The CRC covers everything from the attributes on.
const CRC_OFFSET: usize = 17;
const ATTRIBUTES_OFFSET: usize = 21;
const PRODUCER_ID_OFFSET: usize = 43;
const RECORD_COUNT_OFFSET: usize = 57;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TopicPartition {
    pub(super) topic: String,
    pub(super) index: i32,
}

pub(super) struct ProduceRequest {
    pub(super) version: Version,
    correlation_id: i32,
    pub(super) timeout_ms: i32,
    /// Everything that precedes the topics.
    header: Vec<u8>,
    /// A request has at most one batch per partition.
    pub(super) batches: Vec<Batch>,
}

/// The record batch that a request has for one partition.
pub(super) struct Batch {
    pub(super) partition: TopicPartition,
    bytes: Vec<u8>,
}

pub(super) struct ProduceResponse {
    version: Version,
    correlation_id: i32,
    pub(super) entries: Vec<Entry>,
    pub(super) throttle_time_ms: i32,
    /// The tagged fields that end the response. They can hold the addresses of new leaders.
    tags: Vec<u8>,
}

/// What a response says about one partition's batch.
#[derive(Clone)]
pub(super) struct Entry {
    pub(super) partition: TopicPartition,
    error_code: i16,
    pub(super) base_offset: i64,
    /// The encoded fields that follow the base offset.
    other_fields: Vec<u8>,
}

/// A version of Produce, which decides how fields are encoded.
#[derive(Clone, Copy)]
pub(super) struct Version(i16);

impl ProduceRequest {
    pub(super) fn parse(request: &[u8]) -> Self {
        let mut fields = request;
        let _api_key = fields.get_i16();
        let version = Version(fields.get_i16());
        assert!(VERSIONS.contains(&version.0), "unsupported Produce version {}", version.0);
        let correlation_id = fields.get_i32();
        // The client ID has a length of two bytes even in the flexible versions.
        let client_id_length = usize::try_from(fields.get_i16()).unwrap_or(0);
        fields.advance(client_id_length);
        version.skip_tags(&mut fields);
        let _transactional_id = version.get_string(&mut fields);
        let _acks = fields.get_i16();
        let timeout_ms = fields.get_i32();
        let header = request[..request.len() - fields.len()].to_vec();

        let batches = version.get_topics(&mut fields, |partition, fields| {
            let size = version.get_length(fields);
            let bytes = fields.copy_to_bytes(size).to_vec();
            version.skip_tags(fields);
            Batch { partition, bytes }
        });
        version.skip_tags(&mut fields);

        assert!(fields.is_empty(), "{} bytes follow the request", fields.len());
        let partitions = BTreeSet::from_iter(batches.iter().map(|batch| &batch.partition));
        assert_eq!(partitions.len(), batches.len(), "a partition has several batches");
        Self { version, correlation_id, timeout_ms, header, batches }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let version = self.version;
        let mut request = self.header.clone();
        let partitions = self.batches.iter().map(|batch| {
            let mut fields = Vec::new();
            version.put_length(&mut fields, batch.bytes.len());
            fields.put_slice(&batch.bytes);
            version.put_no_tags(&mut fields);
            (&batch.partition, fields)
        });
        version.put_topics(&mut request, &Vec::from_iter(partitions));
        version.put_no_tags(&mut request);
        request
    }

    /// Returns a response to this request that has no entries yet.
    pub(super) fn empty_response(&self) -> ProduceResponse {
        let mut tags = Vec::new();
        self.version.put_no_tags(&mut tags);
        ProduceResponse {
            version: self.version,
            correlation_id: self.correlation_id,
            entries: Vec::new(),
            throttle_time_ms: 0,
            tags,
        }
    }
}

impl Batch {
    pub(super) fn record_count(&self) -> usize {
        let mut field = &self.bytes[RECORD_COUNT_OFFSET..];
        field.get_u32() as usize
    }

    /// Whether the records have this text. They must not be compressed.
    pub(super) fn contains(&self, text: &str) -> bool {
        self.bytes.windows(text.len()).any(|window| window == text.as_bytes())
    }

    /// Sets the highest byte of the producer ID, which gives an ID that the broker has not assigned
    /// to anyone.
    pub(super) fn change_producer_id(&mut self) {
        self.bytes[PRODUCER_ID_OFFSET] = 1;
        let crc = crc32c(&self.bytes[ATTRIBUTES_OFFSET..]);
        self.bytes[CRC_OFFSET..ATTRIBUTES_OFFSET].copy_from_slice(&crc.to_be_bytes());
    }
}

impl ProduceResponse {
    /// Parses a response. The caller passes the request's `version`, because a response does not
    /// state its own.
    pub(super) fn parse(response: &[u8], version: Version) -> Self {
        let mut fields = response;
        let correlation_id = fields.get_i32();
        version.skip_tags(&mut fields);
        let entries = version
            .get_topics(&mut fields, |partition, fields| Entry::parse(partition, fields, version));
        let throttle_time_ms = fields.get_i32();
        Self { version, correlation_id, entries, throttle_time_ms, tags: fields.to_vec() }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut response = self.encode_header_and_topics();
        response.put_i32(self.throttle_time_ms);
        response.put_slice(&self.tags);
        response
    }

    /// Encodes the response only up to the base offset of its last entry.
    pub(super) fn encode_up_to_last_offset(&self) -> Vec<u8> {
        let mut omitted = self.entries.last().unwrap().other_fields.clone();
        // The last topic ends with tagged fields.
        self.version.put_no_tags(&mut omitted);

        let mut response = self.encode_header_and_topics();
        response.truncate(response.len() - omitted.len());
        response
    }

    /// Adds an entry with the error `code`. With `NoError`, it claims that the batch was written at
    /// offset 0.
    pub(super) fn add_entry(&mut self, partition: TopicPartition, code: Code) {
        let mut other_fields: Vec<u8> = Vec::new();
        other_fields.put_i64(-1); // The log append time.
        other_fields.put_i64(-1); // The log start offset.
        if self.version.has_record_errors() {
            self.version.put_length(&mut other_fields, 0); // The number of record errors.
            self.version.put_string(&mut other_fields, ""); // The error message.
        }
        self.version.put_no_tags(&mut other_fields);

        let base_offset = if code == Code::NoError { 0 } else { -1 };
        self.entries.push(Entry { partition, error_code: code as i16, base_offset, other_fields });
    }

    /// Sorts the entries by topic and partition, so that each topic is listed once.
    pub(super) fn sort_entries(&mut self) {
        self.entries.sort_by(|left, right| left.partition.cmp(&right.partition));
    }

    /// Whether some entries have an error, and others do not.
    pub(super) fn is_partial_failure(&self) -> bool {
        let is_success = |entry: &Entry| entry.error_code == Code::NoError as i16;
        self.entries.iter().any(is_success) && !self.entries.iter().all(is_success)
    }

    fn encode_header_and_topics(&self) -> Vec<u8> {
        let mut response: Vec<u8> = Vec::new();
        response.put_i32(self.correlation_id);
        self.version.put_no_tags(&mut response);
        let partitions = self.entries.iter().map(|entry| {
            let mut fields: Vec<u8> = Vec::new();
            fields.put_i16(entry.error_code);
            fields.put_i64(entry.base_offset);
            fields.put_slice(&entry.other_fields);
            (&entry.partition, fields)
        });
        self.version.put_topics(&mut response, &Vec::from_iter(partitions));
        response
    }
}

impl Entry {
    /// Reads the fields that follow the partition's index.
    fn parse(partition: TopicPartition, fields: &mut &[u8], version: Version) -> Self {
        let error_code = fields.get_i16();
        let base_offset = fields.get_i64();

        let after_offset = *fields;
        let _log_append_time = fields.get_i64();
        let _log_start_offset = fields.get_i64();
        if version.has_record_errors() {
            for _ in 0..version.get_length(fields) {
                let _record_index = fields.get_i32();
                let _record_error_message = version.get_string(fields);
                version.skip_tags(fields);
            }
            let _error_message = version.get_string(fields);
        }
        version.skip_tags(fields);
        let other_fields = after_offset[..after_offset.len() - fields.len()].to_vec();

        Self { partition, error_code, base_offset, other_fields }
    }
}

impl Version {
    fn has_record_errors(self) -> bool {
        self.0 >= 8
    }

    /// In a *flexible* version, a length is stored plus one as a variable-length integer, and each
    /// structure ends with tagged fields.
    fn is_flexible(self) -> bool {
        self.0 >= 9
    }

    /// Reads an array of topics, each with an array of partitions. `get_partition` reads the fields
    /// that follow a partition's index.
    fn get_topics<T>(
        self,
        fields: &mut &[u8],
        get_partition: impl Fn(TopicPartition, &mut &[u8]) -> T,
    ) -> Vec<T> {
        let mut partitions = Vec::new();
        for _ in 0..self.get_length(fields) {
            let topic = self.get_string(fields);
            for _ in 0..self.get_length(fields) {
                let partition = TopicPartition { topic: topic.clone(), index: fields.get_i32() };
                partitions.push(get_partition(partition, fields));
            }
            self.skip_tags(fields);
        }
        partitions
    }

    /// Writes an array of topics, in which neighboring partitions of one topic share an element.
    /// Each partition comes with the encoded fields that follow its index.
    fn put_topics(self, message: &mut Vec<u8>, partitions: &[(&TopicPartition, Vec<u8>)]) {
        let topics =
            Vec::from_iter(partitions.chunk_by(|(left, _), (right, _)| left.topic == right.topic));
        self.put_length(message, topics.len());
        for partitions_of_topic in topics {
            let (first, _) = &partitions_of_topic[0];
            self.put_string(message, &first.topic);
            self.put_length(message, partitions_of_topic.len());
            for (partition, fields) in partitions_of_topic {
                message.put_i32(partition.index);
                message.put_slice(fields);
            }
            self.put_no_tags(message);
        }
    }

    /// Reads the length of an array or of a record batch. A null value counts as empty.
    fn get_length(self, fields: &mut &[u8]) -> usize {
        if self.is_flexible() {
            get_varint(fields).saturating_sub(1)
        } else {
            usize::try_from(fields.get_i32()).unwrap_or(0)
        }
    }

    fn put_length(self, message: &mut Vec<u8>, length: usize) {
        if self.is_flexible() {
            put_varint(message, length + 1);
        } else {
            message.put_i32(length.try_into().unwrap());
        }
    }

    /// Reads a string. A null string is returned as an empty one.
    fn get_string(self, fields: &mut &[u8]) -> String {
        let length = if self.is_flexible() {
            self.get_length(fields)
        } else {
            usize::try_from(fields.get_i16()).unwrap_or(0)
        };
        String::from_utf8(fields.copy_to_bytes(length).to_vec()).unwrap()
    }

    fn put_string(self, message: &mut Vec<u8>, text: &str) {
        if self.is_flexible() {
            self.put_length(message, text.len());
        } else {
            message.put_i16(text.len().try_into().unwrap());
        }
        message.put_slice(text.as_bytes());
    }

    fn skip_tags(self, fields: &mut &[u8]) {
        let tag_count = if self.is_flexible() { get_varint(fields) } else { 0 };
        for _ in 0..tag_count {
            let _tag = get_varint(fields);
            let size = get_varint(fields);
            fields.advance(size);
        }
    }

    fn put_no_tags(self, message: &mut Vec<u8>) {
        if self.is_flexible() {
            put_varint(message, 0);
        }
    }
}

/// Reads a variable-length integer. Each byte holds seven bits, the lowest first, and its top bit
/// says whether another follows.
fn get_varint(fields: &mut &[u8]) -> usize {
    let mut value = 0;
    let mut shift = 0;
    loop {
        let byte = fields.get_u8();
        value |= usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return value;
        }
        shift += 7;
    }
}

fn put_varint(message: &mut Vec<u8>, mut value: usize) {
    while value >= 0x80 {
        message.put_u8(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    message.put_u8(value.to_le_bytes()[0]);
}

fn crc32c(bytes: &[u8]) -> u32 {
    const REVERSED_POLYNOMIAL: u32 = 0x82f6_3b78;
    let mut crc = u32::MAX;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            let has_carry = crc & 1 == 1;
            crc >>= 1;
            if has_carry {
                crc ^= REVERSED_POLYNOMIAL;
            }
        }
    }
    !crc
}
