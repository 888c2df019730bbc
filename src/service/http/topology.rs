//! Describes the configured path of events, from the tables through the routes to the sinks, which
//! the web UI draws.

use serde::Serialize;

use crate::config::{Condition, Config, MatchConfig, RouteConfig, TargetConfig};
use crate::relay::parked::qualified_name;
use crate::service::status::SourceIdentity;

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
        Self { conditions: route.matches.iter().map(describe_condition).collect(), sink }
    }
}

fn describe_condition(condition: &Condition) -> String {
    let column = &condition.column;
    match &condition.accepts {
        MatchConfig::Texts(values) if values.len() > MAX_LISTED_VALUES => {
            format!("{column} is one of {} values", values.len())
        }
        MatchConfig::Texts(values) => format!("{column} is {}", values.join(" or ")),
        MatchConfig::Regex(regex) => format!("{column} matches {regex}"),
    }
}
