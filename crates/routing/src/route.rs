//! Implements one route: its conditions, its headers and its schemas. The router calls it for each
//! step of building a message.
//!
//! A header is omitted if the shape lacks its column.
//!
//! Besides the configured headers, a message can get headers from two columns of its row:
//!
//! - The column that the setting `headers_from` names. It holds a JSON object or pairs.
//! - A column of pairs that the Cassandra source appends to each row.

use std::sync::Arc;

use bytes::Bytes;
use pgoutbox_config::{Filter, Location, MatchConfig, RouteConfig, TemplateText};
use pgoutbox_outbox::{Role, Shape, types};
use pgoutbox_schema::RecordPart;
use smallvec::SmallVec;

use super::Destination;
use super::cloudevents::CloudEvents;
use super::connect::Encoder;
use super::error::RoutingError;
use super::message::MessageBuilder;
use super::omit::Omission;
use super::row::{Row, ValueSource};
use super::schemas::RouteSchemas;
use super::target::Target;
use super::template::Template;
use super::trace_context::TraceContext;
use super::{ContentKind, Headers, RouteIndex, SinkIndex, headers_from};

/// A configured route that is bound to one shape.
#[derive(Debug)]
pub(super) struct Route {
    /// The route's position in the configuration.
    pub(super) index: RouteIndex,
    /// The conditions of `match`, each with the value that it tests and the values that it
    /// accepts. All must hold.
    pub(super) conditions: Vec<(ValueSource, MatchConfig)>,
    pub(super) sink: SinkIndex,
    /// This is `None` if the route drops its events.
    pub(super) target: Option<Target>,
    /// The names of the configured headers, followed by those for CloudEvents, Avro schema IDs and
    /// the trace context. An event refers to them by index.
    header_names: Arc<[Box<str>]>,
    headers: Vec<Header>,
    /// Encodes the event ID exactly as the message's ID header has it. The command `verify` needs
    /// those bytes to find the event's record in the broker.
    pub(super) id_header_encoder: Encoder,
    headers_from: Option<ValueSource>,
    /// The indexes of the default headers, such as `id`. A pair of the same name in `headers_from`
    /// replaces them.
    default_header_indexes: Vec<u8>,
    /// The index of the column in which the Cassandra source passes headers of its own. Other
    /// sources have no such column.
    source_headers: Option<usize>,
    pub(super) message: MessageBuilder,
    /// The JSON members to remove from a row before any part of its message is built.
    pub(super) omission: Option<Omission>,
    /// The bytes with a schema registry ID that precede each value. They come from the setting
    /// `schema`, which only labels a value with that ID, and does not encode it. Without that
    /// setting, they are empty.
    schema_id_prefix: Bytes,
    /// The schemas of the settings `json_schema` and `avro`, which validate the payload and encode
    /// the key and value. This also has the registry subject of the setting `schema`, which is
    /// only checked for encryption rules.
    pub(super) schemas: RouteSchemas,
    /// Turns the column that the setting `trace_context` names into headers for distributed
    /// tracing.
    trace_context: Option<TraceContext>,
}

/// One of the route's configured or default headers.
#[derive(Debug)]
struct Header {
    /// The index of the header's name in `Route::header_names`.
    index: u8,
    value: Encoder,
    /// The header's template, if it has the form `${column|traceparent}`, which extracts a W3C
    /// trace context from the column. The header is omitted if that gives no text, because
    /// tracing libraries treat an empty header as a broken context.
    traceparent: Option<Template>,
}

impl Route {
    /// Binds `config` to `shape`. The caller must have checked the conditions on the table's name
    /// (`@table`). They are left out here, so that tables with the same columns can share the
    /// result.
    pub(super) fn bind(index: RouteIndex, config: &RouteConfig, shape: &Shape) -> Self {
        let conditions = config.matches.iter().filter(|condition| !condition.tests_table_name());
        let conditions = conditions.map(|condition| {
            let source = ValueSource::resolve(&condition.column, shape);
            match source {
                // A condition can spell a boolean in several ways, which are normalized to `true`
                // and `false`.
                ValueSource::Column { type_oid: types::BOOL, .. } => {
                    (source, condition.accepts.for_boolean())
                }
                _ => (source, condition.accepts.clone()),
            }
        });

        // Each configured header is a name and a template. Its position in the list is also its
        // index in `header_names`.
        let headers = (0..=u8::MAX).zip(&config.headers);
        let converters = &config.message.converters;
        let headers = headers.filter_map(|(index, (_, text))| {
            let template = Template::bind(text, shape);
            if template.lacks_a_column() {
                return None;
            }
            let traceparent =
                (template.last_filter() == Some(Filter::Traceparent)).then_some(template);
            let value = Encoder::bind(text, converters.headers, converters, shape);
            Some(Header { index, value, traceparent })
        });
        let headers_from = config.headers_from.as_ref().and_then(|column| column.parts.first());
        let headers_from = headers_from.map(|part| ValueSource::from_template_part(part, shape));

        let id = TemplateText::placeholder(Role::Id.name());
        // The CloudEvents header `ce_id` is always plain text.
        let id_converter =
            if config.id_header() == Some("ce_id") { None } else { converters.headers };

        // In `header_names`, the names of the CloudEvents headers start at this index.
        let header_count = u8::try_from(config.headers.len()).unwrap_or(u8::MAX);
        let mut message_config = config.message.clone();
        // `expand_payload` can remove the members that are null or empty arrays. An Avro schema may
        // have fields for those members, so they are kept here.
        if let Some(expansion) = &mut message_config.converters.expand_payload
            && config.avro(RecordPart::Value).is_some()
        {
            expansion.keeps_nulls = true;
            expansion.keeps_empty_arrays = true;
        }
        let mut message = MessageBuilder::bind(&message_config, shape, header_count);

        let names = config.headers.iter().map(|(name, _)| name.as_str().into());
        let cloudevents_names = message.cloudevents.iter().flat_map(CloudEvents::header_names);

        let mut header_names = names.chain(cloudevents_names).collect();
        // This call and `TraceContext::bind` below append the names of the headers that they add to
        // messages.
        let schemas = RouteSchemas::bind(config, &mut header_names);
        let has_avro_value = schemas.value.is_some();
        if has_avro_value {
            message.is_binary = true;
        }

        let trace_context = config.trace_context.as_ref().and_then(|column| column.parts.first());
        let trace_context = trace_context
            .map(|part| ValueSource::from_template_part(part, shape))
            .filter(|it| !it.is_missing());
        Self {
            index,
            conditions: conditions.collect(),
            // The configuration limits the number of sinks, so the index fits into a `u8`.
            sink: SinkIndex(u8::try_from(config.sink).unwrap_or(u8::MAX)),
            target: Target::bind(&config.target, converters, shape),
            trace_context: trace_context.map(|it| TraceContext::bind(it, &mut header_names)),
            schemas,
            header_names: header_names.into(),
            headers: headers.collect(),
            id_header_encoder: Encoder::bind(&id, id_converter, converters, shape),
            headers_from: headers_from.filter(|column| !column.is_missing()),
            default_header_indexes: (0..=u8::MAX)
                .zip(&config.headers)
                .filter_map(|(index, (_, text))| {
                    // A default header is not written in the configuration file, so it has no line
                    // and column there.
                    let is_default = text.location == Location::default();
                    is_default.then_some(index)
                })
                .collect(),
            source_headers: shape.column_of_type(types::SOURCE_HEADERS),
            message,
            omission: Omission::bind(config, shape),
            schema_id_prefix: config.schema.as_ref().map_or_default(|schema| schema.prefix.clone()),
        }
    }

    /// Returns whether `row` meets all conditions. A NULL meets no condition. The conditions on the
    /// column with the index `checked_column` are skipped, because the caller knows that they
    /// hold.
    ///
    /// A value that cannot be read is an error only if all readable values meet their conditions.
    pub(super) fn matches(
        &self,
        row: &Row<'_>,
        checked_column: Option<usize>,
    ) -> Result<bool, RoutingError> {
        let mut first_error = None;
        for (source, condition) in &self.conditions {
            if checked_column.is_some() && source.column_index() == checked_column {
                continue;
            }
            match row.text(source) {
                Ok(Some(value)) if condition.accepts(&value) => {}
                Ok(_) => return Ok(false),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        match first_error {
            Some(error) => Err(error),
            None => Ok(true),
        }
    }

    /// Validates the payload against the route's JSON Schema, and encodes `key` and `value` in
    /// Avro, as far as the route has those schemas. A tombstone is not validated. Avro may add
    /// schema IDs to `headers`. This also fails if the registry has an encryption rule for the
    /// subject that forbids sending the event.
    pub(super) fn apply_schemas(
        &self,
        row: &Row<'_>,
        destination: &Destination,
        [key, value]: [&mut Option<Bytes>; 2],
        headers: &mut Headers,
    ) -> Result<(), RoutingError> {
        if value.is_some()
            && let Some(subjects) = &self.schemas.prefix
        {
            // The setting `schema` validates nothing, so every version accepts the value. This call
            // fails only if the subject has an encryption rule.
            let any_topic = "";
            let verdict = subjects.try_versions(any_topic, |_version| Ok(()));
            verdict
                .map_err(|rejection| RoutingError::Schema("value", "schema", rejection.into()))?;
        }

        if value.is_some()
            && let Some(subjects) = &self.schemas.json
        {
            let payload = row.message_bytes(&self.message.payload)?;
            // An SQL NULL is validated as JSON's `null`.
            let payload = payload.as_deref().unwrap_or(b"null");
            // The topic argument is empty, because a route's JSON Schema is the same for all
            // topics.
            let validation = subjects.try_versions("", |version| match version.json() {
                Some(schema) => schema.validate(payload),
                // This version is not a JSON Schema, so there is nothing to validate against.
                None => Ok(()),
            });
            validation.map_err(|rejection| {
                RoutingError::Schema("payload", "JSON Schema", rejection.into())
            })?;
        }

        for (avro, bytes) in [(&self.schemas.key, key), (&self.schemas.value, value)] {
            if let Some(avro) = avro {
                avro.encode(bytes, destination, Some(&mut *headers))?;
            }
        }
        Ok(())
    }

    /// Prepends the route's schema ID to `value`, which makes it binary, and returns the new value
    /// and content kind. Both are unchanged if the value is null, or if the route has no schema
    /// ID.
    pub(super) fn prepend_schema_id(
        &self,
        value: Option<Bytes>,
        content: ContentKind,
    ) -> (Option<Bytes>, ContentKind) {
        match value {
            Some(value) if !self.schema_id_prefix.is_empty() => {
                (Some([&*self.schema_id_prefix, &value].concat().into()), ContentKind::Binary)
            }
            value => (value, content),
        }
    }

    /// Builds the headers of `row`: the configured ones, the trace context, the source's, and those
    /// of `headers_from`.
    pub(super) fn headers(&self, row: &Row<'_>) -> Result<Headers, RoutingError> {
        let mut values = SmallVec::new();
        for Header { index, value, traceparent } in &self.headers {
            if let Some(traceparent) = traceparent
                && traceparent.evaluate(row)?.as_ref().is_none_or(Bytes::is_empty)
            {
                continue;
            }
            values.push((*index, value.encode(row)?));
        }
        let mut headers = Headers { names: Arc::clone(&self.header_names), values };

        if let Some(context) = &self.trace_context {
            context.add_headers(row, &mut headers);
        }
        if let Some(index) = self.source_headers {
            // The empty list means that the source's headers replace no existing ones.
            headers_from::add_pairs(row, index, &[], &mut headers)?;
        }
        match &self.headers_from {
            Some(ValueSource::Column { index, type_oid: types::PAIRS }) => {
                headers_from::add_pairs(row, *index, &self.default_header_indexes, &mut headers)?;
            }
            Some(column) => headers_from::add_json_members(row, column, &mut headers)?,
            None => {}
        }
        Ok(headers)
    }
}
