//! The one route: what an event's record is made of.

use super::connector::{DebeziumConnector, Setting};
use super::converter::{Encoding, encoding};
use super::event_router::{EventRouter, FieldPlace, Placement};
use super::rabbitmq;
use super::topic::topic;
use super::yaml::{Mapping, Node};
use crate::config::ConfigError;
use crate::outbox::Role;

/// A route, and what has to be known about it.
#[derive(Debug, Default)]
pub(super) struct NotedRoute {
    pub(super) fields: Mapping,
    pub(super) notes: Vec<String>,
}

pub(super) fn route(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
    is_kafka: bool,
) -> Result<NotedRoute, ConfigError> {
    let mut route = NotedRoute::default();
    let topic = topic(router)?;
    route.notes.push(as_debezium(topic.depends_on_type));
    if connector.get("extended.headers.enabled").is_none_or(Setting::is_true) {
        route
            .notes
            .push("Debezium's own headers, `__debezium.context.…`, are not sent.".to_owned());
    }
    if !router.strangers.is_empty() {
        route.notes.push(format!(
            "These transforms were not imported: {}. Check whether this route must replace them.",
            router.strangers.join(", ")
        ));
    }
    if is_kafka {
        if let Some(name) = topic.name {
            route.fields.set("topic", name);
        }
        route.key(connector);
        route.metadata(router);
    } else {
        rabbitmq::destination(connector, topic.name, &mut route.fields);
    }
    route.value(connector, router);
    route.headers(connector, router);
    Ok(route)
}

impl NotedRoute {
    fn key(&mut self, connector: &DebeziumConnector) {
        let (key, column) = match encoding(connector, "key") {
            Encoding::Json => (r#""${aggregate_id}""#, "a text column"),
            Encoding::JsonWithSchema => (
                r#"{"schema":{"type":"string","optional":false},"payload":"${aggregate_id}"}"#,
                "a text column that is NOT NULL (otherwise `optional` is `true`)",
            ),
            Encoding::Raw | Encoding::CloudEvents | Encoding::Other(_) | Encoding::Unsaid => return,
        };
        let note = format!(
            "For {column}, this matches the key that JsonConverter writes, so events keep their \
             partitions. Remove this line to use the plain aggregate ID as the key."
        );
        self.fields.noted(vec![note], "key", key);
    }

    /// What Kafka has beside key, value and headers.
    fn metadata(&mut self, router: &EventRouter<'_>) {
        if let Some(column) = router.get("table.field.event.timestamp") {
            self.fields.set("timestamp", Mapping::of("column", column.value.as_str()));
        }
        let partition = router.placements.iter().find(|it| it.place == FieldPlace::Partition);
        if let Some(Placement { column, .. }) = partition {
            self.fields.set("partition", column.as_str());
        }
    }

    fn value(&mut self, connector: &DebeziumConnector, router: &EventRouter<'_>) {
        if router.is_true("route.tombstone.on.empty.payload") {
            self.fields.set("empty_payload", "tombstone");
        }
        let is_expanded = router.is_true("table.expand.json.payload");
        let payload = if is_expanded { "${payload}" } else { "${payload|text}" };
        let encoding = encoding(connector, "value");
        if encoding == Encoding::CloudEvents {
            self.cloudevents(connector);
            return;
        }
        let in_envelope = router.placements.iter().filter(|it| it.place == FieldPlace::Envelope);
        let mut envelope = Mapping::of("payload", payload);
        let mut is_enveloped = false;
        for placement in in_envelope {
            is_enveloped = true;
            self.place(&mut envelope, placement, router);
        }
        let difference = difference(&encoding, is_expanded, is_enveloped);
        if is_enveloped {
            self.fields.noted(difference.into_iter().collect(), "value", envelope);
        } else if encoding == Encoding::Json && !is_expanded {
            self.fields.noted(difference.into_iter().collect(), "value", payload);
        } else {
            self.notes.extend(difference);
        }
    }

    /// As Debezium's CloudEventsConverter has them with an outbox.
    fn cloudevents(&mut self, connector: &DebeziumConnector) {
        let server = connector.first(&["topic.prefix", "database.server.name"]);
        let server = server.map_or("", |server| server.value.as_str());
        let mut event = Mapping::of("mode", "structured");
        event.set("source", format!("/debezium/postgresql/{server}"));
        let note = "Debezium's own extensions, `iodebezium…`, are not sent.".to_owned();
        self.fields.noted(vec![note], "cloudevents", event);
    }

    fn headers(&mut self, connector: &DebeziumConnector, router: &EventRouter<'_>) {
        let mut headers = Mapping::default();
        let placements = router.placements.iter().filter(|it| it.place == FieldPlace::Header);
        let placements: Vec<&Placement> = placements.collect();
        match placements.iter().find(|placement| placement.alias == "eventType") {
            None => headers.set("eventType", Node::Null),
            Some(it) if router.is_of(Role::EventType, &it.column) => {}
            Some(it) => self.place(&mut headers, it, router),
        }
        for placement in placements.iter().filter(|it| !matches!(&*it.alias, "id" | "eventType")) {
            self.place(&mut headers, placement, router);
        }
        if let Some(column) = router.get("tracing.span.context.field") {
            let template = format!("${{{}|traceparent}}", column.value);
            headers.set("traceparent", template);
        }
        if !headers.is_empty() {
            self.fields.set("headers", headers);
        }
        if matches!(encoding(connector, "header"), Encoding::Json | Encoding::JsonWithSchema) {
            self.notes
                .push("Debezium encodes headers as JSON; pgoutbox sends plain text.".to_owned());
        }
    }

    /// One more column in an envelope or in the headers.
    fn place(&mut self, map: &mut Mapping, placement: &Placement, router: &EventRouter<'_>) {
        let Placement { column, alias, .. } = placement;
        let Some(template) = router.template(column) else {
            self.notes.push(format!(
                "`{alias}` was omitted: column `{column}` is named after a role that is mapped \
                 to another column."
            ));
            return;
        };
        map.noted(time(column).into_iter().collect(), alias, template);
    }
}

/// Two things that are often expected to be otherwise.
fn as_debezium(depends_on_type: bool) -> String {
    let case = match depends_on_type {
        true => ", and names keep the case of the aggregate type: `Order`, not `order`",
        false => "",
    };
    format!("As with Debezium, the event ID is in the `id` header{case}.")
}

/// What a consumer sees of the payload that is different.
fn difference(encoding: &Encoding, is_expanded: bool, is_enveloped: bool) -> Option<String> {
    let note = match encoding {
        Encoding::Raw if !is_enveloped => return None,
        Encoding::CloudEvents => return None,
        Encoding::Raw => {
            "pgoutbox sends JSON, whereas Debezium's StringConverter writes `Struct{payload=…}`."
        }
        Encoding::Json if is_enveloped && !is_expanded => {
            "The payload is a JSON string, as with JsonConverter; use `${payload}` to embed it \
             as JSON."
        }
        Encoding::Json if is_expanded => {
            "The payload is the JSON stored in PostgreSQL, including the nulls and empty arrays \
             that Debezium omits."
        }
        Encoding::Json => {
            "This line encodes the payload as a JSON string, as JsonConverter does. Remove it to \
             send the payload unchanged, so that consumers parse it only once."
        }
        Encoding::JsonWithSchema => {
            "JsonConverter wraps the payload as `{\"schema\": …, \"payload\": …}`. pgoutbox \
             sends it unchanged: consumers must no longer unwrap it."
        }
        Encoding::Unsaid => {
            "The connector does not set `value.converter`. Records are identical if the Kafka \
             Connect worker uses StringConverter; JsonConverter encodes the payload as a JSON \
             string."
        }
        Encoding::Other(name) => {
            return Some(format!(
                "Debezium encodes the payload with `{name}`; pgoutbox sends it unchanged."
            ));
        }
    };
    Some(note.to_owned())
}

/// Whether the column seems to hold a time, of which Debezium's form may be another.
fn time(column: &str) -> Option<String> {
    let name = column.to_ascii_lowercase();
    let is_time = name.contains("time") || name.contains("date") || name.ends_with("at");
    is_time.then(|| {
        format!("For a `timestamp` without time zone, Debezium sends microseconds: `${{{column}|epoch_us}}`.")
    })
}
