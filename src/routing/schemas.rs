//! Applies a route's `json_schema` and `avro` to an event.
//!
//! A registered schema that is not loaded is skipped. That serves the commands that only need destinations: a relay loads all
//! schemas before it builds its router.

use std::sync::Arc;

use bytes::Bytes;

use super::event::{Destination, Headers, RoutedEvent};
use super::obstacle::Obstacle;
use crate::config::{AvroConfig, Converter, RouteConfig};
use crate::schema::{Framing, OptionalMembers, RecordPart, Subjects};

#[derive(Debug)]
pub(super) struct RouteSchemas {
    pub(super) json: Option<Arc<Subjects>>,
    pub(super) key: Option<AvroPart>,
    pub(super) value: Option<AvroPart>,
}

#[derive(Debug)]
pub(super) struct AvroPart {
    config: AvroConfig,
    /// A converter has turned the column into JSON.
    is_json: bool,
    /// What `expand_payload` would have removed.
    optional: OptionalMembers,
    first_header: u8,
}

impl RouteSchemas {
    /// Appends the framing's headers to `header_names`.
    pub(super) fn bind(route: &RouteConfig, header_names: &mut Vec<Box<str>>) -> Self {
        let [key, value] = [RecordPart::Key, RecordPart::Value].map(|part| {
            let config = route.avro(part)?.clone();
            let first_header = header_names.len().try_into().unwrap_or(u8::MAX);
            if config.framing == Framing::ApicurioHeaders {
                header_names.extend(part.header_names(config.id_type).map(Box::from));
            }
            let expansion =
                route.message.converters.expand_payload.filter(|_| part == RecordPart::Value);
            Some(AvroPart {
                optional: expansion.map_or_else(OptionalMembers::default, |it| OptionalMembers {
                    nulls: !it.keeps_nulls,
                    empty_arrays: !it.keeps_empty_arrays,
                }),
                config,
                is_json: route.message.converters.of(part).is_some_and(Converter::is_json),
                first_header,
            })
        });
        Self { json: route.json_schema.as_ref().and_then(|it| it.subjects.clone()), key, value }
    }
}

impl AvroPart {
    /// Encodes `bytes` in place. Null stays null, and needs no schema.
    pub(super) fn encode(
        &self,
        bytes: &mut Option<Bytes>,
        destination: &Destination,
        headers: Option<&mut Headers>,
    ) -> Result<(), Obstacle> {
        bytes.take_if(|it| self.is_json && **it == *b"null");
        let Some((bytes, subjects)) = bytes.as_mut().zip(self.config.subjects.as_ref()) else {
            return Ok(());
        };
        let selected = subjects.select(topic(destination), |version| {
            let encoded = version.avro().map(|schema| match self.is_json {
                true => schema.encode_json(&version.prefix, bytes, self.optional),
                false => schema.encode_text(&version.prefix, bytes),
            });
            Ok((encoded.transpose()?, version.headers.clone()))
        });
        let (encoded, id_headers) = selected
            .map_err(|it| Obstacle::Schema(self.config.part.name(), "Avro schema", it.into()))?;
        *bytes = encoded.unwrap_or_default().into();
        if let Some((headers, values)) = headers.zip(id_headers) {
            headers.values.extend((self.first_header..=u8::MAX).zip(values.map(Some)));
        }
        Ok(())
    }
}

impl RoutedEvent {
    /// The key or value as JSON, if its route among `routes` encodes it in Avro.
    pub fn decoded(&self, routes: &[RouteConfig], part: RecordPart) -> Option<String> {
        let config = routes.get(usize::from(self.route.0))?.avro(part)?;
        let bytes = if part == RecordPart::Key { &self.key } else { &self.value };
        let [id_header, _] = part.header_names(config.id_type);
        let id_header = self.headers.iter().filter(|(name, _)| *name == id_header).last();
        let (id, data) =
            config.framing.split(bytes.as_ref()?, id_header.and_then(|it| Some(&**it.1?)))?;
        config.decode(topic(&self.destination), id, data)
    }
}

fn topic(destination: &Destination) -> &str {
    if let Destination::Topic(topic) = destination { topic } else { "" }
}
