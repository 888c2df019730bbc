//! Checks that a PromQL expression refers only to metrics and labels that the relay exports, and
//! that it takes the rate of counters but not of gauges. The tests of the alert rules and of the
//! dashboard use it.
//!
//! promtool checks only the syntax, and so accepts an expression that can never match a series.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use pgoutbox_primitives::metrics::families::Family;
use regex::Regex;

/// The labels that any series can have. The relay adds `relay`, and `shard` in a set of shards.
/// Prometheus adds the others when it scrapes, `namespace` only in Kubernetes.
const COMMON_LABELS: [&str; 5] = ["relay", "shard", "instance", "job", "namespace"];

/// Declares a static regular expression that is compiled at its first use.
macro_rules! pattern {
    ($name:ident, $text:literal) => {
        static $name: LazyLock<Regex> = LazyLock::new(|| Regex::new($text).unwrap());
    };
}

pattern!(METRIC, r"\bpgoutbox_\w+");
// This captures a metric's name, and the label matchers between its braces if it has any.
pattern!(SELECTOR, r"\b(pgoutbox_\w+)(?:\{([^}]*)\})?");
// This captures the label name of one matcher.
pattern!(MATCHER, r"(\w+)\s*(?:=~|!~|!=|=)");
pattern!(QUOTED_VALUE, r#""[^"]*""#);
// This captures the label list of an aggregation or a vector match.
pattern!(GROUPING, r"\b(?:by|without|on|ignoring|group_left|group_right)\s*\(([^)]*)\)");
// This captures the metric that is passed to a function which requires a counter.
pattern!(RATE_CALL, r"\b(?:rate|irate|increase)\((pgoutbox_\w+)");

/// Returns a message for each metric or label in `expression` that `families` lacks, and for each
/// wrong or missing rate.
pub(super) fn find_problems(expression: &str, families: &[Family]) -> Vec<String> {
    let mut problems = Vec::new();
    for selector in SELECTOR.captures_iter(expression) {
        let Some(family) = family_of(&selector[1], families) else {
            problems.push(format!("there is no metric `{}`", &selector[1]));
            continue;
        };
        let matchers = selector.get(2).map_or("", |matchers| matchers.as_str());
        // Remove the quoted values, because they may contain text that looks like a matcher.
        let without_values = QUOTED_VALUE.replace_all(matchers, "");
        for label in MATCHER.captures_iter(&without_values).map(|label| label[1].to_owned()) {
            if !labels_of(family).contains(&label) {
                problems.push(format!("`{}` has no label `{label}`", family.name));
            }
        }
    }

    problems.extend(grouping_problems(expression, families));
    problems.extend(rate_problems(expression, families));
    problems
}

/// Returns the labels that a result of `expression` can have.
pub(super) fn possible_labels(expression: &str, families: &[Family]) -> BTreeSet<String> {
    let referenced = METRIC.find_iter(expression).filter_map(|it| family_of(it.as_str(), families));
    referenced.flat_map(labels_of).collect()
}

/// Returns the family of each known metric that `expression` refers to.
pub(super) fn referenced_families<'a>(expression: &str, families: &'a [Family]) -> Vec<&'a Family> {
    METRIC.find_iter(expression).filter_map(|it| family_of(it.as_str(), families)).collect()
}

/// Returns the family of the sample name `sample`. The samples of a histogram add a suffix to the
/// family's name.
fn family_of<'a>(sample: &str, families: &'a [Family]) -> Option<&'a Family> {
    let is_histogram = |family: &Family| family.kind == "histogram";
    let exact_match = families.iter().find(|family| family.name == sample && !is_histogram(family));
    if exact_match.is_some() {
        return exact_match;
    }

    let suffixes = ["_bucket", "_sum", "_count"];
    let base_name = suffixes.iter().find_map(|suffix| sample.strip_suffix(suffix))?;
    families.iter().find(|family| family.name == base_name && is_histogram(family))
}

fn labels_of(family: &Family) -> BTreeSet<String> {
    let bucket_label = (family.kind == "histogram").then_some("le");
    let implicit_labels = COMMON_LABELS.into_iter().chain(bucket_label).map(str::to_owned);
    family.labels.iter().cloned().chain(implicit_labels).collect()
}

/// Returns a message for each label that `expression` groups or joins by, but that none of its
/// metrics has.
fn grouping_problems(expression: &str, families: &[Family]) -> Vec<String> {
    let known = possible_labels(expression, families);
    let mut problems = Vec::new();
    for group in GROUPING.captures_iter(expression) {
        let names = group[1].split(',').map(str::trim).filter(|name| !name.is_empty());
        let unknown = names.filter(|name| !known.contains(*name));
        problems.extend(unknown.map(|name| format!("no metric has the label `{name}`")));
    }
    problems
}

/// Returns a message for each gauge that is passed to `rate`, `irate` or `increase`, and for each
/// counter or histogram that is not. Those functions mistake a falling gauge for a counter reset,
/// and a raw counter shows little more than how long the process has run.
fn rate_problems(expression: &str, families: &[Family]) -> Vec<String> {
    let rate_arguments: BTreeSet<String> =
        RATE_CALL.captures_iter(expression).map(|it| it[1].to_owned()).collect();
    let mut problems = Vec::new();
    for sample in METRIC.find_iter(expression).map(|it| it.as_str()) {
        // An unknown metric counts as a gauge here, because `find_problems` already reports its
        // name.
        let is_gauge = family_of(sample, families).is_none_or(|family| family.kind == "gauge");
        let needs_rate = !is_gauge;
        let has_rate = rate_arguments.contains(sample);
        if has_rate != needs_rate {
            problems.push(format!("`{sample}` must be in a `rate` if and only if it is no gauge"));
        }
    }
    problems
}

#[test]
fn unknown_metrics_unknown_labels_and_wrong_rates_are_reported() {
    let family = |name: &str, kind: &str, labels: &[&str]| Family {
        name: name.to_owned(),
        kind: kind.to_owned(),
        labels: labels.iter().map(|&label| label.to_owned()).collect(),
    };
    let families = [
        family("pgoutbox_state", "gauge", &["state"]),
        family("pgoutbox_sent_total", "counter", &["sink"]),
        family("pgoutbox_seconds", "histogram", &["sink"]),
    ];
    let problems_in = |expression| find_problems(expression, &families);

    for valid in [
        r#"pgoutbox_state{state=~"halted|a=b", relay="orders"} == 1"#,
        "sum by (sink) (rate(pgoutbox_sent_total[5m]))",
        "histogram_quantile(0.9, sum by (le) (rate(pgoutbox_seconds_bucket[5m])))",
    ] {
        assert_eq!(problems_in(valid), Vec::<String>::new(), "{valid}");
    }

    for wrong in [
        "pgoutbox_stat",
        "pgoutbox_state_bucket",
        r#"pgoutbox_state{sink="a"}"#,
        "sum by (sink) (pgoutbox_state)",
        "rate(pgoutbox_state[5m])",
        "pgoutbox_sent_total > 5",
        "rate(pgoutbox_seconds[5m])",
    ] {
        assert!(!problems_in(wrong).is_empty(), "{wrong}");
    }
}
