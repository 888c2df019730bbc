//! Checks a configuration file for `pgoutbox config validate`, without contacting servers or
//! requiring secrets.
//!
//! The input is an [`Inspection`], the result of parsing the file. The parser replaces each invalid
//! or unresolved value with a *substitute*, which must not cause findings of its own.

use std::path::{Path, PathBuf};

use pgoutbox_config::{Config, ConfigWarning, Inspection, Location, SinkConfig};
use pgoutbox_net::tls::server_config;
use pgoutbox_postgres_client::Settings;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::Finding;
use pgoutbox_sink_kafka::validate::{UNKNOWN_PROPERTY, invalid_settings};

/// Returns the findings for `file`: errors in file order, then warnings, then the values that could
/// not be checked.
pub fn validate(file: &Path, inspection: &Inspection) -> Vec<Finding> {
    let Inspection { config, errors, unresolved, locations, file_paths } = inspection;
    let mut errors =
        Vec::from_iter(errors.iter().map(|it| (it.location, Failure::configuration(&it.message))));
    let parsed_without_errors = errors.is_empty();

    // Another error may explain why `sinks` is missing, as when that key is misspelled.
    if parsed_without_errors && let Some(Err(failure)) = config.as_ref().map(Config::require_sinks)
    {
        errors.push((Location::default(), failure));
    }

    let setting_errors = config
        .iter()
        .flat_map(|config| client_errors(config).into_iter().chain(certificate_error(config)));
    for (path, failure) in setting_errors {
        let location = locations.get(&path).copied().unwrap_or_default();
        // An error about a substitute is ignored, but an unknown Kafka property is wrong whatever
        // its value.
        let is_resolved = unresolved.iter().all(|value| value.path != path);
        if failure.error_code() == Some(UNKNOWN_PROPERTY) || is_resolved {
            errors.push((location, failure));
        }
    }

    errors.sort_by_key(|(location, _)| *location);
    let mut findings = Vec::from_iter(errors.iter().map(|(at, failure)| {
        Finding::from_failure(format_location(file, file_paths, *at), failure)
    }));

    if let Some(config) = config {
        // The tables and their columns are unknown without a database.
        let known_columns = &[];
        findings.extend(warnings(config, known_columns));
        // A substitute in a route would cause false warnings.
        let affects_routes = |path: &str| path.starts_with("routes") || path.starts_with("headers");
        if parsed_without_errors && unresolved.iter().all(|it| !affects_routes(&it.path)) {
            let known_shapes = &[];
            findings.extend(super::check::check_routes(config, known_shapes));
        }
    }

    findings.extend(unresolved.iter().map(|value| {
        Finding::ok(
            format_location(file, file_paths, value.location),
            format!("`{}` is not checked: {}", value.path, value.reason),
        )
    }));
    findings
}

/// Returns the path and the error of each setting that the PostgreSQL or Kafka client library would
/// reject.
pub fn client_errors(config: &Config) -> Vec<(String, Failure)> {
    let url_error = config.postgres().and_then(|it| Settings::from_config(&it).err());
    let mut errors =
        Vec::from_iter(url_error.map(|failure| ("source.postgres.url".to_owned(), failure)));
    for (name, sink) in &config.sinks {
        if let SinkConfig::Kafka(kafka) = sink {
            errors.extend(
                invalid_settings(kafka)
                    .into_iter()
                    .map(|(key, failure)| (format!("sinks.{name}.kafka.{key}"), failure)),
            );
        }
    }
    errors
}

/// Returns the setting's path and the error if the HTTP endpoint's TLS files cannot be loaded.
/// Missing files are not an error, because they are secrets and need not be available during
/// validation.
fn certificate_error(config: &Config) -> Option<(String, Failure)> {
    let files =
        config.http_tls.as_ref().filter(|tls| tls.cert_file.is_file() && tls.key_file.is_file())?;
    Some(("http.tls".to_owned(), server_config(files).err()?))
}

/// Returns the configuration's warnings as findings. `columns` are the outbox tables' column names,
/// if they are known.
pub fn warnings(config: &Config, columns: &[&str]) -> Vec<Finding> {
    let file = config.file.as_deref().unwrap_or(Path::new("configuration"));
    let file_paths = config.file_paths();
    let finding = |warning: ConfigWarning| {
        Finding::warning(format_location(file, &file_paths, warning.location), warning.message)
            .fix(warning.fix)
    };
    config.warnings(columns).into_iter().map(finding).collect()
}

/// Formats a location as `file:line:column`, or as the file alone for line 0, which means that the
/// line is unknown. The file is `own_file`, unless the location is in another of `file_paths`.
fn format_location(own_file: &Path, file_paths: &[PathBuf], location: Location) -> String {
    let Location { file, line, column } = location;
    let shared_file = file_paths.get(file).filter(|_| !location.is_in_own_file());
    let file = shared_file.map_or(own_file, PathBuf::as_path);
    if line == 0 {
        file.display().to_string()
    } else {
        format!("{}:{line}:{column}", file.display())
    }
}

#[cfg(test)]
mod tests {
    use pgoutbox_report::finding::Level;

    use super::*;

    /// Validates `text` without environment variables. Each line that ends in `#: WORDS` must get
    /// one finding of `level` that contains those words, and the other lines must get none.
    #[track_caller]
    fn assert_annotated_findings(level: Level, text: &str) {
        let file = Path::new("f");
        let mut found = validate(file, &Inspection::from_text(text, file, /* env */ &|_| None));
        found.retain(|it| it.severity == level);
        let expected = Vec::from_iter(
            (1..)
                .zip(text.lines())
                .filter_map(|(number, line)| Some((number, line.split_once("  #: ")?.1))),
        );
        assert_eq!(found.len(), expected.len(), "{found:#?}");
        for (finding, (line, words)) in found.iter().zip(expected) {
            assert!(
                finding.subject.starts_with(&format!("f:{line}:"))
                    && finding.to_string().contains(words),
                "{words}: {finding}"
            );
        }
    }

    #[test]
    fn all_errors_are_reported_without_secrets_or_consequential_errors() {
        assert_annotated_findings(
            Level::Error,
            "
source:
  postgres:
    url: ${env:URL}
    password: ${file:/absent}
    slot: Orders  #: lower-case
    gathr: 1ms  #: `gather`
sinks:
  events:
    kafka:
      brokers: kafka://a:1  #: host:port
      properties:
        acks: 1  #: cannot be set
        compresion.type: zstd  #: `compression.type`
        security.protocol: SASL-SSL  #: SASL_SSL
        linger.ms: ${env:LINGER}
  tasks:
    rabbitmq:
      url: ${env:AMQP}
      heartbeat: soon  #: duration
  other:
    rabitmq: {url: amqp://a}  #: `rabbitmq`
routes:
  - {sink: events, matches: {type: a}}  #: `match`
  - {sink: other, match: {type: b}, exchange: a}
  - {sink: task, match: {type: c}}  #: `tasks`
  - {sink: tasks, routingkey: a}  #: `routing_key`
on_halt: die  #: `exit`
",
        );
    }

    #[test]
    fn text_that_resembles_a_placeholder_gets_a_warning() {
        assert_annotated_findings(
            Level::Warning,
            "
source: {postgres: {url: postgres://a/b}}
routes:
  - topic: ${STAGE}.orders  #: ${env:STAGE}
    key: aggregate_id  #: ${aggregate_id}
    headers:
      kind: Payment.{event_type}  #: ${event_type}
      tenant: $tenant_id  #: ${tenant_id}
      source: shop
      price: US$5 {net}
",
        );
    }

    #[cfg(all(feature = "aws", feature = "cassandra"))]
    #[test]
    fn the_examples_are_valid_without_their_secrets() {
        for entry in
            std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../connectors")).unwrap()
        {
            let path = entry.unwrap().path();
            if path.extension().is_some_and(|it| it == "yaml") {
                assert_annotated_findings(Level::Error, &std::fs::read_to_string(path).unwrap());
            }
        }
    }

    #[test]
    fn a_misspelled_property_is_reported_even_if_its_value_is_unresolved() {
        let source = "source: {postgres: {url: 'postgres://u@h/d', slot: s}}";
        let sinks = "sinks: {k: {kafka: {brokers: 'h:1', properties: {lingr.ms: '${env:L}'}}}}";
        assert_annotated_findings(Level::Error, &format!("{source}\n{sinks}  #: lingr.ms"));
    }
}
