//! Notes the settings that keep a relay from finding the events that Kafka already has after a
//! crash. These are no warnings, because every event is still delivered.

use pgoutbox_config::{
    Config, KafkaConfig, RouteConfig, SourceMode, TargetConfig, TimestampConfig,
};
use pgoutbox_report::finding::Finding;

use crate::check::checked_sink::CheckedSink;

/// Whether the events come from PostgreSQL's WAL. No others are looked up in Kafka.
pub(super) fn streams_wal(config: &Config) -> bool {
    config.source.postgres().is_some_and(|source| source.mode == SourceMode::Wal)
}

/// Returns one note if the sink turns the lookups off, and otherwise one for each route that does.
pub(super) fn notes(sink: &CheckedSink<'_>, kafka: &KafkaConfig) -> Vec<Finding> {
    if !streams_wal(sink.config) {
        return Vec::new();
    }
    if !kafka.prevent_duplicates {
        let message =
            "a crash or takeover can repeat events, because of `prevent_duplicates: false`";
        return vec![Finding::ok(&sink.subject, message)];
    }

    let mut notes = Vec::new();
    for (number, route) in (1..).zip(&sink.config.routes) {
        let uses_sink = route.sink == sink.index && !matches!(route.target, TargetConfig::Nowhere);
        if uses_sink && let Some(reason) = why_unrecognizable(route) {
            let message = format!("a crash or takeover can repeat its events, because {reason}");
            notes.push(Finding::ok(format!("route {number}"), message));
        }
    }
    notes
}

/// Returns why the route's records cannot be recognized, or `None` if they can.
fn why_unrecognizable(route: &RouteConfig) -> Option<&'static str> {
    if !matches!(route.message.timestamp, TimestampConfig::Auto | TimestampConfig::Commit) {
        Some("its `timestamp` is not the commit time")
    } else if route.message.partition.is_some() {
        Some("it sets `partition`")
    } else if route.id_header().is_none() {
        Some("no header has the event's ID")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use pgoutbox_config::SinkConfig;

    use super::*;

    /// Returns the notes for a configuration with this source mode, sink switch and routes.
    fn notes_for(mode: &str, prevent_duplicates: bool, routes: &str) -> Vec<String> {
        let text = format!(
            "source: {{postgres: {{url: x, slot: s, mode: {mode}}}}}\n\
             sinks: {{k: {{kafka: {{brokers: 'b:9092', prevent_duplicates: {prevent_duplicates}}}}}}}\n\
             routes: [{routes}]"
        );
        let file = None;
        let config = Config::parse(&text, file, &|_env_variable| None).unwrap();
        let SinkConfig::Kafka(kafka) = &config.sinks[0].1 else { panic!("not a Kafka sink") };
        let sink = CheckedSink {
            config: &config,
            index: 0,
            subject: "sink `k`".to_owned(),
            sampled_destinations: Vec::new(),
            optional_destinations: Vec::new(),
        };
        notes(&sink, kafka)
            .iter()
            .map(|note| format!("{}: {}", note.subject, note.message))
            .collect()
    }

    #[test]
    fn each_route_that_turns_the_lookups_off_is_noted() {
        let routes = "{match: {aggregate_type: a}, drop: true}, \
                      {match: {aggregate_type: b}, timestamp: broker}, \
                      {match: {aggregate_type: c}, partition: p}, \
                      {match: {aggregate_type: d}, headers: {id: null}}, \
                      {timestamp: commit}";
        let notes = notes_for("wal", /* prevent_duplicates */ true, routes);
        insta::assert_snapshot!(notes.join("\n"), @"
        route 2: a crash or takeover can repeat its events, because its `timestamp` is not the commit time
        route 3: a crash or takeover can repeat its events, because it sets `partition`
        route 4: a crash or takeover can repeat its events, because no header has the event's ID
        ");
    }

    #[test]
    fn the_switch_is_noted_once_and_only_for_the_wal() {
        let prevent_duplicates = false;
        let notes = notes_for("wal", prevent_duplicates, "{timestamp: broker}");
        insta::assert_snapshot!(notes.join("\n"), @"sink `k`: a crash or takeover can repeat events, because of `prevent_duplicates: false`");
        assert!(notes_for("table", prevent_duplicates, "{timestamp: broker}").is_empty());
    }
}
