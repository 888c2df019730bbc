//! Asks a schema registry for the id that consumers find the schema of a payload by.
//!
//! In Confluent's wire format a value begins with a zero byte and the id in four bytes; for Protobuf, the message's
//! place in its file follows. The id is asked for once, before the first event: so an event that is sent again is
//! the same, as long as the relay runs, and beyond if the version is given.

use bytes::Bytes;
use hyper::StatusCode;
use serde::Deserialize;

use super::http_client::{HttpError, Peer, is_temporary, path_segment};
use crate::config::{EndpointConfig, RouteConfig, SchemaConfig};
use crate::primitives::failure::Failure;

/// A schema as its registry knows it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Schema {
    pub id: u32,
    pub version: u32,
    /// `AVRO` where it is left out.
    #[serde(default, rename = "schemaType")]
    kind: Option<String>,
}

/// Asks for the schemas of all routes that have one, and keeps what goes in front of their payloads.
///
/// # Errors
///
/// As [`find`].
pub async fn ask(routes: &mut [RouteConfig]) -> Result<(), Failure> {
    for config in routes.iter_mut().filter_map(|route| route.schema.as_mut()) {
        let schema = find(config).await?;
        let Schema { id, version, .. } = schema;
        tracing::info!(
            subject = config.subject,
            version,
            id,
            "payloads are prefixed with the schema ID"
        );
        config.prefix = schema.prefix(config.message_index.as_deref());
    }
    Ok(())
}

/// Asks for a route's schema.
///
/// # Errors
///
/// Fixable: it is not there, or we may not read it. Transient: the registry does not answer.
pub async fn find(config: &SchemaConfig) -> Result<Schema, Failure> {
    let SchemaConfig { registry, subject, version, message_index, .. } = config;
    let number = version.map_or_else(|| "latest".to_owned(), |version| version.to_string());
    let path = format!("/subjects/{}/versions/{number}", path_segment(subject));
    let EndpointConfig { url, address, credentials, tls } = registry;
    let url = url.expose();
    let peer = Peer { url, name: "the schema registry", credentials: credentials.as_ref(), tls };
    let answer = peer.get(&path).await.map_err(|error| no_answer(address, error))?;
    let status = answer.status();
    let refused = |message: &str| Failure::fixable(message).code(status.as_str());
    match status {
        StatusCode::OK => {}
        // Where the path leads elsewhere, the answer is no JSON.
        StatusCode::NOT_FOUND
            if serde_json::from_slice::<RegistryRefusal>(answer.body()).is_ok() =>
        {
            let message = format!(
                "schema registry `{address}` has no version `{number}` of subject `{subject}`"
            );
            return Err(
                refused(&message).fix("register the schema, or correct `subject` or `version`")
            );
        }
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            let message =
                format!("schema registry `{address}` denied access to subject `{subject}`");
            return Err(refused(&message).fix("`registry: {url: …, username: …, password: …}`"));
        }
        _ if is_temporary(status) => {
            let what =
                if status.is_server_error() { "a server error" } else { "a rate limit error" };
            let message = format!("schema registry `{address}` returned {what}");
            return Err(Failure::transient(message).code(status.as_str()));
        }
        _ => return Err(no_registry(address)),
    }
    let schema: Schema = serde_json::from_slice(answer.body()).map_err(|_| no_registry(address))?;
    if message_index.is_some() && !schema.is_protobuf() {
        let message = format!(
            "subject `{subject}` is not a Protobuf schema, so `message_index` does not apply"
        );
        return Err(Failure::fixable(message).fix("remove `message_index`"));
    }
    Ok(schema)
}

/// The registry's own refusal.
#[derive(Deserialize)]
struct RegistryRefusal {
    #[serde(rename = "error_code")]
    _code: u32,
}

fn no_registry(address: &str) -> Failure {
    let message = format!("`{address}` is not a Confluent-compatible schema registry");
    Failure::fixable(message).fix(
        "correct the URL path in `registry`: Apicurio uses `/apis/ccompat/v7`, Confluent uses no \
         path",
    )
}

fn no_answer(address: &str, error: HttpError) -> Failure {
    match error {
        HttpError::Tls(failure) => failure,
        HttpError::Redirect(_) => {
            Failure::fixable(format!("schema registry `{address}`")).cause(error)
        }
        error => Failure::transient(format!("schema registry `{address}`")).cause(error),
    }
}

impl Schema {
    fn is_protobuf(&self) -> bool {
        self.kind.as_deref() == Some("PROTOBUF")
    }

    /// What goes in front of a payload of this schema.
    fn prefix(&self, message_index: Option<&[u32]>) -> Bytes {
        let mut prefix = vec![0];
        prefix.extend(self.id.to_be_bytes());
        if self.is_protobuf() {
            match message_index.unwrap_or_default() {
                // The first message has a short form.
                [] | [0] => prefix.push(0),
                places => {
                    put_varint(&mut prefix, places.len() as u64);
                    places.iter().for_each(|place| put_varint(&mut prefix, u64::from(*place)));
                }
            }
        }
        prefix.into()
    }
}

/// Protobuf's `sint32` of a number that is not negative.
fn put_varint(bytes: &mut Vec<u8>, number: u64) {
    let mut rest = number << 1;
    while rest >= 0x80 {
        bytes.push((rest & 0x7f) as u8 | 0x80);
        rest >>= 7;
    }
    bytes.push(rest as u8);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_begins_with_a_zero_the_id_and_for_protobuf_its_message() {
        let check = |kind: Option<&str>, index: Option<&[u32]>, expected: &[u8]| {
            let schema = Schema { id: 258, version: 1, kind: kind.map(str::to_owned) };
            let prefix = schema.prefix(index);
            assert_eq!((&prefix[..5], &prefix[5..]), (&[0, 0, 0, 1, 2][..], expected));
        };
        check(None, None, &[]);
        check(Some("JSON"), None, &[]);
        check(Some("PROTOBUF"), None, &[0]);
        check(Some("PROTOBUF"), Some(&[0]), &[0]);
        check(Some("PROTOBUF"), Some(&[1, 0]), &[4, 2, 0]);
        check(Some("PROTOBUF"), Some(&[64]), &[2, 0x80, 1]);
    }
}
