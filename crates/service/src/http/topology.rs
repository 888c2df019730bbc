//! Describes the configured path of events, from the tables through the routes to the sinks, which
//! the web UI draws.

use pgoutbox_config::{
    Condition, Config, MatchConfig, RouteConfig, TargetConfig, TemplatePart, TemplateText,
    pattern_as_written,
};
use pgoutbox_relay::parked::qualified_name;
use pgoutbox_routing::Destination;
use serde::Serialize;

use crate::status::SourceIdentity;

/// How many of a condition's values can be named. A longer list is only counted.
const MAX_LISTED_VALUES: usize = 3;

#[derive(Serialize)]
pub(super) struct Topology {
    /// The PostgreSQL database as `host:port/dbname`, without credentials.
    database: Option<String>,
    /// The tables that are configured by name. The web UI adds those that match a pattern when
    /// their events appear.
    tables: Vec<String>,
    routes: Vec<Route>,
    sinks: Vec<Sink>,
}

#[derive(Serialize)]
struct Route {
    /// The conditions in words. A route without any matches every event.
    conditions: Vec<String>,
    /// The sink's name, or `None` if the route drops its events.
    sink: Option<String>,
    /// The destination with its placeholders, or `None` if the route drops its events.
    destination: Option<String>,
}

#[derive(Serialize)]
struct Sink {
    name: String,
    /// The kind of receiver, such as `kafka`.
    kind: &'static str,
}

impl Topology {
    pub(super) fn of(config: &Config) -> Self {
        // For PostgreSQL, `table_configs` would also list the table patterns and the prefixes of
        // logical messages.
        let tables = match config.source.postgres() {
            Some(source) => Vec::from_iter(&source.tables),
            None => config.source.table_configs(),
        };
        let mut sinks = Vec::new();
        for (name, sink) in &config.sinks {
            sinks.push(Sink { name: name.clone(), kind: sink.messaging_system() });
        }
        Self {
            database: SourceIdentity::of(config).and_then(|source| source.database),
            tables: tables.iter().map(|it| qualified_name(&it.schema, &it.table)).collect(),
            routes: config.routes.iter().map(|route| Route::of(route, config)).collect(),
            sinks,
        }
    }
}

impl Route {
    fn of(route: &RouteConfig, config: &Config) -> Self {
        let sink = match route.target {
            TargetConfig::Nowhere => None,
            _ => config.sinks.get(route.sink).map(|(name, _)| name.clone()),
        };
        let conditions = route.matches.iter().map(describe_condition).collect();
        Self { conditions, sink, destination: describe_target(&route.target) }
    }
}

fn describe_condition(condition: &Condition) -> String {
    let column = &condition.column;
    match &condition.accepts {
        MatchConfig::Texts(values) if values.len() > MAX_LISTED_VALUES => {
            format!("{column} is one of {} values", values.len())
        }
        MatchConfig::Texts(values) => format!("{column} is {}", values.join(" or ")),
        MatchConfig::Regex(regex) => format!("{column} matches {}", pattern_as_written(regex)),
    }
}

/// Names the target as [`Destination::name`] names the destinations that it produces.
fn describe_target(target: &TargetConfig) -> Option<String> {
    match target {
        TargetConfig::Topic { topic, .. } => {
            // The query of an HTTP path is left out, because it can hold a secret.
            let name = describe_template(topic);
            name.split('?').next().map(str::to_owned)
        }
        TargetConfig::Exchange { exchange, routing_key } => {
            let destination = Destination::Exchange {
                exchange: describe_template(exchange).as_str().into(),
                routing_key: describe_template(routing_key).as_str().into(),
            };
            Some(destination.name().into_owned())
        }
        TargetConfig::Nowhere => None,
    }
}

fn describe_template(template: &TemplateText) -> String {
    let mut text = String::new();
    for part in &template.parts {
        match part {
            TemplatePart::Literal(literal) => text += literal,
            TemplatePart::Placeholder(name, filters) => {
                text.extend(["${", name]);
                text.extend(filters.iter().flat_map(|filter| ["|", filter.name()]));
                text.push('}');
            }
        }
    }
    if template.rename.is_some() {
        text += " (then renamed)";
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_route_is_described_as_it_was_written() {
        let config = r#"
            name: orders
            source: {postgres: {url: postgres://localhost/shop}}
            sinks: {out: {stdout: {}}}
            routes:
              - {match: {event_type: {regex: "R.*"}}, topic: "shop.${aggregate_type|lower}"}
              - {drop: true}
        "#;
        let config = Config::parse(config, None, &|_| None).unwrap();
        let expected = json!([
            {
                "conditions": ["event_type matches R.*"],
                "sink": "out",
                "destination": "shop.${aggregate_type|lower}",
            },
            {"conditions": [], "sink": null, "destination": null},
        ]);
        assert_eq!(json!(Topology::of(&config).routes), expected);
    }
}
