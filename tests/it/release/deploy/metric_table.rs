//! Tests that the tables in `docs/metrics.md` list exactly the metrics that the relay registers.

use std::collections::BTreeSet;

use super::{families, read};

/// A metric's name, its type and the names of its labels.
type Row = (String, String, Vec<String>);

/// Returns the parts of `text` that are between backticks.
fn quoted(text: &str) -> Vec<String> {
    text.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

fn documented() -> Vec<Row> {
    let text = read("docs/metrics.md");
    let rows = text.lines().filter(|line| line.starts_with("| `pgoutbox_")).map(|line| {
        let cells: Vec<&str> = line.split(" | ").collect();
        let [name, kind, _unit, labels, _meaning] = cells[..] else { panic!("five cells: {line}") };
        (quoted(name).concat(), kind.to_owned(), quoted(labels))
    });
    rows.collect()
}

#[test]
fn the_table_of_metrics_has_all_of_them_and_no_others() {
    let registered: Vec<Row> =
        families().into_iter().map(|family| (family.name, family.kind, family.labels)).collect();
    let mut documented = documented();
    documented.sort();
    let missing: Vec<_> = registered.iter().filter(|row| !documented.contains(row)).collect();
    let wrong: Vec<_> = documented.iter().filter(|row| !registered.contains(row)).collect();
    assert!(missing.is_empty() && wrong.is_empty(), "missing {missing:#?}\nwrong {wrong:#?}");
    assert_eq!(documented, registered, "each metric is listed once");
}

/// Each metric in the first scrape must have the name and type that `families` reports, which the test above relies on.
#[test]
fn what_is_rendered_is_in_the_list() {
    let text = pgoutbox::internals::metrics::metrics_at_start();
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    let rendered: BTreeSet<_> = types.collect();
    assert!(rendered.contains(&("pgoutbox_events_received_total", "counter")), "{text}");
    for (name, kind) in rendered {
        let is_listed = families().iter().any(|it| it.name == name && it.kind == kind);
        assert!(is_listed, "{name} of type {kind}");
    }
}
