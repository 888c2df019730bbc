//! Parses and builds the Kafka messages that the tests' fault-injecting proxy needs, in the versions that librdkafka uses
//! with it. A message is passed without the size prefix of its frame. An unexpected layout causes a panic.

use std::io;

use bytes::{Buf, BufMut};
use rdkafka::types::RDKafkaErrorCode as Code;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};

// These are API keys.
pub(super) const PRODUCE: i16 = 0;
pub(super) const METADATA: i16 = 3;
pub(super) const SASL_HANDSHAKE: i16 = 17;
pub(super) const API_VERSIONS: i16 = 18;
pub(super) const DESCRIBE_CONFIGS: i16 = 32;
pub(super) const SASL_AUTHENTICATE: i16 = 36;

/// The proxy offers no later version, because those add record errors and variable-length integers.
const PRODUCE_VERSION: i16 = 7;

/// The resource type of a broker in `DescribeConfigs`.
const BROKER_RESOURCE: i8 = 4;

// These are byte positions in a record batch. The CRC covers everything from the attributes on.
const CRC_OFFSET: usize = 17;
const ATTRIBUTES_OFFSET: usize = 21;
const PRODUCER_ID_OFFSET: usize = 43;
const RECORD_COUNT_OFFSET: usize = 57;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TopicPartition {
    topic: String,
    index: i32,
}

/// A Produce request. librdkafka sends one record batch in each.
pub(super) struct ProduceRequest<'a> {
    pub(super) partition: TopicPartition,
    pub(super) timeout_ms: i32,
    /// Everything that precedes the record batch.
    header: &'a [u8],
    batch: &'a mut [u8],
}

impl<'a> ProduceRequest<'a> {
    pub(super) fn parse(request: &'a mut [u8]) -> Self {
        let mut fields: &[u8] = request;
        let _api_key = fields.get_i16();
        assert_eq!(fields.get_i16(), PRODUCE_VERSION);
        let _correlation_id = fields.get_i32();
        let _client_id = get_string(&mut fields);
        let _transactional_id = get_string(&mut fields);
        let _acks = fields.get_i16();
        let timeout_ms = fields.get_i32();
        assert_eq!(fields.get_i32(), 1, "the number of topics");
        let topic = get_string(&mut fields);
        assert_eq!(fields.get_i32(), 1, "the number of partitions");
        let index = fields.get_i32();
        let batch_size = fields.get_u32() as usize;

        let header_size = request.len() - batch_size;
        let (header, batch) = request.split_at_mut(header_size);
        Self { partition: TopicPartition { topic, index }, timeout_ms, header, batch }
    }

    pub(super) fn record_count(&self) -> usize {
        let mut field = &self.batch[RECORD_COUNT_OFFSET..];
        field.get_u32() as usize
    }

    /// Sets the highest byte of the producer ID, which gives an ID that the broker has not assigned to anyone.
    pub(super) fn change_producer_id(&mut self) {
        self.batch[PRODUCER_ID_OFFSET] = 1;
        let crc = crc32c(&self.batch[ATTRIBUTES_OFFSET..]);
        self.batch[CRC_OFFSET..ATTRIBUTES_OFFSET].copy_from_slice(&crc.to_be_bytes());
    }

    pub(super) fn error_response(&self, code: Code, throttle_time_ms: i32) -> Vec<u8> {
        let mut response = response_header(self.header);
        response.put_i32(1); // The number of topics.
        put_string(&mut response, &self.partition.topic);
        response.put_i32(1); // The number of partitions.
        response.put_i32(self.partition.index);
        response.put_i16(code as i16);
        response.put_i64(-1); // The base offset.
        response.put_i64(-1); // The log append time.
        response.put_i64(-1); // The log start offset.
        response.put_i32(throttle_time_ms);
        response
    }
}

pub(super) async fn read_frame(stream: &mut ReadHalf<'_>) -> io::Result<Vec<u8>> {
    let size = stream.read_u32().await?;
    let mut message = vec![0; size as usize];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub(super) async fn write_frame(stream: &mut WriteHalf<'_>, message: &[u8]) -> io::Result<()> {
    let mut frame: Vec<u8> = Vec::new();
    frame.put_u32(message.len().try_into().unwrap());
    frame.put_slice(message);
    stream.write_all(&frame).await
}

pub(super) fn api_key(mut request: &[u8]) -> i16 {
    request.get_i16()
}

/// Sets the base offset of a Produce response to -1, which means that the offsets of the records are unknown.
pub(super) fn hide_base_offset(response: &mut [u8]) {
    // The response ends with the base offset, the log append time, the log start offset and the throttle time.
    let start = response.len() - 3 * size_of::<i64>() - size_of::<i32>();
    let mut field = &mut response[start..];
    field.put_i64(-1);
}

/// Rewrites an `ApiVersions` response of version 3 so that it omits `hidden_api`, and limits the version of Produce.
pub(super) fn restrict_api_versions(mut response: &[u8], hidden_api: Option<i16>) -> Vec<u8> {
    let correlation_id = response.get_i32();
    assert_eq!(response.get_i16(), 0, "the error code");
    // A compact array starts with its length plus one, as a variable-length integer.
    let api_count = response.get_u8() - 1;
    assert!(api_count < 127, "the number of APIs must fit in one byte");

    let mut apis: Vec<u8> = Vec::new();
    let mut offered_count = 0;
    for _ in 0..api_count {
        let key = response.get_i16();
        let min_version = response.get_i16();
        let max_version = response.get_i16();
        let tagged_field_count = response.get_u8();
        if hidden_api == Some(key) {
            continue;
        }
        apis.put_i16(key);
        apis.put_i16(min_version);
        apis.put_i16(if key == PRODUCE { PRODUCE_VERSION } else { max_version });
        apis.put_u8(tagged_field_count);
        offered_count += 1;
    }

    let mut restricted: Vec<u8> = Vec::new();
    restricted.put_i32(correlation_id);
    restricted.put_i16(Code::NoError as i16);
    restricted.put_u8(offered_count + 1);
    restricted.put_slice(&apis);
    // The rest of the response is copied unchanged.
    restricted.put_slice(response);
    restricted
}

/// Overwrites the start of the cluster ID in a Metadata response of version 9 or later.
pub(super) fn overwrite_cluster_id(response: &mut [u8], prefix: &str) {
    let mut fields: &[u8] = response;
    let _correlation_id = fields.get_i32();
    assert_eq!(fields.get_u8(), 0, "the number of tagged fields");
    let _throttle_time_ms = fields.get_i32();
    // Skip the list of brokers.
    for _ in 0..get_compact_length(&mut fields) {
        let _broker_id = fields.get_i32();
        let host_length = get_compact_length(&mut fields);
        fields.advance(host_length);
        let _port = fields.get_i32();
        let rack_length = get_compact_length(&mut fields);
        fields.advance(rack_length);
        assert_eq!(fields.get_u8(), 0, "the number of tagged fields");
    }
    let id_length = get_compact_length(&mut fields);

    let start = response.len() - fields.len();
    let mut id = &mut response[start..start + id_length];
    id.put_slice(prefix.as_bytes());
}

/// Answers a `DescribeConfigs` request of version 1 as if the user lacked the `DescribeConfigs` ACL on the cluster.
/// Returns `None` if the request is not about a broker.
pub(super) fn deny_broker_settings(request: &[u8]) -> Option<Vec<u8>> {
    let mut fields = request;
    let _api_key = fields.get_i16();
    assert_eq!(fields.get_i16(), 1, "the version");
    let _correlation_id = fields.get_i32();
    let _client_id = get_string(&mut fields);
    let _resource_count = fields.get_i32();
    if fields.get_i8() != BROKER_RESOURCE {
        return None;
    }
    let broker_id = get_string(&mut fields);

    let mut response = response_header(request);
    response.put_i32(0); // The throttle time.
    response.put_i32(1); // The number of resources.
    response.put_i16(Code::ClusterAuthorizationFailed as i16);
    put_string(&mut response, "Cluster authorization failed.");
    response.put_i8(BROKER_RESOURCE);
    put_string(&mut response, &broker_id);
    response.put_i32(0); // The number of settings.
    Some(response)
}

/// Builds a `SaslHandshake` response that offers only the mechanism `PLAIN`.
pub(super) fn handshake_response(request: &[u8]) -> Vec<u8> {
    let mut response = response_header(request);
    response.put_i16(Code::NoError as i16);
    response.put_i32(1); // The number of mechanisms.
    put_string(&mut response, "PLAIN");
    response
}

/// Builds a `SaslAuthenticate` response, which fails the login with the message `error` if there is one.
pub(super) fn authenticate_response(request: &[u8], error: Option<&str>) -> Vec<u8> {
    let code = if error.is_some() { Code::SaslAuthenticationFailed } else { Code::NoError };
    let mut response = response_header(request);
    response.put_i16(code as i16);
    put_string(&mut response, error.unwrap_or_default());
    response.put_i32(0); // The length of the server's challenge.
    response.put_i64(0); // The session does not expire.
    response
}

/// Returns a response header, which is the request's correlation ID. In the request, those 4 bytes follow the API key and the
/// version, which take 2 bytes each.
fn response_header(request: &[u8]) -> Vec<u8> {
    request[4..8].to_vec()
}

/// Reads a string. A null string, whose length is -1, is returned as an empty one.
fn get_string(fields: &mut &[u8]) -> String {
    let length = usize::try_from(fields.get_i16()).unwrap_or(0);
    let bytes = fields.copy_to_bytes(length);
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Reads the length of a compact string or array, which is stored plus one. A null value counts as empty.
fn get_compact_length(fields: &mut &[u8]) -> usize {
    let encoded = fields.get_u8();
    assert!(encoded < 128, "the length must fit in one byte");
    usize::from(encoded.saturating_sub(1))
}

fn put_string(message: &mut Vec<u8>, text: &str) {
    message.put_i16(text.len().try_into().unwrap());
    message.put_slice(text.as_bytes());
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
