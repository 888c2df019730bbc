//! Tests that the metrics, their types and labels, and the alert rules match the lists in
//! `tests/surface`.

use pgoutbox_primitives::metrics::families::{Family, families};
use pgoutbox_service::http::fleet::fleet_metrics_at_start;
use pgoutbox_service::status::metrics_at_start;
use serde_json::{Value, json};

use crate::support::surface_list::{Entries, assert_matches_list, regex_captures};
use crate::support::{Relay, Settings};

#[test]
fn metrics_match_the_list() {
    // This is the text of `/metrics` before a relay starts. Every sample must have the `relay`
    // label, so `metrics.txt` omits it.
    let scrape = metrics_at_start();
    assert!(
        scrape.lines().all(|line| line.starts_with('#') || line.contains("relay=\"")),
        "{scrape}"
    );

    // This registers the families that only the supervisor of a directory has.
    fleet_metrics_at_start();

    // A scrape omits the metrics that have no samples yet, so take the families from the registry.
    let mut observed = Entries::new();
    for Family { name, kind, labels } in families() {
        observed.insert(format!("{name} {kind}"));
        observed.extend(labels.iter().map(|label| format!("{name} label {label}")));
    }
    assert_matches_list("metrics.txt", &observed);
}

#[test]
fn alerts_match_the_list() {
    // The built-in rules depend on the source, so list them for both kinds. The connection settings
    // are placeholders.
    let cassandra = json!({"contact_points": "a", "keyspace": "k", "group": "g", "topics": "t", "partitions": 1});
    let sources = [
        json!({"postgres": {"url": "postgres://relay@127.0.0.1/unused"}}),
        json!({"cassandra": cassandra}),
    ];
    let rules_per_source = sources.map(|source| {
        let settings = Settings::from(json!({"source": source, "http": {"listen": "off"}}));
        let output = Relay::subcommand(&settings, "alerts", &["list", "--json"]);
        assert!(output.status.success(), "{output:?}");
        let answer: Value = serde_json::from_slice(&output.stdout).unwrap();
        answer["alerts"].as_array().unwrap().clone()
    });
    let built_in = rules_per_source.iter().flatten().map(|rule| {
        let words = ["name", "severity", "metric"].map(|key| rule[key].as_str().unwrap());
        format!("built-in {}", words.join(" "))
    });

    let rules_file = include_str!("../../../../deploy/prometheus/pgoutbox.rules.yml");
    let prometheus = regex_captures(r"- alert: (\w+)", rules_file)
        .into_iter()
        .map(|it| format!("prometheus {it}"));
    assert_matches_list("alerts.txt", &built_in.chain(prometheus).collect());
}
