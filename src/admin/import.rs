//! A configuration of ours from that of a Debezium connector with its EventRouter.
//!
//! What is written gives the same records as far as that is possible, and a comment says where it does
//! not. Nothing secret goes over: a password becomes `${env:…}`.
//!
//! Options that are read are named where that happens. All others are in [`needless`], each with the
//! reason why nothing of it is needed; whatever is left then is unknown, and said to be.

pub mod yaml;
mod difference;
mod summary;
mod reference;
mod options;
mod worker;
mod form;
mod class;
mod choice;
mod connector;
mod request;
mod needless;
mod regex_router;
mod event_router;
mod topic;
mod converter;
mod avro;
mod names;
mod table_list;
mod tables;
mod masks;
mod database;
mod source;
mod kafka;
mod rabbitmq;
mod route;
#[cfg(feature = "internals")]
pub mod fuzz;

#[cfg(test)]
mod tests;

use crate::config::ConfigError;
pub(crate) use class::ConverterChoice;
use connector::DebeziumConnector;
pub(crate) use difference::DifferenceKind;
use event_router::EventRouter;
pub(crate) use request::{ImportRequest, Input};
use source::Slot;
use summary::Summary;
use yaml::Mapping;

/// The result of an import.
#[derive(Debug)]
pub(crate) struct Imported {
    /// The configuration.
    pub(crate) yaml: String,
    /// For standard error.
    pub(crate) summary: Summary,
}

/// The configuration for the connector in the request's input.
pub(crate) fn debezium(request: &ImportRequest<'_>) -> Result<Imported, ConfigError> {
    let connector = request.connector()?;
    let yaml = configuration(&connector).map_err(|error| error.in_file(request.input.file))?;
    let mut summary = connector.summary();
    summary.require_variables(&yaml);
    Ok(Imported { yaml, summary })
}

fn configuration(connector: &DebeziumConnector) -> Result<String, ConfigError> {
    let router = EventRouter::of(connector)?;
    let tables = tables::tables(connector, &router)?;
    masks::refuse(connector, &router, &tables)?;
    let slot = Slot::of(connector, &tables.others);
    let (is_kafka, sink) = match connector.get("sink.type") {
        None => (true, kafka::sink(connector)?),
        Some(kind) if kind.value == "kafka" => (true, kafka::sink(connector)?),
        Some(kind) if kind.value == "rabbitmq" => (false, rabbitmq::sink(connector)?),
        Some(kind) => {
            let must = format!(
                "is `{}`, but the import converts only `kafka` and `rabbitmq`: import with `--set sink.type=`, and replace the sink; \
                 pgoutbox also has `nats` and `http`",
                kind.value
            );
            return Err(kind.invalid(&must));
        }
    };
    let route = route::route(connector, &router, is_kafka)?;
    let mut file = Mapping::default();
    if let Some(name) = name(connector) {
        file.set("name", name);
    }
    let postgres = source::postgres(connector, &router, &tables, &slot)?;
    file.set("source", Mapping::of("postgres", postgres));
    file.set("sinks", Mapping::of("events", sink));
    // Without `routes`, everything goes where EventRouter sends it by default.
    let mut notes = String::new();
    if route.fields.is_empty() {
        notes.extend(route.notes.iter().map(|note| yaml::comment(0, note)));
    } else {
        file.noted(route.notes, "routes", vec![route.fields.into()]);
    }
    let head = format!("{HEAD}\n\n{}", slot.explained());
    Ok([yaml::comment(0, &head), yaml::render(&file), notes, foot(connector, &router)].concat())
}

const HEAD: &str =
    "Imported from a Debezium connector. See docs/debezium.md for migration and rollback.";

/// The options without a counterpart.
fn foot(connector: &DebeziumConnector, router: &EventRouter<'_>) -> String {
    let reasons = needless::explained(connector, router);
    if reasons.is_empty() {
        return String::new();
    }
    let lines: String = reasons.iter().map(|reason| yaml::comment(0, reason)).collect();
    format!("\n# Options with no pgoutbox equivalent:\n{lines}")
}

/// Ours must be plain, and fit into `application_name`.
fn name(connector: &DebeziumConnector) -> Option<String> {
    let prefix = || connector.first(&["topic.prefix", "database.server.name"]);
    // A variable is of no use here.
    let mut names = [connector.get("name"), prefix()].into_iter().flatten();
    let name = names.find_map(|name| reference::defaults(&name.value))?;
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
    let plain = name.chars().map(|c| if is_plain(c) { c } else { '-' });
    Some(plain.take(54).collect())
}
