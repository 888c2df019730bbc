//! Tests Alertmanager's inhibition rules in `deploy/alertmanager` with the alerts of the Prometheus
//! rules, and with the *built-in* alerts, which the relay sends itself.
//!
//! A *source* alert inhibits a *target* alert if both satisfy a rule's matchers and agree on each
//! label in its `equal`. A missing label counts as empty, so an alert whose expression aggregates a
//! label away needs rules of its own.

use std::collections::{BTreeMap, BTreeSet};

use regex::Regex;
use serde_json::Value;

use super::rules::{prometheus_rules, read_yaml};

/// An alert's label values by their names.
type Alert = BTreeMap<&'static str, String>;

/// The labels that identify the process from which a series or an alert comes.
#[derive(Clone, Copy)]
struct Origin {
    /// This is empty outside Kubernetes.
    namespace: &'static str,
    job: &'static str,
    relay: &'static str,
    /// This is empty if the relay has no shards.
    shard: &'static str,
    instance: &'static str,
}

const ORDERS: Origin = Origin {
    namespace: "production",
    job: "pgoutbox",
    relay: "orders",
    shard: "0",
    instance: "a:7432",
};

#[test]
fn prometheus_alerts_are_inhibited_like_the_built_in_alerts() {
    for origin in [ORDERS, Origin { shard: "", ..ORDERS }, Origin { namespace: "", ..ORDERS }] {
        let built_in = built_in_alerts(origin);
        let expected = inhibitions(&built_in, &built_in);
        assert!(expected.contains("PgoutboxBrokerUnreachable inhibits PgoutboxNoRelayActive"));

        let from_prometheus = prometheus_alerts(origin);
        assert_eq!(inhibitions(&from_prometheus, &from_prometheus), expected);
    }
}

#[test]
fn a_cause_that_holds_back_the_halt_inhibits_the_warnings_in_its_place() {
    let alerts = built_in_alerts(ORDERS);
    let pairs = inhibitions(&alerts, &alerts);
    assert!(pairs.contains("PgoutboxPublicationGap inhibits PgoutboxSlotLagBytes"));
    assert!(pairs.contains("PgoutboxSynchronousWalsender inhibits PgoutboxSlotLagBytes"));
    assert!(pairs.contains("PgoutboxSynchronousWalsender inhibits PgoutboxSlotInactive"));
    // Other tables are delivered during a publication gap, so their stop is another incident.
    assert!(!pairs.contains("PgoutboxPublicationGap inhibits PgoutboxNothingDelivered"));
}

#[test]
fn a_prometheus_alert_inhibits_nothing_in_another_relay_job_or_namespace() {
    let sources = prometheus_alerts(ORDERS);
    for other in [
        Origin { relay: "payments", ..ORDERS },
        Origin { job: "staging", instance: "b:7432", ..ORDERS },
        Origin { namespace: "staging", instance: "b:7432", ..ORDERS },
    ] {
        assert_eq!(inhibitions(&sources, &prometheus_alerts(other)), BTreeSet::new());
    }
}

#[test]
fn a_built_in_alert_inhibits_nothing_in_another_replica_or_shard() {
    let sources = built_in_alerts(ORDERS);
    for other in [Origin { instance: "b:7432", ..ORDERS }, Origin { shard: "1", ..ORDERS }] {
        assert_eq!(inhibitions(&sources, &built_in_alerts(other)), BTreeSet::new());
    }
}

#[test]
fn a_namespace_changes_no_inhibition_between_built_in_and_prometheus_alerts() {
    let with_namespace = prometheus_alerts(ORDERS);
    let without_namespace = prometheus_alerts(Origin { namespace: "", ..ORDERS });
    // An operator can give the built-in alerts a `job` in `alerts.labels`.
    for job in ["", ORDERS.job] {
        let mut built_in = built_in_alerts(ORDERS);
        for alert in &mut built_in {
            alert.insert("job", job.to_owned());
        }

        let as_source = inhibitions(&built_in, &without_namespace);
        assert!(as_source.contains("PgoutboxHalted inhibits PgoutboxBacklog"));
        assert_eq!(inhibitions(&built_in, &with_namespace), as_source);

        let as_target = inhibitions(&without_namespace, &built_in);
        assert_eq!(inhibitions(&with_namespace, &built_in), as_target);
    }
}

/// Returns the alert that each Prometheus rule raises for the series of `origin`.
fn prometheus_alerts(origin: Origin) -> Vec<Alert> {
    let aggregation = Regex::new(r"\bby\s*\(([^)]*)\)").unwrap();
    let mut alerts = Vec::new();
    for rule in prometheus_rules().values() {
        let mut alert = alert_with_all_labels(rule, origin);
        // `and` and `unless` keep the labels of their left side, so only an aggregation of the
        // first metric removes any.
        let expression = rule["expr"].as_str().unwrap();
        let (before_first_metric, _) = expression.split_once("pgoutbox_").unwrap();
        if let Some(captures) = aggregation.captures(before_first_metric) {
            let mut kept_labels = vec!["alertname", "severity"];
            kept_labels.extend(captures[1].split(',').map(str::trim));
            alert.retain(|name, _| kept_labels.contains(name));
        }
        alerts.push(alert);
    }
    alerts
}

/// The built-in alerts have the names and severities of the Prometheus rules, but are never
/// aggregated, and have no `namespace` or `job`.
fn built_in_alerts(origin: Origin) -> Vec<Alert> {
    let origin = Origin { namespace: "", job: "", ..origin };
    prometheus_rules().values().map(|rule| alert_with_all_labels(rule, origin)).collect()
}

fn alert_with_all_labels(prometheus_rule: &Value, origin: Origin) -> Alert {
    let labels = [
        ("alertname", prometheus_rule["alert"].as_str().unwrap()),
        ("severity", prometheus_rule["labels"]["severity"].as_str().unwrap()),
        ("namespace", origin.namespace),
        ("job", origin.job),
        ("relay", origin.relay),
        ("shard", origin.shard),
        ("instance", origin.instance),
    ];
    labels.into_iter().map(|(name, value)| (name, value.to_owned())).collect()
}

/// Returns "SOURCE inhibits TARGET" for each pair of alerts to which an inhibition rule applies.
fn inhibitions(sources: &[Alert], targets: &[Alert]) -> BTreeSet<String> {
    let file = read_yaml("deploy/alertmanager/inhibit-rules.yml");
    let mut pairs = BTreeSet::new();
    for rule in file["inhibit_rules"].as_array().unwrap() {
        let equal_labels = strings(&rule["equal"]);
        let matching_targets = matching_alerts(targets, &rule["target_matchers"]);
        for source in matching_alerts(sources, &rule["source_matchers"]) {
            for target in &matching_targets {
                if equal_labels.iter().all(|name| label(source, name) == label(target, name)) {
                    pairs.insert(format!(
                        "{} inhibits {}",
                        source["alertname"], target["alertname"]
                    ));
                }
            }
        }
    }
    pairs
}

/// Returns the alerts that satisfy all `matchers`, each of which is a text such as `severity =
/// "critical"`.
fn matching_alerts<'a>(alerts: &'a [Alert], matchers: &Value) -> Vec<&'a Alert> {
    let mut matching = Vec::from_iter(alerts);
    for matcher in strings(matchers) {
        let (name, condition) = matcher.split_once(' ').unwrap();
        let (operator, quoted_value) = condition.split_once(' ').unwrap();
        let value = quoted_value.trim_matches('"');
        match operator {
            "=" => matching.retain(|alert| label(alert, name) == value),
            "=~" => {
                let pattern = Regex::new(&format!("^(?:{value})$")).unwrap();
                matching.retain(|alert| pattern.is_match(label(alert, name)));
            }
            _ => panic!("unsupported matcher: {matcher}"),
        }
    }
    matching
}

fn label<'a>(alert: &'a Alert, name: &str) -> &'a str {
    alert.get(name).map_or("", String::as_str)
}

fn strings(list: &Value) -> Vec<&str> {
    list.as_array().unwrap().iter().map(|item| item.as_str().unwrap()).collect()
}
