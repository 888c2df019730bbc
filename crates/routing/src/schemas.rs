//! Holds a route's `json_schema`, `schema` and `avro` settings, and encodes keys and values in
//! Avro.
//!
//! A `Subjects` has the loaded versions of a schema, which may differ by topic. The *framing* says
//! how a message carries the ID of its version: in a prefix of the encoded bytes, or in headers.
//!
//! A setting's `subjects` is `None` until its schema has been loaded, and nothing is validated or
//! encoded until then. A command that only needs destinations can therefore route events without
//! contacting a registry. A relay loads all schemas before it builds its router.

use std::sync::Arc;

use bytes::Bytes;
use pgoutbox_config::{AvroConfig, Converter, RouteConfig};
use pgoutbox_schema::{Framing, OptionalMembers, RecordPart, Subjects};

use super::error::RoutingError;
use super::event::{Destination, Headers, RoutedEvent};

/// The schemas of one route. A field is `None` if the route has no such schema.
#[derive(Debug)]
pub(super) struct RouteSchemas {
    /// The versions of the JSON Schema that validates the payload.
    pub(super) json: Option<Arc<Subjects>>,
    /// The subject of the setting `schema`, which prepends a schema ID without validating the
    /// value. The relay cannot encrypt, so it must still reject values if the subject has an
    /// encryption rule.
    pub(super) prefix: Option<Arc<Subjects>>,
    pub(super) key: Option<AvroPartEncoder>,
    pub(super) value: Option<AvroPartEncoder>,
}

/// Encodes either the key or the value of a route's messages in Avro.
#[derive(Debug)]
pub(super) struct AvroPartEncoder {
    config: AvroConfig,
    /// Whether the input is JSON from a Kafka Connect converter. Otherwise it is plain text.
    is_json: bool,
    /// Whether JSON members that are null or empty arrays may be dropped if the schema has no
    /// field for them.
    ///
    /// This follows the route's setting `expand_payload`, which parses a JSON payload into a
    /// structure and can remove such members. With Avro, the removal is left to this encoder,
    /// because the schema may have fields for them.
    optional_members: OptionalMembers,
    /// If the framing uses headers, this is the index of the first one in the route's list of
    /// header names.
    first_header: u8,
}

impl RouteSchemas {
    /// Collects the schemas of `route`. If a framing uses headers, their names are appended to
    /// `header_names`.
    pub(super) fn bind(route: &RouteConfig, header_names: &mut Vec<Box<str>>) -> Self {
        let [key, value] = [RecordPart::Key, RecordPart::Value].map(|part| {
            let config = route.avro(part)?.clone();
            let first_header = header_names.len().try_into().unwrap_or(u8::MAX);
            if config.framing == Framing::ApicurioHeaders {
                // This framing has two headers: the schema ID and the encoding. `id_type` decides
                // the name of the first.
                header_names.extend(part.header_names(config.id_type).map(Box::from));
            }

            let optional_members = match route.message.converters.expand_payload {
                Some(expansion) if part == RecordPart::Value => OptionalMembers {
                    nulls: !expansion.keeps_nulls,
                    empty_arrays: !expansion.keeps_empty_arrays,
                },
                _ => OptionalMembers::default(),
            };
            Some(AvroPartEncoder {
                optional_members,
                config,
                is_json: route.message.converters.for_part(part).is_some_and(Converter::is_json),
                first_header,
            })
        });
        let json = route.json_schema.as_ref().and_then(|it| it.subjects.clone());
        let prefix = route.schema.as_ref().and_then(|it| it.subjects.clone());
        Self { json, prefix, key, value }
    }
}

impl AvroPartEncoder {
    /// Replaces `bytes` with their Avro encoding. A null stays null, and needs no schema. If the
    /// framing uses headers, they are added to `headers`, unless the caller passes `None`.
    pub(super) fn encode(
        &self,
        bytes: &mut Option<Bytes>,
        destination: &Destination,
        headers: Option<&mut Headers>,
    ) -> Result<(), RoutingError> {
        // A converter writes a null as the JSON text `null`.
        if self.is_json && bytes.as_ref().is_some_and(|json| **json == *b"null") {
            *bytes = None;
        }
        let Some(bytes) = bytes.as_mut() else { return Ok(()) };
        let Some(subjects) = &self.config.subjects else { return Ok(()) };

        // Try the topic's schema versions until one can encode the input. The version's ID goes
        // either into `prefix` or into `headers`.
        let selected = subjects.try_versions(topic_name(destination), |version| {
            // An error from this closure makes `try_versions` move on to the next version.
            let encoded = version.avro().map(|schema| {
                if self.is_json {
                    schema.encode_json(&version.prefix, bytes, self.optional_members)
                } else {
                    schema.encode_text(&version.prefix, bytes)
                }
            });
            Ok((encoded.transpose()?, version.headers.clone()))
        });
        let (encoded, id_headers) = selected.map_err(|rejection| {
            RoutingError::Schema(self.config.part.name(), "Avro schema", rejection.into())
        })?;

        // `encoded` would be `None` only for a version that is not an Avro schema.
        *bytes = encoded.unwrap_or_default().into();
        if let Some(headers) = headers
            && let Some(values) = id_headers
        {
            let name_indexes = self.first_header..=u8::MAX;
            headers.values.extend(name_indexes.zip(values.map(Some)));
        }
        Ok(())
    }
}

impl RoutedEvent {
    /// Decodes the message's key or value from Avro into JSON, for display. `routes` are all
    /// configured routes. Returns `None` if the event's route does not encode that part in
    /// Avro, or if the part is null or cannot be decoded.
    pub fn avro_as_json(&self, routes: &[RouteConfig], part: RecordPart) -> Option<String> {
        let route_index = usize::from(self.route.0);
        let config = routes.get(route_index)?.avro(part)?;
        let bytes = if part == RecordPart::Key { &self.key } else { &self.value };

        // The schema ID is either in this header or in a prefix of `bytes`. `split` takes it from
        // where the framing has it.
        let [id_header_name, _encoding_header_name] = part.header_names(config.id_type);
        let id_header = self.headers.iter().filter(|(name, _)| *name == id_header_name).last();
        let id_header_value: Option<&[u8]> = match id_header {
            Some((_, Some(value))) => Some(value),
            _ => None,
        };
        let (schema_id, data) = config.framing.split(bytes.as_ref()?, id_header_value)?;
        config.decode(topic_name(&self.destination), schema_id, data)
    }
}

/// Returns the topic by which a schema is looked up. A RabbitMQ exchange has none, and gives an
/// empty string.
fn topic_name(destination: &Destination) -> &str {
    if let Destination::Topic(topic) = destination { topic } else { "" }
}
