//! Builds the single route that `pgoutbox import` writes, which reproduces the destination, value
//! and headers of the EventRouter's records. Whatever the route cannot reproduce is recorded as a
//! difference.
//!
//! A placement's *alias* is the name of its header or envelope field.

use pgoutbox_config::ConfigError;

use super::connector::{DebeziumConnector, Setting};
use super::converter::{Encoding, converters, encoding};
use super::difference::DifferenceKind;
use super::event_router::{EventRouter, FieldTarget, Placement};
use super::topic::topic;
use super::yaml::{Mapping, Node};
use super::{rabbitmq, reference};

/// The settings of a route, and the comments to write above it.
#[derive(Debug, Default)]
pub(super) struct ImportedRoute {
    pub(super) fields: Mapping,
    pub(super) notes: Vec<String>,
}

/// Builds the route. `is_kafka` is false for a RabbitMQ sink.
pub(super) fn route(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
    is_kafka: bool,
) -> Result<ImportedRoute, ConfigError> {
    let mut route = ImportedRoute::default();
    let topic = topic(router)?;
    route.notes.push(conventions_note(topic.includes_aggregate_type));

    if connector.get("extended.headers.enabled").is_none_or(Setting::is_true) {
        connector.record_difference(
            DifferenceKind::ContextHeaders,
            "Debezium's own headers, `__debezium.context.…`, are not sent.".to_owned(),
        );
    }
    let takes_snapshot = |mode: &Setting| !matches!(mode.value.trim(), "never" | "no_data");
    if connector.get("snapshot.mode").is_none_or(takes_snapshot) {
        connector.record_difference(
            DifferenceKind::Snapshot,
            "There is no snapshot: rows older than the slot's position are not sent.".to_owned(),
        );
    }

    let mut skipped_transforms = router.unsupported_transforms.clone();
    // A RegexRouter counts as skipped if it could not be merged into the route's topic.
    if let Some(regex_router) = &router.regex_router
        && !topic.applies_regex_router
    {
        skipped_transforms.push(format!("`{}` (RegexRouter)", regex_router.name));
    }
    if !skipped_transforms.is_empty() {
        let note = format!(
            "These transforms were not imported: {}. Check whether the route must replace them.",
            skipped_transforms.join(", ")
        );
        connector.record_difference(DifferenceKind::Transforms, note.clone());
        route.notes.push(note);
    }

    if is_kafka {
        // `topic.name` is `None` if pgoutbox's default topic names equal Debezium's, so that the
        // route needs no `topic` setting.
        if let Some(name) = topic.name {
            route.fields.set("topic", name);
        }
        route.set_timestamp_and_partition(connector, router);
    } else {
        rabbitmq::set_destination(connector, topic.name, &mut route.fields);
    }
    route.set_value(connector, router);
    route.fields.set("headers", headers(connector, router));
    route.fields.set("trace_context", trace_context(router));
    let converters = converters(connector, router, is_kafka);
    if !converters.is_empty() {
        route.fields.set("converters", converters);
    }
    if let Some(avro) = super::avro::avro_settings(connector, router, is_kafka) {
        route.fields.set("avro", avro);
    }
    Ok(route)
}

impl ImportedRoute {
    fn set_timestamp_and_partition(
        &mut self,
        connector: &DebeziumConnector,
        router: &EventRouter<'_>,
    ) {
        match router.get("table.field.event.timestamp") {
            Some(column) => {
                self.fields.set(
                    "timestamp",
                    Mapping::of("column", router.column_reference(column.value.trim())),
                );
            }
            None => connector.record_difference(
                DifferenceKind::Timestamp,
                "The record timestamp is the commit time, not the time of reading.".to_owned(),
            ),
        }
        let partition = router.placements.iter().find(|it| it.target == FieldTarget::Partition);
        if let Some(Placement { column, .. }) = partition {
            self.fields.set("partition", router.column_reference(column));
        }
    }

    /// Adds the settings for the record's value: tombstones, and either CloudEvents or an envelope.
    fn set_value(&mut self, connector: &DebeziumConnector, router: &EventRouter<'_>) {
        if router.is_true("route.tombstone.on.empty.payload") {
            self.fields.set("empty_payload", "tombstone");
        }
        // This is the envelope's `payload` field. A JSON or Avro converter decides itself how to
        // embed the payload. Otherwise a filter does: `|json` embeds it as a JSON
        // structure, and `|text` as a string.
        let payload_template = match encoding(connector, "value") {
            Encoding::CloudEvents => {
                self.set_cloudevents(connector);
                return;
            }
            Encoding::Avro(_) => "${payload}",
            Encoding::Supported(converter) if converter.is_json() => "${payload}",
            _ if router.is_true("table.expand.json.payload") => "${payload|json}",
            _ => "${payload|text}",
        };
        let reserved_alias = "payload";
        let members = unique_placements(connector, router, FieldTarget::Envelope, reserved_alias);
        if !members.is_empty() {
            let mut envelope = Mapping::of("payload", payload_template);
            for member in members {
                envelope.set(&member.alias, router.column_template(&member.column));
            }
            self.fields.set("value", envelope);
        }
    }

    /// Adds the `cloudevents` setting that matches the output of Debezium's CloudEventsConverter
    /// for an outbox.
    fn set_cloudevents(&mut self, connector: &DebeziumConnector) {
        let server = connector.first_of(&["topic.prefix", "database.server.name"]);
        let server = server.map_or("", |server| server.value.as_str());
        let mut event = Mapping::of("mode", "structured");
        event.set(
            "source",
            format!(
                "/debezium/postgresql/{}",
                reference::translate_for_template(server, "TOPIC_PREFIX").text
            ),
        );
        connector.record_difference(DifferenceKind::CloudEvents,
            "CloudEvents lack Debezium's extensions, `iodebezium…`, and their `data` has no schema."
                .to_owned(),
        );
        self.fields.set("cloudevents", event);
    }
}

fn headers(connector: &DebeziumConnector, router: &EventRouter<'_>) -> Mapping {
    let mut headers = Mapping::default();
    let reserved_alias = "id";
    let placements = unique_placements(connector, router, FieldTarget::Header, reserved_alias);
    // By default, pgoutbox sends an `eventType` header directly after `id`. If Debezium sends no
    // such header, a null value removes it. If Debezium does, the headers have the same order
    // only if `eventType` is the first placement.
    match placements.iter().position(|placement| placement.alias == "eventType") {
        None => headers.set("eventType", Node::Null),
        Some(0) => {}
        Some(_) => connector.record_difference(
            DifferenceKind::HeaderOrder,
            "The `eventType` header directly follows `id`.".to_owned(),
        ),
    }
    for placement in placements {
        headers.set(&placement.alias, router.column_template(&placement.column));
    }
    headers
}

/// Returns the route's `trace_context`. If no column is configured, Debezium reads
/// `tracingspancontext` where it exists.
fn trace_context(router: &EventRouter<'_>) -> Node {
    let Some(column) = router.get("tracing.span.context.field") else {
        let mut default = Mapping::of("column", "tracingspancontext");
        default.set("optional", "true");
        return default.into();
    };
    router.column_reference(column.value.trim()).into()
}

/// Returns the placements for `target`, one for each alias. The last one wins, as with Kafka's
/// `lastHeader`. A placement with the alias `reserved` is omitted, because the record already has a
/// header or field of that name.
fn unique_placements<'r>(
    connector: &DebeziumConnector,
    router: &'r EventRouter<'_>,
    target: FieldTarget,
    reserved: &str,
) -> Vec<&'r Placement> {
    let mut placed: Vec<&Placement> = Vec::new();
    for placement in router.placements.iter().filter(|it| it.target == target) {
        let Placement { alias, column, .. } = placement;
        if alias == reserved {
            connector.record_difference(
                DifferenceKind::Placement,
                format!("`{alias}` is sent once, and not again from column `{column}`."),
            );
        } else if let Some(earlier) = placed.iter_mut().find(|it| it.alias == *alias) {
            connector.record_difference(
                DifferenceKind::Placement,
                format!("`{alias}` is placed twice, but sent once, from column `{column}`."),
            );
            *earlier = placement;
        } else {
            placed.push(placement);
        }
    }
    placed
}

/// Returns a comment on two Debezium conventions that often surprise users: the `id` header, and
/// the case of topic names.
fn conventions_note(topic_includes_aggregate_type: bool) -> String {
    let case = match topic_includes_aggregate_type {
        true => ", and names keep the case of the aggregate type: `Order`, not `order`",
        false => "",
    };
    format!("As with Debezium, the event ID is in the `id` header{case}.")
}
