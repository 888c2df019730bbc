//! Assembles the configuration file of one connector, for `pgoutbox import`.

use pgoutbox_config::ConfigError;

use super::connector::DebeziumConnector;
use super::event_router::EventRouter;
use super::source::{self, Slot};
use super::summary::Summary;
use super::yaml::{self, Mapping};
use super::{kafka, masks, needless, other_sink, rabbitmq, reference, route, tables};

/// The indentation of a top-level YAML comment.
const NO_INDENT: usize = 0;

/// The longest relay name that fits into the 63 bytes of PostgreSQL's `application_name`, after the
/// prefix `pgoutbox:`.
const MAX_NAME_CHARS: usize = 54;

#[derive(Debug)]
pub struct Imported {
    /// The text of the generated configuration file.
    pub yaml: String,
    /// The differences and assumptions to tell the user about, on standard error.
    pub summary: Summary,
}

/// The size of the imported relay's window.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WindowSize {
    Default,
    /// The relay is one of many in a directory.
    Small,
}

pub(super) fn convert(
    connector: &DebeziumConnector,
    window: WindowSize,
) -> Result<Imported, ConfigError> {
    let yaml = render_configuration(connector, window)?;
    let mut summary = connector.summary();
    summary.record_required_variables(&yaml);
    Ok(Imported { yaml, summary })
}

/// Renders the whole configuration file, with its comments.
fn render_configuration(
    connector: &DebeziumConnector,
    window: WindowSize,
) -> Result<String, ConfigError> {
    let router = EventRouter::of(connector)?;
    let tables = tables::classify_tables(connector, &router)?;
    masks::reject_masked_columns(connector, &router, &tables)?;
    // The relay can take over Debezium's slot only if Debezium need not keep running for
    // `tables.others`, which are not outboxes.
    let slot = Slot::of(connector, &tables.others);

    // Only Debezium Server has a `sink.type`. Without one, the connector runs in Kafka Connect, and
    // so writes to Kafka.
    let (is_kafka, sink) = match connector.get("sink.type") {
        None => (true, kafka::sink(connector)?),
        Some(kind) if kind.value == "kafka" => (true, kafka::sink(connector)?),
        Some(kind) if kind.value == "rabbitmq" => (false, rabbitmq::sink(connector)?),
        Some(kind) => return Err(other_sink::refusal(kind)),
    };
    let route = route::route(connector, &router, is_kafka)?;

    let mut file = Mapping::default();
    if let Some(name) = relay_name(connector) {
        file.set("name", name);
    }
    let mut postgres = source::postgres(connector, &router, &tables, &slot)?;
    if window == WindowSize::Small {
        let mut limits = Mapping::of("bytes", "1MiB");
        limits.set("events", "1000");
        postgres.set_with_comments(vec![SMALL_WINDOW_COMMENT.to_owned()], "window", limits);
    }
    file.set("source", Mapping::of("postgres", postgres));
    file.set("sinks", Mapping::of("events", sink));
    // A route without settings is omitted, because the default route matches EventRouter's. Its
    // notes become comments.
    let mut notes = String::new();
    if route.fields.is_empty() {
        notes.extend(route.notes.iter().map(|note| yaml::comment(NO_INDENT, note)));
    } else {
        file.set_with_comments(route.notes, "routes", vec![route.fields.into()]);
    }

    let header = format!("{HEADER_COMMENT}\n\n{}", slot.migration_instructions());
    Ok([
        yaml::comment(NO_INDENT, &header),
        yaml::render(&file),
        notes,
        footer_comment(connector, &router),
    ]
    .concat())
}

const SMALL_WINDOW_COMMENT: &str =
    "This window is small, because all relays fill theirs when a shared broker is down.";

const HEADER_COMMENT: &str =
    "Imported from a Debezium connector. See docs/debezium.md for migration and rollback.";

/// Renders the closing comment, which lists the options that have no pgoutbox equivalent.
fn footer_comment(connector: &DebeziumConnector, router: &EventRouter<'_>) -> String {
    let reasons = needless::explain_unused_options(connector, router);
    if reasons.is_empty() {
        return String::new();
    }
    let lines: String = reasons.iter().map(|reason| yaml::comment(NO_INDENT, reason)).collect();
    format!("\n# Options with no pgoutbox equivalent:\n{lines}")
}

/// Derives a valid relay name from the connector's name, or else from its topic prefix.
pub(super) fn relay_name(connector: &DebeziumConnector) -> Option<String> {
    let prefix = || connector.first_of(&["topic.prefix", "database.server.name"]);
    let settings = [connector.get("name"), prefix()].into_iter().flatten();
    // The name must be literal. Variables are replaced by their defaults, and a name with any other
    // variable is skipped.
    let names: Vec<String> =
        settings.filter_map(|name| reference::substitute_defaults(&name.value)).collect();
    let preferred = names.first()?;

    let is_meaningful = |name: &String| name.contains(|c: char| c.is_ascii_alphanumeric());
    let chosen = names.iter().map(String::as_str).map(to_valid_name).find(is_meaningful);
    if chosen.as_ref() != Some(preferred) {
        let outcome = chosen
            .as_ref()
            .map_or("has the default name".to_owned(), |it| format!("is called `{it}`"));
        connector.record_assumption(format!(
            "The relay {outcome}, because `{preferred}` is not a valid name for it. Set `name` to \
             choose another."
        ));
    }
    chosen
}

/// Shortens `name`, and replaces each character that a relay's name cannot have with a hyphen.
fn to_valid_name(name: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
    name.chars().map(|c| if is_plain(c) { c } else { '-' }).take(MAX_NAME_CHARS).collect()
}
