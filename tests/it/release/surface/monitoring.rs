//! Metrics with their types and labels, and alert rules.

use pgoutbox::internals::metrics::{Family, families, metrics_at_start};
use serde_json::{Value, json};

use super::list::{Entries, assert_listed, captured};
use crate::support::{Relay, Settings};

#[test]
fn metrics_match_the_list() {
    // A scrape omits metrics without samples, so this asks the registry.
    let scrape = metrics_at_start();
    assert!(
        scrape.lines().all(|line| line.starts_with('#') || line.contains("relay=\"")),
        "{scrape}"
    );
    let mut observed = Entries::new();
    for Family { name, kind, labels } in families() {
        observed.insert(format!("{name} {kind}"));
        observed.extend(labels.iter().map(|label| format!("{name} label {label}")));
    }
    assert_listed("metrics.txt", &observed);
}

#[test]
fn alerts_match_the_list() {
    let cassandra = json!({"contact_points": "a", "keyspace": "k", "group": "g", "topics": "t", "partitions": 1});
    let sources = [
        json!({"postgres": {"url": "postgres://relay@127.0.0.1/unused"}}),
        json!({"cassandra": cassandra}),
    ];
    let rules = sources.map(|source| {
        let settings = Settings::from(json!({"source": source, "http": {"listen": "off"}}));
        let output = Relay::subcommand(&settings, "alerts", &["list", "--json"]);
        assert!(output.status.success(), "{output:?}");
        let answer: Value = serde_json::from_slice(&output.stdout).unwrap();
        answer["alerts"].as_array().unwrap().clone()
    });
    let built_in = rules.iter().flatten().map(|rule| {
        let words = ["name", "severity", "metric"].map(|key| rule[key].as_str().unwrap());
        format!("built-in {}", words.join(" "))
    });
    let rules = include_str!("../../../../deploy/prometheus/pgoutbox.rules.yml");
    let prometheus =
        captured(r"- alert: (\w+)", rules).into_iter().map(|it| format!("prometheus {it}"));
    assert_listed("alerts.txt", &built_in.chain(prometheus).collect());
}
