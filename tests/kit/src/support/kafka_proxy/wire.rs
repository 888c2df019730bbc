//! Parses and builds the Kafka messages other than Produce that the tests' fault-injecting proxy
//! needs, in the versions that librdkafka uses. A message is passed without the size prefix of its
//! frame. An unexpected layout causes a panic.

use std::io;

use bytes::{Buf, BufMut};
use rdkafka::types::RDKafkaErrorCode as Code;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};

// These are API keys.
pub(super) const PRODUCE: i16 = 0;
pub(super) const FETCH: i16 = 1;
pub(super) const METADATA: i16 = 3;
pub(super) const SASL_HANDSHAKE: i16 = 17;
pub(super) const API_VERSIONS: i16 = 18;
pub(super) const DESCRIBE_CONFIGS: i16 = 32;
pub(super) const SASL_AUTHENTICATE: i16 = 36;

/// The resource type of a broker in `DescribeConfigs`.
const BROKER_RESOURCE: i8 = 4;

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

/// Rewrites an `ApiVersions` response of version 3 so that it omits `hidden_api`, and offers
/// Produce only up to `max_produce_version`.
pub(super) fn restrict_api_versions(
    mut response: &[u8],
    hidden_api: Option<i16>,
    max_produce_version: i16,
) -> Vec<u8> {
    let correlation_id = response.get_i32();
    assert_eq!(response.get_i16(), 0, "the broker has answered with an error");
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
        apis.put_i16(if key == PRODUCE { max_produce_version } else { max_version });
        apis.put_u8(tagged_field_count);
        offered_count += 1;
    }

    let mut restricted: Vec<u8> = Vec::new();
    restricted.put_i32(correlation_id);
    restricted.put_i16(Code::NoError as i16);
    restricted.put_u8(offered_count + 1);
    restricted.put_slice(&apis);
    // Copy the fields after the array unchanged.
    restricted.put_slice(response);
    restricted
}

/// Overwrites the start of the cluster ID in a Metadata response of version 9 or later.
pub(super) fn overwrite_cluster_id(response: &mut [u8], prefix: &str) {
    let mut fields: &[u8] = response;
    let _correlation_id = fields.get_i32();
    assert_eq!(fields.get_u8(), 0, "the response has unexpected tagged fields");
    let _throttle_time_ms = fields.get_i32();
    for _ in 0..get_compact_length(&mut fields) {
        let _broker_id = fields.get_i32();
        let host_length = get_compact_length(&mut fields);
        fields.advance(host_length);
        let _port = fields.get_i32();
        let rack_length = get_compact_length(&mut fields);
        fields.advance(rack_length);
        assert_eq!(fields.get_u8(), 0, "the response has unexpected tagged fields");
    }
    let id_length = get_compact_length(&mut fields);

    let start = response.len() - fields.len();
    let mut id = &mut response[start..start + id_length];
    id.put_slice(prefix.as_bytes());
}

/// Answers a `DescribeConfigs` request of version 1 as if the user lacked the `DescribeConfigs` ACL
/// on the cluster. Returns `None` if the request is not about a broker.
pub(super) fn deny_broker_settings(request: &[u8]) -> Option<Vec<u8>> {
    let mut fields = request;
    let _api_key = fields.get_i16();
    assert_eq!(fields.get_i16(), 1, "the request has an unsupported version");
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

/// Builds a `SaslAuthenticate` response, which fails the login with the message `error` if there is
/// one. With a `session_lifetime_ms` of 0, the session does not expire.
pub(super) fn authenticate_response(
    request: &[u8],
    error: Option<&str>,
    session_lifetime_ms: i64,
) -> Vec<u8> {
    let code = if error.is_some() { Code::SaslAuthenticationFailed } else { Code::NoError };
    let mut response = response_header(request);
    response.put_i16(code as i16);
    put_string(&mut response, error.unwrap_or_default());
    response.put_i32(0); // The length of the server's challenge.
    response.put_i64(session_lifetime_ms);
    response
}

/// Returns a response header, which is the request's correlation ID. In the request, those 4 bytes
/// follow the API key and the version, which take 2 bytes each.
fn response_header(request: &[u8]) -> Vec<u8> {
    request[4..8].to_vec()
}

/// Reads a string. A null string, whose length is -1, is returned as an empty one.
fn get_string(fields: &mut &[u8]) -> String {
    let length = usize::try_from(fields.get_i16()).unwrap_or(0);
    let bytes = fields.copy_to_bytes(length);
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Reads the length of a compact string or array, which is stored plus one. A null value counts as
/// empty.
fn get_compact_length(fields: &mut &[u8]) -> usize {
    let encoded = fields.get_u8();
    assert!(encoded < 128, "the length must fit in one byte");
    usize::from(encoded.saturating_sub(1))
}

fn put_string(message: &mut Vec<u8>, text: &str) {
    message.put_i16(text.len().try_into().unwrap());
    message.put_slice(text.as_bytes());
}
