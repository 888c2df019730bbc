//! Applies a route's `json_schema` and `avro` to an event.
//!
//! A registered schema that is not loaded is skipped. That serves the commands that only need destinations: a relay loads all
//! schemas before it builds its router.

use std::sync::Arc;

use bytes::Bytes;

use super::event::{Destination, Headers, RoutedEvent};
use super::obstacle::Obstacle;
use crate::config::{AvroConfig, Converter, RouteConfig};
use crate::schema::{Framing, JsonSchema, RecordPart};

#[derive(Debug)]
pub(super) struct RouteSchemas {
    pub(super) json: Option<Arc<JsonSchema>>,
    pub(super) key: Option<AvroPart>,
    pub(super) value: Option<AvroPart>,
}

#[derive(Debug)]
pub(super) struct AvroPart {
    config: AvroConfig,
    /// A converter has turned the column into JSON.
    is_json: bool,
    first_header: u8,
}

impl RouteSchemas {
    /// Appends the framing's headers to `header_names`.
    pub(super) fn bind(route: &RouteConfig, header_names: &mut Vec<Box<str>>) -> Self {
        let [key, value] = [RecordPart::Key, RecordPart::Value].map(|part| {
            let (config, first_header) =
                (route.avro(part)?.clone(), header_names.len().try_into().unwrap_or(u8::MAX));
            if config.framing == Framing::ApicurioHeaders {
                header_names.extend(part.header_names(config.id_type).map(Box::from));
            }
            Some(AvroPart {
                config,
                is_json: route.message.converters.of(part).is_some_and(Converter::is_json),
                first_header,
            })
        });
        Self { json: route.json_schema.as_ref().and_then(|it| it.schema.clone()), key, value }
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
        let Some(bytes) = bytes else { return Ok(()) };
        let codec = self.config.codec(topic(destination));
        let Some(codec) = codec.map_err(|it| Obstacle::NoSchema(it.into()))? else {
            return Ok(());
        };
        let encoded = match self.is_json {
            true => codec.schema.encode_json(&codec.prefix, bytes),
            false => codec.schema.encode_text(&codec.prefix, bytes),
        };
        *bytes = encoded
            .map_err(|it| Obstacle::Violates(self.config.part.name(), "Avro schema", it.into()))?
            .into();
        if let Some((headers, values)) = headers.zip(codec.headers.clone()) {
            headers.values.extend((self.first_header..=u8::MAX).zip(values.map(Some)));
        }
        Ok(())
    }
}

impl RoutedEvent {
    /// The key or value as JSON, if its route among `routes` encodes it in Avro.
    pub fn decoded(&self, routes: &[RouteConfig], part: RecordPart) -> Option<String> {
        let codec = routes
            .get(usize::from(self.route.0))?
            .avro(part)?
            .codec(topic(&self.destination))
            .ok()??;
        let bytes = if part == RecordPart::Key { &self.key } else { &self.value };
        codec.schema.decode(bytes.as_ref()?.get(codec.prefix.len()..)?)
    }
}

fn topic(destination: &Destination) -> &str {
    if let Destination::Topic(topic) = destination { topic } else { "" }
}
