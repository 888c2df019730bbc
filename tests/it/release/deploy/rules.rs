//! `deploy/prometheus`.

use std::collections::BTreeMap;
use std::fs;

use pgoutbox::internals::config::{AlertMetric, AlertRule, WAL_STATUSES};
use regex::Regex;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::promtool::promtool;
use super::{families, path, promql, read};

const RULES: &str = "deploy/prometheus/pgoutbox.rules.yml";
const TESTS: &str = "deploy/prometheus/pgoutbox.rules.test.yml";

fn yaml(name: &str) -> Value {
    serde_saphyr::from_str(&read(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// Prometheus' rules by name.
pub(super) fn rules() -> BTreeMap<String, Value> {
    let file = yaml(RULES);
    let groups = file["groups"].as_array().unwrap().iter();
    let rules = groups.flat_map(|group| group["rules"].as_array().unwrap().clone());
    let named = rules.map(|rule| (rule["alert"].as_str().unwrap().to_owned(), rule));
    named.collect()
}

#[test]
fn promtool_takes_the_rules_and_their_tests_pass() {
    let directory = path("deploy/prometheus");
    promtool(&["check", "rules", "pgoutbox.rules.yml"], &directory);
    // promtool evaluates every rule at every step, so each case gets only the rules that it asserts on.
    let scratch = TempDir::new().unwrap();
    let all_rules = yaml(RULES);
    let tests = yaml(TESTS);
    let mut arguments = vec!["test".to_owned(), "rules".to_owned()];
    for (index, case) in tests["tests"].as_array().unwrap().iter().enumerate() {
        let mut rules = all_rules.clone();
        let mut test = tests.clone();
        let assertions = case["alert_rule_test"].as_array().unwrap();
        for group in rules["groups"].as_array_mut().unwrap() {
            let rules = group["rules"].as_array_mut().unwrap();
            rules.retain(|rule| assertions.iter().any(|it| it["alertname"] == rule["alert"]));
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
    let mut fires: BTreeMap<String, [bool; 2]> =
        rules().into_keys().map(|name| (name, [false; 2])).collect();
    for story in yaml(TESTS)["tests"].as_array().unwrap() {
        for look in story["alert_rule_test"].as_array().unwrap() {
            let name = look["alertname"].as_str().unwrap();
            let alerts = look["exp_alerts"].as_array().unwrap();
            let seen = fires.get_mut(name).unwrap_or_else(|| panic!("a test of no rule: {name}"));
            seen[usize::from(!alerts.is_empty())] = true;
        }
    }
    fires.retain(|_, seen| *seen != [true; 2]);
    assert!(fires.is_empty(), "seen [silent, firing]: {fires:?}");
}

#[test]
fn rules_ask_for_what_there_is() {
    let families = families();
    let label = Regex::new(r"\$labels\.(\w+)").unwrap();
    for (name, rule) in rules() {
        let expression = rule["expr"].as_str().unwrap();
        let offences = promql::offences(expression, &families);
        assert!(offences.is_empty(), "{name}: {offences:#?}");
        let known = promql::labels(expression, &families);
        for part in ["summary", "description"] {
            let text = rule["annotations"][part].as_str().unwrap();
            assert!(!text.is_empty(), "{name} has no {part}");
            for label in label.captures_iter(text) {
                assert!(known.contains(&label[1]), "{name}: no label `{}`", &label[1]);
            }
        }
    }
}

#[test]
fn prometheus_has_the_relays_own_rules() {
    let rules = rules();
    let defaults = AlertRule::defaults("docs/runbooks");
    for name in rules.keys() {
        let is_known = defaults.iter().any(|rule| rule.name == *name);
        assert!(is_known, "`{name}` is no rule of the relay");
    }
    for default in &defaults {
        let name = &default.name;
        let rule = rules.get(name).unwrap_or_else(|| panic!("Prometheus has no `{name}`"));
        assert_eq!(rule["labels"]["severity"], default.severity.name(), "{name}");
        assert_eq!(rule["for"], wait(default), "{name}");
        let expression = rule["expr"].as_str().unwrap();
        assert!(expression.contains(&threshold(default)), "{name}: {expression}");
    }
}

/// Where Prometheus needs a part of the time to see a rate, it waits for the rest.
fn wait(rule: &AlertRule) -> String {
    let seconds = match rule.metric {
        AlertMetric::SecondsSinceDelivery => rule.threshold - 120.0,
        _ => rule.wait.as_secs_f64(),
    };
    let minutes = seconds / 60.0;
    if seconds > 0.0 && minutes.fract() == 0.0 {
        format!("{minutes}m")
    } else {
        format!("{seconds}s")
    }
}

/// What the expression must say.
fn threshold(rule: &AlertRule) -> String {
    let AlertRule { threshold, .. } = rule;
    let sign = if rule.bound.name() == "above" { '>' } else { '<' };
    match rule.metric {
        AlertMetric::SecondsSinceDelivery => "increase(pgoutbox_events_delivered_total".to_owned(),
        AlertMetric::SlotWalStatus => {
            let worse =
                WAL_STATUSES.iter().zip(0_u32..).filter(|(_, at)| f64::from(*at) > *threshold);
            let words: Vec<&str> = worse.map(|(word, _)| *word).collect();
            format!(r#"{{status=~"{}"}} == 1"#, words.join("|"))
        }
        AlertMetric::SinksDisconnected => "pgoutbox_sink_connected == 0".to_owned(),
        AlertMetric::ParkedEvents => "pgoutbox_parked_events > 0".to_owned(),
        AlertMetric::MissingPartitions => "pgoutbox_missing_partitions > 0".to_owned(),
        AlertMetric::ManualTableGaps => "pgoutbox_manual_table_gaps > 0".to_owned(),
        AlertMetric::SlotUnsynchronizedStandbys => "unsynchronized_standbys > 0".to_owned(),
        AlertMetric::OtherPrimaries => "pgoutbox_other_primaries > 0".to_owned(),
        AlertMetric::InactiveShards => "(pgoutbox_inactive_shards) > 0".to_owned(),
        AlertMetric::UnaccountedRows => "pgoutbox_unaccounted_rows > 0".to_owned(),
        AlertMetric::IncompleteKeys => "pgoutbox_incomplete_keys > 0".to_owned(),
        AlertMetric::UnreadBuckets => "pgoutbox_unread_buckets > 0".to_owned(),
        AlertMetric::ScheduleErrors => "pgoutbox_schedule_errors > 0".to_owned(),
        // Yes or no.
        _ if sign == '>' && *threshold == 0.0 => "== 1".to_owned(),
        _ if sign == '<' && *threshold == 1.0 => "== 0".to_owned(),
        _ => format!("{sign} {threshold}"),
    }
}
