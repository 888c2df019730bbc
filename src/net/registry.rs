//! Asks a schema registry for the id that consumers find the schema of a payload by.
//!
//! In Confluent's wire format a value begins with a zero byte and the id in four bytes; for Protobuf, the message's
//! place in its file follows. The id is asked for once, before the first event: so an event that is sent again is
//! the same, as long as the relay runs, and beyond if the version is given.

mod client;
mod versions;
mod load;
mod refresh;

use bytes::Bytes;
use serde::Deserialize;

use self::client::RegistryClient;
pub use self::load::{LoadPurpose, LoadedSchemas, avro_by_id, load};
pub use self::refresh::{RefreshReport, refresh};
use crate::config::{RouteConfig, SchemaConfig};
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

/// Asks for the schemas of all routes that have one, and keeps their prefixes and compiled schemas.
///
/// # Errors
///
/// As [`find`].
pub async fn ask(
    routes: &mut [RouteConfig],
    purpose: LoadPurpose,
) -> Result<LoadedSchemas, Failure> {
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
    let loaded = load(routes, purpose).await?;
    for version in &loaded.versions {
        tracing::info!("{version}");
    }
    for (topic, failure) in &loaded.unusable {
        tracing::warn!(topic, %failure, "a subject is unusable, so events for its topic would be parked");
    }
    Ok(loaded)
}

/// Asks for a route's schema.
///
/// # Errors
///
/// Fixable: it is not there, or we may not read it. Transient: the registry does not answer.
pub async fn find(config: &SchemaConfig) -> Result<Schema, Failure> {
    let SchemaConfig { registry, subject, version, message_index, .. } = config;
    let schema: Schema = RegistryClient::confluent(registry).version(subject, *version).await?;
    if message_index.is_some() && !schema.is_protobuf() {
        let message = format!(
            "subject `{subject}` is not a Protobuf schema, so `message_index` does not apply"
        );
        return Err(Failure::fixable(message).fix("remove `message_index`"));
    }
    Ok(schema)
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
