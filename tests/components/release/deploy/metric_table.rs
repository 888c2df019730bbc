//! Tests that the tables in `docs/metrics.md` list exactly the metrics that the relay registers.

use std::collections::BTreeSet;

use super::metric_families;
use crate::common::read_repo_file;

/// A metric's name, its type and the names of its labels.
type Row = (String, String, Vec<String>);

/// Returns the parts of `text` that are between backticks.
fn code_spans(text: &str) -> Vec<String> {
    text.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

fn documented_metrics() -> Vec<Row> {
    let text = read_repo_file("docs/metrics.md");
    let rows = text.lines().filter(|line| line.starts_with("| `pgoutbox_")).map(|line| {
        let cells: Vec<&str> = line.split(" | ").collect();
        let [name, kind, _unit, labels, _meaning] = cells[..] else {
            panic!("this row does not have five cells: {line}")
        };
        (code_spans(name).concat(), kind.to_owned(), code_spans(labels))
    });
    rows.collect()
}

#[test]
fn the_documentation_lists_exactly_the_registered_metrics() {
    let registered: Vec<Row> = metric_families()
        .into_iter()
        .map(|family| (family.name, family.kind, family.labels))
        .collect();
    let mut documented = documented_metrics();
    documented.sort();
    let missing: Vec<_> = registered.iter().filter(|row| !documented.contains(row)).collect();
    let wrong: Vec<_> = documented.iter().filter(|row| !registered.contains(row)).collect();
    assert!(missing.is_empty() && wrong.is_empty(), "missing {missing:#?}\nwrong {wrong:#?}");
    assert_eq!(documented, registered, "a metric is listed more than once");
}

/// Each metric in the first scrape must have the name and type that `metric_families` reports,
/// which the test above relies on.
#[test]
fn scraped_metrics_match_the_registered_families() {
    let text = pgoutbox_service::status::metrics_at_start();
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    let rendered: BTreeSet<_> = types.collect();
    assert!(rendered.contains(&("pgoutbox_events_received_total", "counter")), "{text}");
    for (name, kind) in rendered {
        let is_listed = metric_families().iter().any(|it| it.name == name && it.kind == kind);
        assert!(is_listed, "`metric_families` lacks {name} of type {kind}");
    }
}
