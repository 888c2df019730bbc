//! Loads the schemas of routes from schema registries, for the relay and for commands that encode
//! events.
//!
//! The submodules implement the route settings `avro` and `json_schema`. This file implements the
//! setting `schema`, which only prefixes an already encoded payload with its schema ID. In
//! Confluent's wire format, that prefix is a zero byte and the four-byte ID. For Protobuf, the
//! *message index* follows: the position of the message type in its `.proto` file, with one number
//! per level of nesting.
//!
//! The ID is fetched once, before the first event. An event that is sent twice therefore has the
//! same prefix both times. That also holds across a restart, if the configuration names a fixed
//! version of the schema.
//!
//! [`pgoutbox_schema`] defines the terms, such as *schema setting*, *primary*, *fallback*,
//! *refresh* and *hold*.
//!
//! - `context` parses the names of Confluent's schema contexts.
//! - `rules` reads a version's rules, such as those for encryption.
//! - `client` sends the requests to a Confluent or Apicurio registry.
//! - `versions` fetches and compiles the versions of one subject that a route may use.
//! - `load` does that for all routes before the first event. Its [`avro_by_id`] fetches one schema,
//!   to decode a record that has its ID.
//! - `refresh` polls for new versions and subjects while the relay runs.

mod context;
mod rules;
mod client;
mod versions;
mod load;
mod refresh;

use bytes::Bytes;
use pgoutbox_config::{RouteConfig, SchemaConfig};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log;
use serde::Deserialize;

use self::client::RegistryClient;
pub use self::load::{LoadPurpose, LoadedSchemas, avro_by_id, load, load_prefix_rules};
pub use self::refresh::{RefreshReport, refresh};

/// The registry's description of one version of a subject.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Schema {
    pub id: u32,
    pub version: u32,
    /// The schema type, such as `PROTOBUF`. The registry omits it for Avro.
    #[serde(default, rename = "schemaType")]
    kind: Option<String>,
}

/// Fetches the schemas of all routes, stores the payload prefixes and compiled schemas in `routes`,
/// and logs them. `purpose` says whether a relay, a standby or a command loads them, which
/// determines how much is loaded.
///
/// # Errors
///
/// The failure is transient if a registry is unavailable, and fixable if a schema is missing or
/// unusable.
#[boxed]
pub async fn resolve_route_schemas(
    routes: &mut [RouteConfig],
    purpose: LoadPurpose,
) -> Result<LoadedSchemas, Failure> {
    for config in routes.iter_mut().filter_map(|route| route.schema.as_mut()) {
        let schema = fetch_schema_metadata(config, purpose).await?;
        let Schema { id, version, .. } = schema;
        log::info!(
            subject = config.subject,
            version,
            id,
            "payloads are prefixed with the schema ID"
        );
        config.prefix = schema.prefix(config.message_index.as_deref());
        // The registry may have rules for this version, such as one that requires encryption.
        let loaded = load_prefix_rules(config, version, purpose).await?;
        log_rules(&loaded);
    }

    let loaded = load(routes, purpose).await?;
    for version_description in &loaded.versions {
        log::info!("{version_description}");
    }
    for (topic, failure) in &loaded.unusable {
        log::warn!(topic, %failure, "a subject is unusable, so events for its topic would be parked");
    }
    log_rules(&loaded);
    Ok(loaded)
}

fn log_rules(loaded: &LoadedSchemas) {
    for hold in &loaded.holds {
        log::warn!(fix = hold.known_fix().unwrap_or_default(), "{hold}");
    }
    for warning in &loaded.warnings {
        log::warn!("{warning}");
    }
}

/// Fetches the ID, version and type of the schema that a route's `schema` setting names.
///
/// # Errors
///
/// The failure is fixable if the schema is missing or access is denied, and transient if the
/// registry is unavailable.
#[boxed]
pub async fn fetch_schema_metadata(
    config: &SchemaConfig,
    purpose: LoadPurpose,
) -> Result<Schema, Failure> {
    let SchemaConfig { registry, subject, version, message_index, .. } = config;
    let client = purpose.configure(RegistryClient::confluent(registry));
    let schema: Schema = client.fetch_version_metadata(subject, *version).await?;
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

    /// Returns the bytes that precede a payload of this schema in Confluent's wire format.
    fn prefix(&self, message_index: Option<&[u32]>) -> Bytes {
        let mut prefix = vec![0];
        prefix.extend(self.id.to_be_bytes());
        if self.is_protobuf() {
            match message_index.unwrap_or_default() {
                // The file's first message type is abbreviated to a single zero.
                [] | [0] => prefix.push(0),
                indexes => {
                    put_varint(&mut prefix, indexes.len() as u64);
                    for index in indexes {
                        put_varint(&mut prefix, u64::from(*index));
                    }
                }
            }
        }
        prefix.into()
    }
}

/// Appends `number` as a zigzag varint, like Protobuf's `sint32`. Zigzag encoding doubles a
/// non-negative number. Each byte then holds seven bits, and its high bit says that another byte
/// follows.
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
    fn the_prefix_is_a_zero_byte_the_schema_id_and_the_protobuf_message_index() {
        // The ID 258 is 0x0102. `expected` is the part of the prefix that follows the ID.
        let check = |kind: Option<&str>, index: Option<&[u32]>, expected: &[u8]| {
            let schema = Schema { id: 258, version: 1, kind: kind.map(str::to_owned) };
            let prefix = schema.prefix(index);
            assert_eq!((&prefix[..5], &prefix[5..]), (&[0, 0, 0, 1, 2][..], expected));
        };
        check(None, None, &[]);
        check(Some("JSON"), None, &[]);
        check(Some("PROTOBUF"), None, &[0]);
        check(Some("PROTOBUF"), Some(&[0]), &[0]);
        // The number of indexes precedes them, and zigzag encoding doubles every number.
        check(Some("PROTOBUF"), Some(&[1, 0]), &[4, 2, 0]);
        // 64 doubles to 128, which takes two bytes as a varint.
        check(Some("PROTOBUF"), Some(&[64]), &[2, 0x80, 1]);
    }
}
