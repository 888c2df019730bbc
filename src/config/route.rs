//! `routes`.

use super::condition::conditions;
use super::field::{Field, Fields};
use super::message::{self, MessageConfig};
use super::parking::{drops_unroutable, refused};
use super::payload_schema::{AvroConfig, JsonSchemaConfig, avro, json_schema};
use super::schema::schema;
use super::sink::{DESTINATION_KEYS, DeclaredSink};
use super::target::target;
use super::{
    CloudEventsBinding, CloudEventsMode, Condition, ConfigError, Location, Refused, SchemaConfig,
    SinkConfig, TargetConfig, TemplatePart, TemplateText,
};
use crate::schema::{RecordPart, Subjects};

/// Headers are numbered by a byte; two are there by default, and a CloudEvent may bring some thirty.
const MAX_HEADERS: usize = 200;

/// The router numbers them by 16 bits, and needs one number for itself.
const MAX_ROUTES: usize = 65_535;

/// What a route omits, by source.
pub(super) struct RouteDefaults {
    /// The topic or exchange.
    destination: &'static str,
    /// Each with its template.
    headers: [(&'static str, &'static str); 2],
    headers_from: Option<&'static str>,
}

/// As EventRouter has them.
pub(super) const POSTGRES: RouteDefaults = RouteDefaults {
    destination: "outbox.event.${aggregate_type}",
    headers: [("id", "${id}"), ("eventType", "${event_type}")],
    headers_from: None,
};

pub(super) const CASSANDRA: RouteDefaults = RouteDefaults {
    destination: "${aggregate_type}",
    headers: [("id", "${id}"), ("payload_version", "${payload_version}")],
    headers_from: Some("headers"),
};

/// The keys of a route, but for those of its [`message`], its conditions and its destination.
const KEYS: [&str; 10] = [
    "key",
    "headers",
    "headers_from",
    "trace_context",
    "schema",
    "avro",
    "json_schema",
    "refused",
    "dead_letter",
    "unroutable",
];

#[derive(Clone, Debug)]
pub struct RouteConfig {
    /// Which events: all of these must hold; empty matches all.
    pub matches: Vec<Condition>,
    /// Index into [`Config::sinks`](super::Config::sinks); without a meaning where the target is nowhere.
    pub sink: usize,
    pub target: TargetConfig,
    /// The default ones, `id` and `eventType`, come first, unless the file has others of their names or `null`.
    pub headers: Vec<(String, TemplateText)>,
    /// The column of a JSON object whose members are headers, too.
    pub headers_from: Option<TemplateText>,
    pub message: MessageConfig,
    /// Whose id goes in front of the value.
    pub schema: Option<SchemaConfig>,
    pub avro: Vec<AvroConfig>,
    pub json_schema: Option<JsonSchemaConfig>,
    /// The column with the writer's trace context. An optional one has no location.
    pub trace_context: Option<TemplateText>,
    pub refused: Refused,
    /// `unroutable: drop`: events for which RabbitMQ has no bound queue are discarded.
    pub drops_unroutable: bool,
}

impl RouteConfig {
    fn dropping(matches: Vec<Condition>) -> Self {
        Self {
            matches,
            sink: 0,
            target: TargetConfig::Nowhere,
            headers: Vec::new(),
            headers_from: None,
            message: MessageConfig::default(),
            schema: None,
            avro: Vec::new(),
            json_schema: None,
            trace_context: None,
            refused: Refused::default(),
            drops_unroutable: false,
        }
    }

    /// Whether it may take events of this table, given as `schema.table`.
    pub fn takes_table(&self, table: &str) -> bool {
        let mut for_table = self.matches.iter().filter(|condition| condition.is_for_table());
        for_table.all(|condition| condition.accepts.accepts(table.as_bytes()))
    }

    pub fn avro(&self, part: RecordPart) -> Option<&AvroConfig> {
        self.avro.iter().find(|it| it.part == part)
    }

    /// Whether an event can violate a schema of the route.
    pub fn has_schemas(&self) -> bool {
        self.json_schema.is_some() || !self.avro.is_empty()
    }

    /// Whether a new version or subject in a registry can change the route's schemas.
    pub fn follows_registry(&self) -> bool {
        self.avro.iter().any(AvroConfig::follows_registry)
            || self
                .json_schema
                .as_ref()
                .is_some_and(|it| matches!(it.registered, Some((_, _, None))))
    }

    /// Its loaded schemas.
    pub fn subjects(&self) -> impl Iterator<Item = &Subjects> {
        let json = self.json_schema.iter().filter_map(|it| it.subjects.as_deref());
        json.chain(self.avro.iter().filter_map(|it| it.subjects.as_deref()))
    }

    /// Where events go that were refused for good, if not only to the table.
    pub fn dead_letter(&self) -> Option<&TargetConfig> {
        if let Refused::DeadLetter(target) = &self.refused { target.as_ref() } else { None }
    }

    /// The roles and columns that it cannot do without, what refers to each, and whether it decides
    /// where an event goes.
    pub fn names(&self) -> impl Iterator<Item = (&str, Location, bool)> {
        let dead_letter = self.dead_letter().map(TargetConfig::templates).unwrap_or_default();
        let dead_letter = dead_letter.into_iter().map(|(template, _)| (template, false));
        let conditions = self.matches.iter().filter(|condition| !condition.is_for_table());
        let conditions = conditions.map(|it| (it.column.as_str(), it.location, true));
        // A table may lack the column of a default header or attribute.
        let headers = self
            .headers
            .iter()
            .map(|(_, header)| header)
            .chain(&self.headers_from)
            .chain(&self.trace_context);
        let contents = headers.chain(self.message.templates()).map(|template| (template, false));
        let contents = contents.filter(|(template, _)| template.location != Location::default());
        let templates = self.target.templates().into_iter().chain(dead_letter).chain(contents);
        conditions.chain(templates.flat_map(|(template, decides)| {
            template.names().map(move |name| (name, template.location, decides))
        }))
    }
}

impl RouteConfig {
    /// The roles and columns that say which events it takes, and where each goes with what key.
    pub fn placing_names(&self) -> impl Iterator<Item = &str> {
        let conditions = self.matches.iter().filter(|condition| !condition.is_for_table());
        let target = self.target.templates().into_iter().map(|(template, _)| template);
        let templates = target.chain(&self.message.partition).flat_map(TemplateText::names);
        conditions.map(|condition| condition.column.as_str()).chain(templates)
    }

    /// The header that has nothing but the event's id, if there is one.
    pub fn id_header(&self) -> Option<&str> {
        let is_id = |template: &TemplateText| {
            matches!(&*template.parts, [TemplatePart::Placeholder(name, filters)]
                     if name == "id" && filters.is_empty())
        };
        let own = self.headers.iter().find(|(_, template)| is_id(template));
        let cloudevents = self.message.cloudevents.as_ref();
        let attribute =
            cloudevents.filter(|it| it.mode == CloudEventsMode::Headers(CloudEventsBinding::KAFKA));
        own.map(|(name, _)| name.as_str()).or(attribute.map(|_| "ce_id"))
    }
}

/// All routes in the file's order; without any, EventRouter's default to the only sink.
pub(super) fn routes(
    root: &Fields<'_>,
    sinks: &[DeclaredSink],
    defaults: &RouteDefaults,
) -> Result<Vec<RouteConfig>, ConfigError> {
    match sinks {
        [_] => root.read_or("routes", "[{}]", |field| list(field, sinks, defaults)),
        _ => match root.get("routes") {
            Some(field) => list(field, sinks, defaults),
            None => {
                let message = "`routes` is missing: it is required to assign events to sinks";
                Err(ConfigError::invalid(root.field.location, message))
            }
        },
    }
}

fn list(
    field: &Field<'_>,
    sinks: &[DeclaredSink],
    defaults: &RouteDefaults,
) -> Result<Vec<RouteConfig>, ConfigError> {
    let mut routes: Vec<RouteConfig> = Vec::new();
    let mut catch_all = None;
    for item in field.list()? {
        if let Some(Location { line, .. }) = catch_all {
            let must = format!("is unreachable: the route on line {line} matches every event");
            item.record(item.invalid(&must))?;
        }
        let errors = item.error_count();
        let route = item.recover(|item| route(item, sinks, defaults))?;
        let matches_all = route.as_ref().is_some_and(|it| it.matches.is_empty());
        catch_all = (matches_all && item.error_count() == errors).then_some(item.location);
        routes.extend(route);
    }
    match field.list()?.len() {
        0 => Err(field.invalid("must contain at least one route")),
        1..=MAX_ROUTES => Ok(routes),
        _ => Err(field.invalid(&format!("can have at most {MAX_ROUTES} routes"))),
    }
}

fn route(
    item: &Field<'_>,
    sinks: &[DeclaredSink],
    defaults: &RouteDefaults,
) -> Result<RouteConfig, ConfigError> {
    let fields = item.fields(
        &[&["match", "drop", "sink"][..], &DESTINATION_KEYS, &KEYS, &message::KEYS].concat(),
    )?;
    let matches = fields.read("match", conditions)?.unwrap_or_default();
    if fields.read("drop", |f| f.choice(&[("true", true), ("false", false)]))? == Some(true) {
        return dropping(&fields, matches);
    }
    let sink = match (fields.get("sink"), sinks) {
        (None, [_]) => 0,
        _ => sink(fields.need("sink")?, sinks)?,
    };
    // An invalid sink has its own error.
    let Some((name, Some(kind))) = sinks.get(sink) else {
        return Ok(RouteConfig::dropping(matches));
    };
    let message = message::message(&fields, kind)?;
    if let (Some(schema), true) = (fields.get("schema"), message.is_structured()) {
        let must = "cannot be combined with `cloudevents: {mode: structured}`, whose value must be \
             plain JSON";
        return Err(schema.invalid(must));
    }
    let target = target(&fields, name, kind, defaults.destination)?;
    let avro = fields.read("avro", |field| avro(field, &target, &message))?.unwrap_or_default();
    if let Some(schema) =
        fields.get("schema").filter(|_| avro.iter().any(|it| it.part == RecordPart::Value))
    {
        return Err(
            schema.invalid("cannot be combined with `avro.value`, which adds the schema ID itself")
        );
    }
    Ok(RouteConfig {
        matches,
        sink,
        refused: refused(&fields, name, &target)?,
        drops_unroutable: drops_unroutable(&fields, &target)?,
        target,
        headers: fields.read_or("headers", "{}", |field| headers(field, kind, defaults))?,
        headers_from: match (fields.get("headers_from"), defaults.headers_from) {
            (Some(field), Some(_)) if field.is_null() => None,
            (_, Some(column)) => Some(fields.read_or("headers_from", column, Field::column)?),
            (_, None) => fields.read("headers_from", Field::column)?,
        },
        message,
        schema: fields.read("schema", schema)?,
        avro,
        json_schema: fields.read("json_schema", json_schema)?,
        trace_context: fields.read("trace_context", trace_context)?,
    })
}

fn trace_context(field: &Field<'_>) -> Result<TemplateText, ConfigError> {
    if !field.is_map() {
        return field.column();
    }
    let fields = field.fields(&["column", "optional"])?;
    let column = fields.need("column")?.column()?;
    let is_optional =
        fields.read_or("optional", "false", |it| it.choice(&[("true", true), ("false", false)]))?;
    Ok(if is_optional { TemplateText { location: Location::default(), ..column } } else { column })
}

/// A route that drops what it takes; anything that tells of a destination contradicts that.
fn dropping(fields: &Fields<'_>, matches: Vec<Condition>) -> Result<RouteConfig, ConfigError> {
    let mut others = ["sink"].into_iter().chain(DESTINATION_KEYS).chain(KEYS).chain(message::KEYS);

    if let Some((key, field)) = others.find_map(|key| Some((key, fields.get(key)?))) {
        let message = format!("`{key}` cannot be combined with `drop: true`");
        return Err(ConfigError::invalid(field.key_location, message));
    }
    Ok(RouteConfig::dropping(matches))
}

fn sink(field: &Field<'_>, sinks: &[DeclaredSink]) -> Result<usize, ConfigError> {
    if field.is_list() {
        let message = "a route can have only one sink: to deliver to another, run a second relay with its \
             own slot";
        return Err(ConfigError::invalid(field.location, message));
    }
    let name = field.text()?;
    let names = || sinks.iter().map(|(name, _)| name.as_str());
    let unknown = || ConfigError::unknown(field.location, "sink", &name, names());
    names().position(|known| known == name).ok_or_else(unknown)
}

/// The default ones first, whatever the file makes of them; `null` leaves one out.
fn headers(
    field: &Field<'_>,
    sink: &SinkConfig,
    defaults: &RouteDefaults,
) -> Result<Vec<(String, TemplateText)>, ConfigError> {
    let named = field.named()?;
    let fields = field.open()?;
    if named.len() > MAX_HEADERS {
        return Err(field.invalid(&format!("can have at most {MAX_HEADERS} headers")));
    }
    let mut headers = Vec::new();
    for (name, template) in defaults.headers {
        if fields.get(name).is_some_and(Field::is_null) {
            continue;
        }
        headers.push((name.to_owned(), fields.read_or(name, template, Field::template)?));
    }
    for (name, header) in named {
        if !sink.allows_header(name) {
            return Err(header
                .invalid("has a name that is invalid, or reserved for the sink's own settings"));
        }
        if defaults.headers.iter().all(|(default, _)| *default != name) {
            headers.push((name.to_owned(), header.template()?));
        }
    }
    Ok(headers)
}
