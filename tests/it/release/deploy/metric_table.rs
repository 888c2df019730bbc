//! `docs/metrics.md`: the tables of metrics.

use std::collections::BTreeSet;

use super::{families, read};

/// A row of the table: name, type, labels.
type Row = (String, String, Vec<String>);

/// The words between backticks.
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
    let there: Vec<Row> =
        families().into_iter().map(|family| (family.name, family.kind, family.labels)).collect();
    let mut documented = documented();
    documented.sort();
    let missing: Vec<_> = there.iter().filter(|row| !documented.contains(row)).collect();
    let wrong: Vec<_> = documented.iter().filter(|row| !there.contains(row)).collect();
    assert!(missing.is_empty() && wrong.is_empty(), "missing {missing:#?}\nwrong {wrong:#?}");
    assert_eq!(documented, there, "each metric is listed once");
}

/// What has a sample at the start is rendered by the names and with the types of the list.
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
