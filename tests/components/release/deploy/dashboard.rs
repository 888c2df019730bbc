//! Tests the Grafana dashboard in `deploy/grafana`: its layout, its variables, that its queries are
//! valid PromQL and use exactly the metrics that the relay exports, and what its table of relays
//! shows.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use pgoutbox_primitives::metrics::families::Family;
use regex::Regex;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::promtool::promtool;
use super::rules::read_yaml;
use super::{metric_families, promql};
use crate::common::read_repo_file;

/// The variables that select series. Each has the name of the label that it filters.
const FILTERS: [&str; 4] = ["namespace", "job", "relay", "shard"];

/// A PromQL query of a panel.
struct Query {
    /// The panel's title.
    panel: String,
    expression: String,
    /// The legend's template, which refers to labels as `{{name}}`.
    legend: String,
}

fn dashboard() -> Value {
    serde_json::from_str(&read_repo_file("deploy/grafana/pgoutbox.json")).unwrap()
}

fn panels(dashboard: &Value) -> &[Value] {
    dashboard["panels"].as_array().unwrap()
}

/// Returns the panel that has one row for each relay.
fn relay_table() -> Value {
    panels(&dashboard()).iter().find(|panel| panel["title"] == "Relays").unwrap().clone()
}

/// Returns `expression` as Grafana sends it while every variable is set to "All".
fn with_all_selected(expression: &str) -> String {
    let mut expression = expression.replace("$__rate_interval", "5m");
    for name in FILTERS {
        expression = expression.replace(&format!("${name}"), ".*");
    }
    expression
}

fn queries() -> Vec<Query> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let dashboard = dashboard();
    let queries_of_panel = |panel: &Value| -> Vec<Query> {
        let targets = panel["targets"].as_array().cloned().unwrap_or_default();
        assert!(panel["type"] == "row" || !targets.is_empty(), "{panel} has no query");
        let query = |target: &Value| Query {
            panel: text(&panel["title"]),
            expression: text(&target["expr"]),
            legend: text(&target["legendFormat"]),
        };
        targets.iter().map(query).collect()
    };
    panels(&dashboard).iter().flat_map(queries_of_panel).collect()
}

#[test]
fn panels_have_unique_ids_and_do_not_overlap() {
    let dashboard = dashboard();
    let panels = panels(&dashboard);
    let ids: BTreeSet<u64> = panels.iter().map(|panel| panel["id"].as_u64().unwrap()).collect();
    assert_eq!(ids.len(), panels.len());
    // Grafana's grid is 24 columns wide.
    let mut title_by_cell = BTreeMap::new();
    for panel in panels {
        let grid = |name: &str| panel["gridPos"][name].as_u64().unwrap();
        for x in grid("x")..grid("x") + grid("w") {
            for y in grid("y")..grid("y") + grid("h") {
                assert!(x < 24, "{} is too far to the right", panel["title"]);
                let overlapped = title_by_cell.insert((x, y), &panel["title"]);
                assert_eq!(overlapped, None, "{} overlaps another panel", panel["title"]);
            }
        }
    }
}

#[test]
fn every_panel_uses_every_variable() {
    let dashboard = dashboard();
    let variables = dashboard["templating"]["list"].as_array().unwrap();
    let names: Vec<_> = variables.iter().map(|variable| &variable["name"]).collect();
    assert_eq!(names, ["datasource", "namespace", "job", "relay", "shard"]);
    for panel in panels(&dashboard).iter().filter(|panel| panel["type"] != "row") {
        assert_eq!(panel["datasource"]["uid"], "${datasource}", "{}", panel["title"]);
    }

    // Every metric in a query must be filtered by each variable, and so must Prometheus's `ALERTS`.
    for Query { panel, expression, .. } in queries() {
        let metric_count = expression.matches("pgoutbox_").count();
        let selector_count = metric_count + expression.matches("ALERTS").count();
        for name in FILTERS {
            let matcher = format!(r#"{name}=~"${name}""#);
            assert_eq!(expression.matches(&matcher).count(), selector_count, "{panel}: {name}");
        }
    }
    // An unsharded relay has no `shard` label, and one outside Kubernetes has no `namespace`, so
    // the choice "All" must also match an absent label. The first variable, `datasource`, filters
    // no label.
    for variable in &variables[1..] {
        assert_eq!(variable["allValue"], ".*", "{}", variable["name"]);
    }
}

#[test]
fn queries_and_legends_use_only_existing_metrics_and_labels() {
    let families = metric_families();
    let legend_placeholder = Regex::new(r"\{\{\s*(\w+)\s*\}\}").unwrap();
    for Query { panel, expression, legend } in queries() {
        let unknown_names = promql::find_problems(&expression, &families);
        assert!(unknown_names.is_empty(), "{panel}: {unknown_names:#?}");
        // A legend may use only the labels that the query's result can have.
        let result_labels = promql::possible_labels(&expression, &families);
        for label in legend_placeholder.captures_iter(&legend) {
            assert!(result_labels.contains(&label[1]), "{panel}: no label `{}`", &label[1]);
        }
    }
}

#[test]
fn the_dashboard_shows_every_metric() {
    let families = metric_families();
    let queries = queries();
    let queried =
        queries.iter().flat_map(|query| promql::referenced_families(&query.expression, &families));
    let queried: BTreeSet<&str> = queried.map(|family| family.name.as_str()).collect();
    let all: BTreeSet<&str> = families.iter().map(|family: &Family| family.name.as_str()).collect();
    assert_eq!(all.difference(&queried).collect::<Vec<_>>(), Vec::<&&str>::new());
}

/// The queries are wrapped in recording rules, because promtool can parse those without a server.
#[test]
fn promtool_accepts_every_query() {
    let rules: Vec<Value> = queries()
        .iter()
        .enumerate()
        .map(|(index, query)| {
            let expression = with_all_selected(&query.expression);
            assert!(!expression.contains('$'), "an unknown variable remains in {expression}");
            json!({"record": format!("query_{index}"), "expr": expression})
        })
        .collect();

    let directory = TempDir::new().unwrap();
    let file = json!({"groups": [{"name": "dashboard", "rules": rules}]});
    fs::write(directory.path().join("rules.yml"), file.to_string()).unwrap();
    promtool(&["check", "rules", "rules.yml"], directory.path());
}

#[test]
fn the_dashboard_opens_with_the_table_of_relays_whose_rows_link_to_their_details() {
    let table = relay_table();
    assert_eq!(table["gridPos"]["y"], 0);

    let overrides = table["fieldConfig"]["overrides"].as_array().unwrap();
    let column = overrides.iter().find(|column| column["matcher"]["options"] == "relay").unwrap();
    let properties = column["properties"].as_array().unwrap();
    let links = properties.iter().find(|property| property["id"] == "links").unwrap();
    let url = links["value"][0]["url"].as_str().unwrap();
    let own_path = format!("/d/{}?", dashboard()["uid"].as_str().unwrap());
    assert!(url.starts_with(&own_path), "{url}");
    for label in ["namespace", "job", "relay"] {
        let parameter = format!("&var-{label}=${{__data.fields.{label}}}");
        assert!(url.contains(&parameter), "{url} lacks {parameter}");
    }
}

/// promtool runs the table's queries on the series of each case in `dashboard.test.yml`.
#[test]
fn the_table_shows_the_state_lag_parked_events_and_worst_problem_of_each_relay() {
    let table = relay_table();
    let targets = table["targets"].as_array().unwrap();
    let mut file = read_yaml("tests/components/release/deploy/dashboard.test.yml");
    for case in file["tests"].as_array_mut().unwrap() {
        for assertion in case["promql_expr_test"].as_array_mut().unwrap() {
            // In the file, `expr` is the `refId` by which Grafana names one of the table's queries.
            // Replace it with that query.
            let target = targets.iter().find(|it| it["refId"] == assertion["expr"]).unwrap();
            assertion["expr"] = json!(with_all_selected(target["expr"].as_str().unwrap()));
        }
    }

    let directory = TempDir::new().unwrap();
    fs::write(directory.path().join("tests.yml"), file.to_string()).unwrap();
    promtool(&["test", "rules", "tests.yml"], directory.path());
}
