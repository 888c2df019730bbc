//! Routes of the configuration, bound to rows of one shape.

use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::Destination;
use super::cloudevents::CloudEvents;
use super::connect::Encoder;
use super::message::MessageParts;
use super::obstacle::Obstacle;
use super::row::{Row, ValueSource};
use super::schemas::RouteSchemas;
use super::target::Target;
use super::template::Template;
use super::trace_context::TraceContext;
use super::{Content, Headers, RouteIndex, SinkIndex, headers_from};
use crate::config::{Filter, Location, MatchConfig, RouteConfig, TemplateText};
use crate::outbox::{Role, Shape, types};
use crate::schema::RecordPart;

#[derive(Debug)]
pub(super) struct Route {
    pub(super) index: RouteIndex,
    pub(super) conditions: Vec<(ValueSource, MatchConfig)>,
    pub(super) sink: SinkIndex,
    /// `None` where its events are dropped.
    pub(super) target: Option<Target>,
    header_names: Arc<[Box<str>]>,
    headers: Vec<Header>,
    /// The event ID as its header has it.
    pub(super) header_id: Encoder,
    headers_from: Option<ValueSource>,
    /// The indexes of the default headers, which a row's own pairs replace.
    defaults: Vec<u8>,
    /// The [`types::SOURCE_HEADERS`] column.
    source_headers: Option<usize>,
    pub(super) message: MessageParts,
    /// What goes in front of values; mostly nothing.
    prefix: Bytes,
    pub(super) schemas: RouteSchemas,
    trace_context: Option<TraceContext>,
}

#[derive(Debug)]
struct Header {
    /// Index of its name.
    index: u8,
    value: Encoder,
    /// Set for a trace context. The header is omitted if this is empty: tracing libraries take that for a broken context.
    trace: Option<Template>,
}

impl Route {
    /// `config` must accept the shape's table. The result does not depend on the table's name.
    pub(super) fn bind(index: RouteIndex, config: &RouteConfig, shape: &Shape) -> Self {
        let conditions = config.matches.iter().filter(|condition| !condition.is_for_table());
        let conditions = conditions.map(|it| {
            let source = ValueSource::of(&it.column, shape);
            match source {
                ValueSource::Column { type_oid: types::BOOL, .. } => {
                    (source, it.accepts.for_boolean())
                }
                _ => (source, it.accepts.clone()),
            }
        });
        let headers = (0..=u8::MAX).zip(&config.headers);
        let converters = &config.message.converters;
        let headers = headers.filter_map(|(index, (_, text))| {
            // A row can be older than a column that only a header shows.
            let template = Some(Template::bind(text, shape)).filter(|it| !it.lacks_a_column())?;
            let trace = (template.last_filter() == Some(Filter::Traceparent)).then_some(template);
            let value = Encoder::bind(text, converters.headers, converters, shape);
            Some(Header { index, value, trace })
        });
        let headers_from = config.headers_from.as_ref().and_then(|column| column.parts.first());
        let headers_from = headers_from.map(|part| ValueSource::of_part(part, shape));
        let id = TemplateText::placeholder(Role::Id.name());
        let id_converter = converters.headers.filter(|_| config.id_header() != Some("ce_id"));
        let own_headers = u8::try_from(config.headers.len()).unwrap_or(u8::MAX);
        let mut message = config.message.clone();
        // The Avro encoder removes these members, unless the schema has a place for them.
        if let Some(it) = message
            .converters
            .expand_payload
            .as_mut()
            .filter(|_| config.avro(RecordPart::Value).is_some())
        {
            it.keeps_nulls = true;
            it.keeps_empty_arrays = true;
        }
        let mut message = MessageParts::bind(&message, shape, own_headers);
        let names = config.headers.iter().map(|(name, _)| name.as_str().into());
        let more_names = message.cloudevents.iter().flat_map(CloudEvents::header_names);
        let mut header_names = names.chain(more_names).collect();
        let schemas = RouteSchemas::bind(config, &mut header_names);
        message.is_binary |= schemas.value.is_some();
        let trace_context = config.trace_context.as_ref().and_then(|column| column.parts.first());
        let trace_context = trace_context
            .map(|part| ValueSource::of_part(part, shape))
            .filter(|it| !it.is_missing());
        Self {
            index,
            conditions: conditions.collect(),
            // The configuration has no more sinks than a byte can number.
            sink: SinkIndex(u8::try_from(config.sink).unwrap_or(u8::MAX)),
            target: Target::bind(&config.target, converters, shape),
            trace_context: trace_context.map(|it| TraceContext::bind(it, &mut header_names)),
            schemas,
            header_names: header_names.into(),
            headers: headers.collect(),
            header_id: Encoder::bind(&id, id_converter, converters, shape),
            headers_from: headers_from.filter(|column| !column.is_missing()),
            defaults: (0..=u8::MAX)
                .zip(&config.headers)
                .filter_map(|(index, (_, text))| {
                    (text.location == Location::default()).then_some(index)
                })
                .collect(),
            source_headers: shape.column_of_type(types::SOURCE_HEADERS),
            message,
            prefix: config.schema.as_ref().map(|schema| schema.prefix.clone()).unwrap_or_default(),
        }
    }

    /// Whether it takes `row`; the column `settled` is known to meet its conditions. A NULL meets none.
    ///
    /// What cannot be read is an obstacle only if no other condition has refused the row.
    pub(super) fn takes(&self, row: &Row<'_>, settled: Option<usize>) -> Result<bool, Obstacle> {
        let mut unread = None;
        for (source, accepted) in &self.conditions {
            if settled.is_some() && source.column() == settled {
                continue;
            }
            match row.text(source) {
                Ok(Some(value)) if accepted.accepts(&value) => {}
                Ok(_) => return Ok(false),
                Err(obstacle) => unread = unread.or(Some(obstacle)),
            }
        }
        unread.map_or(Ok(true), Err)
    }

    /// Validates the payload, and encodes the key and the value. A tombstone is not validated.
    pub(super) fn apply_schemas(
        &self,
        row: &Row<'_>,
        destination: &Destination,
        [key, value]: [&mut Option<Bytes>; 2],
        headers: &mut Headers,
    ) -> Result<(), Obstacle> {
        if let Some(subjects) = self.schemas.json.as_ref().filter(|_| value.is_some()) {
            let payload = row.content(&self.message.payload)?;
            let payload = payload.as_deref().unwrap_or(b"null");
            subjects
                .select("", |version| version.json().map_or(Ok(()), |it| it.validate(payload)))
                .map_err(|it| Obstacle::Schema("payload", "JSON Schema", it.into()))?;
        }
        for (avro, bytes) in [(&self.schemas.key, key), (&self.schemas.value, value)] {
            avro.iter().try_for_each(|it| it.encode(bytes, destination, Some(headers)))?;
        }
        Ok(())
    }

    /// The value as it is sent, and what it is then: behind the id of its schema, if the route has one.
    pub(super) fn framed(
        &self,
        value: Option<Bytes>,
        content: Content,
    ) -> (Option<Bytes>, Content) {
        match value {
            Some(value) if !self.prefix.is_empty() => {
                (Some([&*self.prefix, &value].concat().into()), Content::Binary)
            }
            value => (value, content),
        }
    }

    pub(super) fn headers(&self, row: &Row<'_>) -> Result<Headers, Obstacle> {
        let mut values = SmallVec::new();
        for Header { index, value, trace } in &self.headers {
            if let Some(trace) = trace
                && trace.share(row)?.as_ref().is_none_or(Bytes::is_empty)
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
            headers_from::add_pairs(row, index, &[], &mut headers)?;
        }
        match &self.headers_from {
            Some(ValueSource::Column { index, type_oid: types::PAIRS }) => {
                headers_from::add_pairs(row, *index, &self.defaults, &mut headers)?;
            }
            Some(column) => headers_from::add(row, column, &mut headers)?,
            None => {}
        }
        Ok(headers)
    }
}
