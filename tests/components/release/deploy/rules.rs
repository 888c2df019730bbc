//! Tests the Prometheus alert rules in `deploy/prometheus`. They must pass their promtool tests,
//! refer only to metrics that exist, and agree with the relay's built-in alert rules.

use std::collections::BTreeMap;
use std::fs;

use pgoutbox_config::{AlertMetric, AlertRule, Unit, WAL_STATUSES};
use regex::Regex;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::promtool::promtool;
use super::{metric_families, promql};
use crate::common::{read_repo_file, repo_path};

const RULES_FILE: &str = "deploy/prometheus/pgoutbox.rules.yml";
const RULE_TESTS_FILE: &str = "deploy/prometheus/pgoutbox.rules.test.yml";

pub(super) fn read_yaml(name: &str) -> Value {
    serde_saphyr::from_str(&read_repo_file(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// The group whose alerts come from the supervisor of a directory, and not from a relay.
const FLEET_GROUP: &str = "pgoutbox-fleet";

/// Returns the rules of the groups whose name `is_wanted`, each with its alert name. The name is
/// not unique, because one alert of [`FLEET_GROUP`] has a rule for each of two severities.
fn rules_of_groups(is_wanted: impl Fn(&str) -> bool) -> Vec<(String, Value)> {
    let file = read_yaml(RULES_FILE);
    let groups = file["groups"].as_array().unwrap().iter();
    let groups = groups.filter(|group| is_wanted(group["name"].as_str().unwrap()));
    let rules = groups.flat_map(|group| group["rules"].as_array().unwrap().clone());
    rules.map(|rule| (rule["alert"].as_str().unwrap().to_owned(), rule)).collect()
}

fn all_rules() -> Vec<(String, Value)> {
    rules_of_groups(|_| true)
}

/// Returns the Prometheus counterparts of a relay's built-in rules, by alert name.
pub(super) fn prometheus_rules() -> BTreeMap<String, Value> {
    rules_of_groups(|group| group != FLEET_GROUP).into_iter().collect()
}

#[test]
fn promtool_accepts_the_rules_and_their_tests_pass() {
    let directory = repo_path("deploy/prometheus");
    promtool(&["check", "rules", "pgoutbox.rules.yml"], &directory);

    // promtool evaluates every rule at every time step, which is slow. Each test case is therefore
    // copied to its own file, with a rule file that has only the rules that the case asserts
    // on.
    let scratch = TempDir::new().unwrap();
    let rules_file = read_yaml(RULES_FILE);
    let tests = read_yaml(RULE_TESTS_FILE);
    let mut arguments = vec!["test".to_owned(), "rules".to_owned()];
    for (index, case) in tests["tests"].as_array().unwrap().iter().enumerate() {
        let mut rules = rules_file.clone();
        let mut test = tests.clone();
        let assertions = case["alert_rule_test"].as_array().unwrap();
        for group in rules["groups"].as_array_mut().unwrap() {
            let rules = group["rules"].as_array_mut().unwrap();
            rules.retain(|rule| {
                assertions.iter().any(|assertion| assertion["alertname"] == rule["alert"])
            });
        }

        let [rule_file, test_file] = ["rules", "test"].map(|it| format!("{index}.{it}.yml"));
        test["rule_files"] = json!([rule_file]);
        test["tests"] = json!([case]);
        fs::write(scratch.path().join(rule_file), rules.to_string()).unwrap();
        fs::write(scratch.path().join(&test_file), test.to_string()).unwrap();
        arguments.push(test_file);
    }
    promtool(&Vec::from_iter(arguments.iter().map(String::as_str)), scratch.path());
}

#[test]
fn every_rule_has_a_test_in_which_it_fires_and_one_in_which_it_does_not() {
    // For each alert name, this records whether a test expects it to be silent, and whether one
    // expects it to fire.
    let mut coverage: BTreeMap<String, [bool; 2]> =
        all_rules().into_iter().map(|(name, _)| (name, [false; 2])).collect();
    for case in read_yaml(RULE_TESTS_FILE)["tests"].as_array().unwrap() {
        for assertion in case["alert_rule_test"].as_array().unwrap() {
            let name = assertion["alertname"].as_str().unwrap();
            let alerts = assertion["exp_alerts"].as_array().unwrap();
            let [seen_silent, seen_firing] =
                coverage.get_mut(name).unwrap_or_else(|| panic!("unknown rule in a test: {name}"));
            if alerts.is_empty() {
                *seen_silent = true;
            } else {
                *seen_firing = true;
            }
        }
    }

    coverage.retain(|_, [seen_silent, seen_firing]| !(*seen_silent && *seen_firing));
    assert!(coverage.is_empty(), "rules lack a [silent, firing] test: {coverage:?}");
}

#[test]
fn rules_refer_only_to_existing_metrics_and_labels() {
    let families = metric_families();
    let label_reference = Regex::new(r"\$labels\.(\w+)").unwrap();
    for (name, rule) in all_rules() {
        let expression = rule["expr"].as_str().unwrap();
        let problems = promql::find_problems(expression, &families);
        assert!(problems.is_empty(), "{name}: {problems:#?}");

        let known = promql::possible_labels(expression, &families);
        for part in ["summary", "description"] {
            let text = rule["annotations"][part].as_str().unwrap();
            assert!(!text.is_empty(), "{name} has no {part}");
            for label in label_reference.captures_iter(text) {
                assert!(known.contains(&label[1]), "{name}: no label `{}`", &label[1]);
            }
        }
    }
}

#[test]
fn the_rules_for_a_directory_link_to_headings_of_its_page() {
    let page = read_repo_file("docs/many-relays.md");
    let headings = page.lines().filter(|line| line.starts_with("##"));
    let anchor = |line: &str| line.trim_start_matches(['#', ' ']).to_lowercase().replace(' ', "-");
    let urls: Vec<_> = headings.map(|it| format!("docs/many-relays.md#{}", anchor(it))).collect();

    let rules = rules_of_groups(|group| group == FLEET_GROUP);
    assert!(!rules.is_empty());
    for (name, rule) in rules {
        let runbook = &rule["annotations"]["runbook_url"];
        assert!(urls.iter().any(|url| runbook == url), "{name}: {runbook}");
    }
}

#[test]
fn the_prometheus_rules_match_the_built_in_rules() {
    let rules = prometheus_rules();
    let runbook_folder = "docs/runbooks";
    let defaults = AlertRule::defaults(runbook_folder);
    for name in rules.keys() {
        let is_known = defaults.iter().any(|rule| rule.name == *name);
        assert!(is_known, "the relay has no built-in rule `{name}`");
    }

    for default in &defaults {
        let name = &default.name;
        let rule = rules.get(name).unwrap_or_else(|| panic!("Prometheus has no `{name}`"));
        assert_eq!(rule["labels"]["severity"], default.severity.name(), "{name}");
        assert_eq!(rule["for"], expected_for_duration(default), "{name}");
        let expression = rule["expr"].as_str().unwrap();
        assert!(expression.contains(&expected_condition(default)), "{name}: {expression}");
    }
}

/// Returns the `for` duration that the Prometheus counterpart of the built-in `rule` must have.
fn expected_for_duration(rule: &AlertRule) -> String {
    let seconds = match rule.metric {
        // The built-in rule fires after `threshold` seconds without a delivery. The Prometheus
        // expression, `increase(…[2m]) == 0`, becomes true after the first 120 of those
        // seconds, so `for` must add only the rest.
        AlertMetric::SecondsSinceDelivery => rule.threshold - 120.0,
        _ => rule.fire_after.as_secs_f64(),
    };
    let minutes = seconds / 60.0;
    if seconds > 0.0 && minutes.fract() == 0.0 {
        format!("{minutes}m")
    } else {
        format!("{seconds}s")
    }
}

/// Returns text that the expression must contain in the Prometheus counterpart of the built-in
/// `rule`.
fn expected_condition(rule: &AlertRule) -> String {
    let AlertRule { threshold, .. } = rule;
    let sign = if rule.bound.name() == "above" { '>' } else { '<' };
    match rule.metric {
        AlertMetric::SecondsSinceDelivery => "increase(pgoutbox_events_delivered_total".to_owned(),
        AlertMetric::SlotWalStatus => {
            // `WAL_STATUSES` is ordered from best to worst, and the threshold is an index into it.
            let mut worse_statuses: Vec<&str> = Vec::new();
            for (index, status) in (0_u32..).zip(WAL_STATUSES.iter()) {
                if f64::from(index) > *threshold {
                    worse_statuses.push(status);
                }
            }
            format!(r#"{{status=~"{}"}} == 1"#, worse_statuses.join("|"))
        }
        AlertMetric::SinksDisconnected => "pgoutbox_sink_connected == 0".to_owned(),
        // The expression first subtracts the events of paused sinks.
        AlertMetric::ParkedEvents => "or pgoutbox_parked_events) > 0".to_owned(),
        // The expression first takes the maximum over the shards.
        AlertMetric::InactiveShards => "(pgoutbox_inactive_shards) > 0".to_owned(),
        // The built-in rule checks a count, but Prometheus has a flag for each sink.
        AlertMetric::SinksBlocked
        | AlertMetric::PartitionsChanged
        | AlertMetric::TopicsRecreated => "== 1".to_owned(),
        // A flag is either 0 or 1, so Prometheus tests it for equality.
        metric if metric.unit() == Unit::Flag => {
            let firing_value = if sign == '>' { 1 } else { 0 };
            format!("== {firing_value}")
        }
        metric if *threshold == 0.0 => format!("pgoutbox_{} {sign} 0", metric.name()),
        _ => format!("{sign} {threshold}"),
    }
}
