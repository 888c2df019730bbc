//! Tests the parsing of whole `alerts` sections, and the error that each invalid section produces.
//!
//! Every secret in these tests contains `hush`, so that a leak is easy to detect.
//!
//! Parsed thresholds are in seconds or bytes. The tests rely on these default rules from `rule.rs`:
//!
//! | Name | Metric | Settings |
//! |---|---|---|
//! | `PgoutboxBacklog` | `window_events` | Fires above 10,000, and clears at 5,000 |
//! | `PgoutboxSlotLagBytes` | `slot_confirmed_lag_bytes` | Has the runbook `slot-lag-bytes.md` |
//! | `PgoutboxSlotLagSeconds` | `slot_lag_seconds` | Fires after 30 s above 5 minutes, and clears at 1 minute |
//! | `PgoutboxSlotExhaustion` | `slot_seconds_to_exhaustion` | Is a warning below 6 hours |
//! | `PgoutboxSlotExhaustionImminent` | `slot_seconds_to_exhaustion` | Is critical below 1 hour |
//! | `PgoutboxHalted` | `halted` | Fires above 0 |
//!
//! `slot_safe_wal_bytes` and `window_bytes` have no default rule. A new rule is by default a
//! warning, and is named after its metric.

use std::path::PathBuf;
use std::time::Duration;

use super::*;
use crate::Config;

/// Parses `alerts` as the body of the section, which begins on line 3 of a file named
/// `/etc/pgoutbox.yaml`.
fn parse(alerts: &str) -> Result<AlertsConfig, String> {
    let text =
        format!("source: {{postgres: {{url: postgres://localhost/shop}}}}\nalerts:\n{alerts}");
    let env = |name: &str| (name == "TOKEN").then(|| "hush-token".to_owned());
    let config = Config::parse(&text, Some(PathBuf::from("/etc/pgoutbox.yaml")), &env);
    config.map(|config| config.alerts).map_err(|error| error.to_string())
}

#[track_caller]
fn find_rule<'a>(alerts: &'a AlertsConfig, name: &str) -> &'a AlertRule {
    alerts.rules.iter().find(|rule| rule.name == name).unwrap_or_else(|| panic!("no {name}"))
}

#[test]
fn without_a_section_the_defaults_are_on_and_there_is_no_receiver() {
    let alerts = parse("  {}").unwrap();
    // This count omits the two default rules that apply only to Cassandra.
    assert_eq!(alerts.rules.len(), 42);
    assert!(alerts.receivers.is_empty());
    let lag = find_rule(&alerts, "PgoutboxSlotLagSeconds");
    assert_eq!(
        (lag.threshold, lag.clear_threshold, lag.fire_after),
        (300.0, 60.0, Duration::from_secs(30))
    );
    assert_eq!(lag.runbook_url.as_deref(), Some("docs/runbooks/slot-lag-seconds.md"));
    assert_eq!(alerts.rules, postgres_defaults());
}

/// Returns the default rules without the two that apply only to Cassandra.
fn postgres_defaults() -> Vec<AlertRule> {
    let all = AlertRule::defaults("docs/runbooks");
    all.into_iter()
        .filter(|rule| !["PgoutboxLag", "PgoutboxUnreadBuckets"].contains(&rule.name.as_str()))
        .collect()
}

#[test]
fn default_rules_can_resolve_and_are_unique() {
    let rules = AlertRule::defaults("docs/runbooks");
    for rule in &rules {
        // A rule that fires above its threshold must not have a higher clear threshold, and vice
        // versa.
        assert!(!rule.bound.is_past(rule.clear_threshold, rule.threshold), "{}", rule.name);
        assert!(is_valid_name(&rule.name) && rule.name.starts_with("Pgoutbox"), "{}", rule.name);
        // An override selects its default by name, or by metric and severity, so both must be
        // unique.
        let has_same_identity = |other: &&AlertRule| {
            other.name == rule.name
                || (other.metric == rule.metric && other.severity == rule.severity)
        };
        assert_eq!(rules.iter().filter(has_same_identity).count(), 1, "{}", rule.name);
    }
}

/// A section with every kind of receiver and rule.
const FULL_SECTION: &str = r#"
  alertmanager:
    - http://alertmanager:9093
    - {url: "https://[::1]:9093/prefix", username: me, password: hush-password, tls: {ca_file: ca.pem}}
    - https://us%40er:hush%2Fword@two:9093
  webhook: {url: "https://hooks.example.com/hush-path?key=hush-key", bearer_token: "${env:TOKEN}"}
  repeat: 5m
  labels: {team: shop}
  runbooks: https://wiki/runbooks/
  rules:
    - slot_confirmed_lag_bytes: {above: 1GiB, for: 1m, severity: critical}
    - slot_seconds_to_exhaustion: {below: 30m, severity: critical, clear: 1h, clear_after: 5m}
    - pgoutbox_slot_lag_seconds: {enabled: false}
    - slot_wal_status: {above: extended, name: WalStatusOurs, labels: {page: "yes"}}
    - slot_safe_wal_bytes: {below: 2GiB}
    - window_events: {for: 10m}
    - halted: {runbook_url: https://wiki/halted}
"#;

#[test]
fn receivers_and_rules_are_parsed_with_all_their_settings() {
    let alerts = parse(FULL_SECTION).unwrap();
    let receivers: Vec<(&str, &str)> = alerts
        .receivers
        .iter()
        .map(|receiver| (receiver.kind.name(), &*receiver.address))
        .collect();
    let expected = [
        ("alertmanager", "http://alertmanager:9093"),
        ("alertmanager", "https://[::1]:9093"),
        ("alertmanager", "https://two:9093"),
        ("webhook", "https://hooks.example.com"),
    ];
    assert_eq!(receivers, expected);

    let [_, with_tls, with_url_credentials, webhook] = &*alerts.receivers else { panic!("four") };
    assert_eq!(with_tls.url.expose(), "https://[::1]:9093/prefix");
    // A relative path is resolved against the directory of the configuration file.
    assert_eq!(with_tls.tls.ca_file, Some(PathBuf::from("/etc/ca.pem")));
    let Some(Credentials::Password { username, password }) = &with_url_credentials.credentials
    else {
        panic!()
    };
    assert_eq!((&**username, password.expose()), ("us@er", "hush/word"));
    assert_eq!(webhook.url.expose(), "https://hooks.example.com/hush-path?key=hush-key");
    let Some(Credentials::Token(token)) = &webhook.credentials else { panic!() };
    assert_eq!(token.expose(), "hush-token");
    assert_eq!(alerts.repeat, Duration::from_secs(300));

    // A rule that overrides a default inherits the settings that it omits. But a new threshold also
    // becomes the clear threshold.
    let lag = find_rule(&alerts, "PgoutboxSlotLagBytes");
    let gib = 1_073_741_824.0;
    assert_eq!(
        (lag.threshold, lag.clear_threshold, lag.fire_after),
        (gib, gib, Duration::from_secs(60))
    );
    assert_eq!(lag.severity, Severity::Critical);
    assert_eq!(lag.runbook_url.as_deref(), Some("https://wiki/runbooks/slot-lag-bytes.md"));
    let backlog = find_rule(&alerts, "PgoutboxBacklog");
    assert_eq!((backlog.threshold, backlog.clear_threshold), (10_000.0, 5_000.0));
    assert_eq!(backlog.fire_after, Duration::from_secs(600));

    // This metric has two defaults. The one with the same severity is overridden, and the other
    // keeps its 6 hours.
    let imminent = find_rule(&alerts, "PgoutboxSlotExhaustionImminent");
    assert_eq!((imminent.threshold, imminent.clear_threshold), (1800.0, 3600.0));
    assert_eq!(imminent.clear_after, Duration::from_secs(300));
    assert_eq!(find_rule(&alerts, "PgoutboxSlotExhaustion").threshold, 21_600.0);

    // Rules that match no default are added. The WAL status `extended` has the value 1.
    let custom = find_rule(&alerts, "WalStatusOurs");
    assert_eq!((custom.threshold, custom.labels["page"].as_str()), (1.0, "yes"));
    assert_eq!(find_rule(&alerts, "PgoutboxSlotSafeWalBytes").severity, Severity::Warning);
    let halted = find_rule(&alerts, "PgoutboxHalted");
    assert_eq!(halted.runbook_url.as_deref(), Some("https://wiki/halted"));
    assert_eq!(alerts.runbook_of(AlertMetric::Halted), halted.runbook_url);
    // One rule was disabled and two were added.
    assert!(alerts.rules.iter().all(|rule| rule.name != "PgoutboxSlotLagSeconds"));
    assert_eq!(alerts.rules.len(), postgres_defaults().len() + 1);
}

#[test]
fn an_override_keeps_the_position_of_its_default_rule() {
    let names = |alerts: &AlertsConfig| -> Vec<String> {
        alerts.rules.iter().map(|rule| rule.name.clone()).collect()
    };
    let mut expected = names(&parse("  {}").unwrap());
    expected.retain(|name| name != "PgoutboxSlotLagSeconds");
    expected.push("Ours".to_owned());
    // The section adds the rule `Ours`, overrides two defaults, and disables a third. The variable
    // `rules` lacks its first `{` and its last `}`, which `format!` adds.
    let rules =
        "halted: {for: 1s}}, {window_events: {for: 10m}}, {slot_lag_seconds: {enabled: false}";
    let alerts = format!("  rules: [{{halted: {{above: 0, name: Ours}}}}, {{{rules}}}]");
    assert_eq!(names(&parse(&alerts).unwrap()), expected);
}

#[test]
fn defaults_can_be_off() {
    let alerts = parse("  defaults: off\n  rules: [halted: {above: 0}]").unwrap();
    let names: Vec<&str> = alerts.rules.iter().map(|rule| &*rule.name).collect();
    assert_eq!(names, ["PgoutboxHalted"]);
}

#[test]
fn debug_output_contains_no_secret() {
    let shown = format!("{:?}", parse(FULL_SECTION).unwrap());
    assert!(!shown.contains("hush"), "{shown}");
}

/// Asserts that the section is rejected with `error`, which begins with the line and column.
#[track_caller]
fn assert_rejected(alerts: &str, error: &str) {
    let found = parse(alerts).expect_err(alerts);
    assert_eq!(found, format!("/etc/pgoutbox.yaml:{error}"));
}

#[test]
fn an_invalid_rule_is_reported_with_its_location() {
    assert_rejected(
        "  rules: [slot_lag_second: {above: 5m}]",
        "3:11: unknown metric `slot_lag_second`, did you mean `slot_lag_seconds`?",
    );
    assert_rejected(
        "  rules: [window_events: {abov: 5}]",
        "3:27: unknown key `abov`, did you mean `above`?",
    );
    assert_rejected(
        "  rules: [slot_safe_wal_bytes: {}]",
        "3:32: `alerts.rules[0].slot_safe_wal_bytes` needs `above` or `below`",
    );
    assert_rejected(
        "  rules: [window_events: {above: 5, below: 3}]",
        "3:26: `alerts.rules[0].window_events` takes `above` or `below`, not both",
    );
    assert_rejected(
        "  rules: [window_events: {above: 5, clear: 6}]",
        "3:37: `alerts.rules[0].window_events.clear` must not be above `above`: the alert would never resolve",
    );
    assert_rejected(
        "  rules: [slot_lag_seconds: {above: 5}]",
        "3:37: `alerts.rules[0].slot_lag_seconds.above` must be a duration, as in `30s`, `250ms` or `5m`",
    );
    assert_rejected(
        "  rules: [slot_wal_status: {above: reservd}]",
        "3:36: unknown value of `alerts.rules[0].slot_wal_status.above` `reservd`, did you mean `reserved`?",
    );
    assert_rejected(
        "  rules: [halted: {severity: critcal}]",
        "3:30: unknown value of `alerts.rules[0].halted.severity` `critcal`, did you mean `critical`?",
    );
    assert_rejected(
        "  rules: [window_events: {above: 5}, window_events: {above: 9}]",
        "3:38: duplicate rule name `PgoutboxBacklog`: set a different `name` on one of the rules",
    );
    assert_rejected(
        "  rules: [window_events: {above: 5, name: PgoutboxHalted}]",
        "3:11: `PgoutboxHalted` is the name of the default rule for `halted`",
    );
    assert_rejected(
        "  rules: [window_bytes: {enabled: false}]",
        "3:25: `alerts.rules[0].window_bytes` is disabled, but matches no default rule",
    );
    assert_rejected(
        "  labels: {severity: x}",
        "3:12: label `severity` is reserved: the relay sets it on every alert",
    );
    assert_rejected(
        "  labels: {a-b: x}",
        "3:12: invalid label name `a-b`: use only letters, digits and `_`",
    );
}

#[test]
fn an_invalid_receiver_is_reported_without_its_secrets() {
    let requirement = "must be a URL such as `http://alertmanager:9093`";
    for url in [
        "hush:9093",
        "ftp://hush",
        "http://",
        "http://a b/hush",
        "http://a:0/hush",
        "http://a#hush",
    ] {
        assert_rejected(
            &format!("  webhook: \"{url}\""),
            &format!("3:12: `alerts.webhook` {requirement}"),
        );
    }
    assert_rejected(
        "  webhook: http://hush@host/",
        "3:12: `alerts.webhook` has credentials that are not a percent-encoded `user:password`",
    );
    assert_rejected(
        "  webhook: {url: http://host, bearer_token: \"hush hush\"}",
        "3:45: `alerts.webhook.bearer_token` must contain only visible ASCII characters",
    );
    assert_rejected(
        "  webhook: {url: http://host, username: me}",
        "3:12: `alerts.webhook` takes `username` and `password`, or `bearer_token`",
    );
    assert_rejected(
        "  webhook: {url: http://host, tls: {ca_file: a}}",
        "3:36: `alerts.webhook.tls` needs a `url` that begins with `https://`",
    );
}

#[test]
fn the_defaults_setting_accepts_booleans_as_well_as_on_and_off() {
    for (word, has_rules) in [("off", false), ("false", false), ("on", true), ("true", true)] {
        let text = format!("{{source: {{postgres: {{url: x}}}}, alerts: {{defaults: {word}}}}}");
        let file = None;
        let config = crate::Config::parse(&text, file, /* env */ &|_| None).unwrap();
        assert_eq!(config.alerts.rules.is_empty(), !has_rules, "{word}");
    }
}
