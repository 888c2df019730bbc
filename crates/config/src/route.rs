//! Parses `routes`. A route selects events by their columns, and gives them a sink, a destination
//! and a message format. The router uses the first route that matches an event.
//!
//! A template that the user wrote has its line and column in the file. A built-in one has *no
//! location*, which is `Location::default()`. For a message's headers and content, having no
//! location also marks a template as optional: the table may lack the columns that it uses.

mod headers;
mod omit;

use pgoutbox_schema::{RecordPart, Subjects};

use self::headers::{HeaderSetting, parse_headers, parse_shared_headers};
use self::omit::{OmittedMember, parse_omit};
use super::addressing::DefaultName;
use super::amazon;
use super::condition::parse_conditions;
use super::field::{Field, Fields};
use super::message::{self, MessageConfig};
use super::parking::{parse_drops_unroutable, parse_rejection_policy};
use super::payload_schema::{AvroConfig, JsonSchemaConfig, parse_avro, parse_json_schema};
use super::schema::parse_schema;
use super::sink::{DESTINATION_KEYS, DeclaredSink};
use super::target::parse_target;
use super::{
    CloudEventsBinding, CloudEventsMode, Condition, ConfigError, Filter, Location, RejectionPolicy,
    SchemaConfig, SinkConfig, TableConfig, TargetConfig, TemplatePart, TemplateText,
};

/// The router indexes routes by a `u16`, and reserves `u16::MAX` for dead letters.
const MAX_ROUTES: usize = 65_535;

/// The defaults of a route, most of which depend on the source database.
pub(super) struct RouteDefaults<'a> {
    /// The template of the topic or exchange.
    destination: &'static str,
    /// The name and the template of each default header.
    headers: [(&'static str, &'static str); 2],
    /// The column that holds additional headers, if there is one by default.
    headers_from: Option<&'static str>,
    /// The top-level `headers`.
    shared_headers: &'a [HeaderSetting],
}

/// The defaults for PostgreSQL, which follow Debezium's outbox `EventRouter`.
pub(super) const POSTGRES_DEFAULTS: RouteDefaults<'static> = RouteDefaults {
    destination: "outbox.event.${aggregate_type}",
    headers: [("id", "${id}"), ("eventType", "${event_type}")],
    headers_from: None,
    shared_headers: &[],
};

pub(super) const CASSANDRA_DEFAULTS: RouteDefaults<'static> = RouteDefaults {
    destination: "${aggregate_type}",
    headers: [("id", "${id}"), ("payload_version", "${payload_version}")],
    headers_from: Some("headers"),
    shared_headers: &[],
};

/// The YAML keys of a route, other than `match`, `drop`, `sink`, [`DESTINATION_KEYS`] and
/// [`message::KEYS`].
const KEYS: [&str; 11] = [
    "key",
    "omit",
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
    /// The conditions that an event must all satisfy. An empty list matches every event.
    pub matches: Vec<Condition>,
    /// The index into [`Config::sinks`](super::Config::sinks). It has no meaning if the route
    /// drops its events.
    pub sink: usize,
    /// The templates of the destination and the key, or `Nowhere` if the route drops its events.
    pub target: TargetConfig,
    /// The name and the template of each header. The default headers come first, unless the file
    /// sets them to `null`.
    pub headers: Vec<(String, TemplateText)>,
    /// The column that holds a JSON object whose members become additional headers.
    pub headers_from: Option<TemplateText>,
    /// The format of the message, such as its converters and CloudEvents attributes.
    pub message: MessageConfig,
    /// The JSON members that are removed from a row before its message is built.
    pub omit: Vec<OmittedMember>,
    /// The registered schema whose ID is prepended to an already encoded value.
    pub schema: Option<SchemaConfig>,
    /// The Avro encodings, at most one each for the key and the value.
    pub avro: Vec<AvroConfig>,
    /// The schema against which payloads are validated.
    pub json_schema: Option<JsonSchemaConfig>,
    /// The column with the application's OpenTelemetry trace context. With `optional: true`, the
    /// template has no location.
    pub trace_context: Option<TemplateText>,
    /// What to do with an event that the destination rejects.
    pub refused: RejectionPolicy,
    /// Whether to discard the events for which RabbitMQ has no bound queue (`unroutable: drop`).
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
            omit: Vec::new(),
            schema: None,
            avro: Vec::new(),
            json_schema: None,
            trace_context: None,
            refused: RejectionPolicy::default(),
            drops_unroutable: false,
        }
    }

    /// Whether the route's conditions on the table name accept `table`, which is given as
    /// `schema.table`.
    pub fn matches_table(&self, table: &str) -> bool {
        let mut table_conditions =
            self.matches.iter().filter(|condition| condition.tests_table_name());
        table_conditions.all(|condition| {
            let matcher = &condition.accepts;
            matcher.accepts(table.as_bytes())
        })
    }

    /// Returns the Avro encoding of the key or of the value, if it has one.
    pub fn avro(&self, part: RecordPart) -> Option<&AvroConfig> {
        self.avro.iter().find(|it| it.part == part)
    }

    /// Whether an event can violate a schema of the route.
    pub fn has_schemas(&self) -> bool {
        self.json_schema.is_some() || !self.avro.is_empty()
    }

    /// Whether a new version or subject in a registry can change the route's schemas.
    pub fn follows_registry(&self) -> bool {
        let uses_latest_json_schema = self
            .json_schema
            .as_ref()
            .and_then(|schema| schema.registered.as_ref())
            .is_some_and(|(_registry, _subject, pinned_version)| pinned_version.is_none());
        self.avro.iter().any(AvroConfig::follows_registry) || uses_latest_json_schema
    }

    /// Returns the loaded subjects of the route's `json_schema`, `avro` and `schema`.
    pub fn subjects(&self) -> impl Iterator<Item = &Subjects> {
        let json = self.json_schema.iter().filter_map(|it| it.subjects.as_deref());
        let avro = self.avro.iter().filter_map(|it| it.subjects.as_deref());
        let prefix = self.schema.iter().filter_map(|it| it.subjects.as_deref());
        json.chain(avro).chain(prefix)
    }

    /// Returns the destination for dead letters, if the route sends them somewhere instead of only
    /// storing them.
    pub fn dead_letter(&self) -> Option<&TargetConfig> {
        if let RejectionPolicy::DeadLetter(target) = &self.refused { target.as_ref() } else { None }
    }

    /// Returns the roles and columns that a table must have for this route. Each item has the name,
    /// the location of the setting that uses it, and whether its value decides the event's
    /// route or destination.
    pub fn required_columns(&self) -> impl Iterator<Item = (&str, Location, bool)> {
        // `TargetConfig::templates` pairs each template with whether it decides the destination.
        // That flag is set to false for the dead-letter target, which has no influence on where an
        // event is normally sent.
        let dead_letter = self.dead_letter().map_or_default(TargetConfig::templates);
        let dead_letter = dead_letter.into_iter().map(|(template, _)| (template, false));
        let conditions = self.matches.iter().filter(|condition| !condition.tests_table_name());
        let decides_route = true;
        let conditions = conditions
            .map(move |condition| (condition.column.as_str(), condition.location, decides_route));

        // Headers and content never decide the destination. Those without a location are left out,
        // because their columns are optional.
        let contents = self.content_templates().map(|template| (template, false));
        let contents = contents.filter(|(template, _)| template.location != Location::default());

        let templates = self.target.templates().into_iter().chain(dead_letter).chain(contents);
        let placeholders = templates.flat_map(|(template, decides_destination)| {
            template.column_names().map(move |name| (name, template.location, decides_destination))
        });
        let omitted = self.omit.iter().map(|it| (it.column.as_str(), it.location, false));
        conditions.chain(placeholders).chain(omitted)
    }

    /// Returns the templates of the headers and of the settings in [`Self::message`].
    fn content_templates(&self) -> impl Iterator<Item = &TemplateText> {
        let headers = self.headers.iter().map(|(_, header)| header);
        headers.chain(&self.headers_from).chain(&self.trace_context).chain(self.message.templates())
    }
}

impl RouteConfig {
    /// Returns the roles and columns that decide whether an event matches, and its destination, key
    /// and partition.
    pub fn routing_columns(&self) -> impl Iterator<Item = &str> {
        let conditions = self.matches.iter().filter(|condition| !condition.tests_table_name());
        let target = self.target.templates().into_iter().map(|(template, _)| template);
        let templates = target.chain(&self.message.partition).flat_map(TemplateText::column_names);
        conditions.map(|condition| condition.column.as_str()).chain(templates)
    }

    /// Returns the name of a header whose value is exactly the event's ID, if there is one.
    pub fn id_header(&self) -> Option<&str> {
        let is_id = |template: &TemplateText| {
            matches!(&*template.parts, [TemplatePart::Placeholder(name, filters)]
                     if name == "id" && filters.is_empty())
        };
        if let Some((name, _)) = self.headers.iter().find(|(_, template)| is_id(template)) {
            return Some(name.as_str());
        }

        // In binary mode, the Kafka binding of CloudEvents has its own header for the ID.
        let cloudevents = self.message.cloudevents.as_ref()?;
        let uses_kafka_headers =
            cloudevents.mode == CloudEventsMode::Headers(CloudEventsBinding::KAFKA);
        uses_kafka_headers.then_some("ce_id")
    }
}

/// Parses `routes` and `headers` from the top level of the file. With a single sink, `routes` is
/// optional, and defaults to one route that has only default settings, provided that the sink has a
/// default destination.
pub(super) fn parse_routes(
    root: &Fields<'_>,
    sinks: &[DeclaredSink],
    tables: &[&TableConfig],
    defaults: &RouteDefaults<'_>,
) -> Result<Vec<RouteConfig>, ConfigError> {
    // `routes` is required if the only sink has no default destination. `rules.word` is the sink's
    // term for a destination, such as `queue`.
    if let [(name, Some(sink))] = sinks
        && let Some(rules) = sink.name_rules()
        && rules.default == DefaultName::Required
        && root.get("routes").is_none()
    {
        let word = rules.word;
        let message = format!(
            "`routes` is missing: sink `{name}` needs a {word}, as in `routes: [{{{word}: events.fifo}}]`"
        );
        return Err(ConfigError::invalid(root.field.location, message));
    }

    let shared_headers = root.read("headers", parse_shared_headers)?.unwrap_or_default();
    let defaults = &RouteDefaults { shared_headers: &shared_headers, ..*defaults };
    let parse_list = |field: &Field<'_>| parse_route_list(field, sinks, tables, defaults);
    match sinks {
        [_] => root.read_or("routes", "[{}]", parse_list),
        _ => match root.get("routes") {
            Some(field) => parse_list(field),
            None => {
                let message = "`routes` is missing: it is required to assign events to sinks";
                Err(ConfigError::invalid(root.field.location, message))
            }
        },
    }
}

/// Parses the list of routes in file order. A route that follows a catch-all route is unreachable,
/// and is rejected.
fn parse_route_list(
    field: &Field<'_>,
    sinks: &[DeclaredSink],
    tables: &[&TableConfig],
    defaults: &RouteDefaults<'_>,
) -> Result<Vec<RouteConfig>, ConfigError> {
    let mut routes: Vec<RouteConfig> = Vec::new();
    let mut catch_all_location = None;
    for item in field.list()? {
        if let Some(Location { line, .. }) = catch_all_location {
            let requirement = format!(
                "is unreachable: the route on line {line} matches every event; to send an event to \
                 both destinations, add a second relay (see docs/many-relays.md)"
            );
            item.fail_or_record(item.invalid(&requirement))?;
        }
        let errors_before = item.recorded_error_count();
        let route = item.read_or_record_error(|item| parse_route(item, sinks, tables, defaults))?;
        let matches_all = route.as_ref().is_some_and(|it| it.matches.is_empty());
        // An invalid `match` is skipped once its error is recorded. The route then has no
        // conditions, but was not meant as a catch-all.
        let is_valid = item.recorded_error_count() == errors_before;
        catch_all_location = (matches_all && is_valid).then_some(item.location);
        routes.extend(route);
    }
    match field.list()?.len() {
        0 => Err(field.invalid("must contain at least one route")),
        1..=MAX_ROUTES => Ok(routes),
        _ => Err(field.invalid(&format!("can have at most {MAX_ROUTES} routes"))),
    }
}

fn parse_route(
    item: &Field<'_>,
    sinks: &[DeclaredSink],
    tables: &[&TableConfig],
    defaults: &RouteDefaults<'_>,
) -> Result<RouteConfig, ConfigError> {
    let fields = item.map_with_keys(
        &[&["match", "drop", "sink"][..], &DESTINATION_KEYS, &KEYS, &message::KEYS].concat(),
    )?;
    let matches = fields.read("match", parse_conditions)?.unwrap_or_default();
    let drops_events =
        fields.read("drop", |field| field.choice(&[("true", true), ("false", false)]))?;
    if drops_events.unwrap_or(false) {
        return parse_drop_route(&fields, matches);
    }

    let sink = match (fields.get("sink"), sinks) {
        // A route need not name the only sink.
        (None, [_]) => 0,
        (None, [_, _, ..]) => {
            let choices = Vec::from_iter(sinks.iter().map(|(name, _)| format!("`sink: {name}`")));
            let reason = "with several sinks, each route must name one";
            return Err(fields
                .missing("sink")
                .explained(&format!("{reason}; add {}", choices.join(" or "))));
        }
        _ => find_sink_index(fields.need("sink")?, sinks)?,
    };
    // An inspection has already recorded the error of an invalid sink, and continues with a dummy
    // route.
    let Some((sink_name, Some(sink_config))) = sinks.get(sink) else {
        return Ok(RouteConfig::dropping(matches));
    };

    let message = message::parse_message(&fields, sink_config)?;
    if let Some(schema) = fields.get("schema")
        && message.is_structured_cloudevent()
    {
        let requirement = "cannot be combined with `cloudevents: {mode: structured}`, whose value must be \
             plain JSON";
        return Err(schema.invalid(requirement));
    }
    let target = parse_target(&fields, sink_name, sink_config, defaults.destination)?;
    let avro =
        fields.read("avro", |field| parse_avro(field, &target, &message))?.unwrap_or_default();
    let has_avro_value = avro.iter().any(|encoding| encoding.part == RecordPart::Value);
    if has_avro_value && let Some(schema) = fields.get("schema") {
        return Err(
            schema.invalid("cannot be combined with `avro.value`, which adds the schema ID itself")
        );
    }

    let mut route = RouteConfig {
        matches,
        sink,
        refused: parse_rejection_policy(&fields, sink_name, &target)?,
        drops_unroutable: parse_drops_unroutable(&fields, &target)?,
        target,
        headers: fields
            .read_or("headers", "{}", |field| parse_headers(field, sink_config, defaults))?,
        headers_from: match (fields.get("headers_from"), defaults.headers_from) {
            // `null` disables the default column.
            (Some(field), Some(_)) if field.is_null()? => None,
            (_, Some(column)) => {
                Some(fields.read_or("headers_from", column, parse_headers_from)?)
            }
            (_, None) => fields.read("headers_from", parse_headers_from)?,
        },
        message,
        omit: Vec::new(),
        schema: fields.read("schema", parse_schema)?,
        avro,
        json_schema: fields.read("json_schema", parse_json_schema)?,
        trace_context: fields.read("trace_context", parse_trace_context)?,
    };
    // `omit` is checked against all the other settings, so it is parsed last.
    let omit = fields.read("omit", |field| parse_omit(field, &route, tables))?;
    route.omit = omit.unwrap_or_default();
    if let SinkConfig::Amazon(settings) = sink_config {
        amazon::check_route(&fields, &route, sink_name, settings)?;
    }
    Ok(route)
}

/// Parses a column name, which may be followed by `|from_base64`.
fn parse_headers_from(field: &Field<'_>) -> Result<TemplateText, ConfigError> {
    let mut template = field.column_template()?;
    if let [TemplatePart::Placeholder(name, filters)] = &mut *template.parts
        && let Some((column, filter)) = name.rsplit_once('|')
        && filter.trim() == Filter::FromBase64.name()
    {
        let column = column.trim().to_owned();
        *name = column;
        filters.push(Filter::FromBase64);
    }
    Ok(template)
}

/// Parses a column name or `{column: NAME, optional: true}`. For an optional column, the template's
/// location is cleared, so that [`RouteConfig::required_columns`] leaves it out.
fn parse_trace_context(field: &Field<'_>) -> Result<TemplateText, ConfigError> {
    if !field.is_map() {
        return field.column_template();
    }
    let fields = field.map_with_keys(&["column", "optional"])?;
    let column = fields.need("column")?.column_template()?;
    let is_optional = fields
        .read_or("optional", "false", |field| field.choice(&[("true", true), ("false", false)]))?;
    Ok(if is_optional { TemplateText { location: Location::default(), ..column } } else { column })
}

/// Builds a route with `drop: true`, and rejects any key that describes a destination or a message.
fn parse_drop_route(
    fields: &Fields<'_>,
    matches: Vec<Condition>,
) -> Result<RouteConfig, ConfigError> {
    let delivery_keys =
        ["sink"].into_iter().chain(DESTINATION_KEYS).chain(KEYS).chain(message::KEYS);
    for key in delivery_keys {
        if let Some(field) = fields.get(key) {
            let message = format!("`{key}` cannot be combined with `drop: true`");
            return Err(ConfigError::invalid(field.key_location, message));
        }
    }
    Ok(RouteConfig::dropping(matches))
}

fn find_sink_index(field: &Field<'_>, sinks: &[DeclaredSink]) -> Result<usize, ConfigError> {
    if field.is_list() {
        let message = "a route can have only one sink: to deliver to another, run a second relay with its \
             own slot (see docs/many-relays.md)";
        return Err(ConfigError::invalid(field.location, message));
    }
    let name = field.text()?;
    let names = || sinks.iter().map(|(name, _)| name.as_str());
    let unknown = || ConfigError::unknown(field.location, "sink", &name, names());
    names().position(|known| known == name).ok_or_else(unknown)
}
