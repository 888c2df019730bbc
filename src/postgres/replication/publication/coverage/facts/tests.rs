//! The fingerprint and the gap that follow from each kind of publication.
//!
//! A *gap* describes what the publication omits of a table. The *fingerprint* `10/20/21/100#40:42` consists of the table's OID,
//! the publication's OID and `xmin`, and the OID of the table's entry. The entries of schemas and inheritance children follow the
//! `#`.

use serde_json::{Value, json};

use super::RelationFacts;
use crate::postgres::replication::quote::TableName;

/// A JSON pointer into the facts, and the value to put there.
type FactChange = (&'static str, Value);

fn member(oid: u32, kind: &str, entry: Option<u32>) -> Value {
    let entry = entry.map(|oid| json!({"oid": oid, "xmin": oid + 1, "columns": null}));
    json!({"oid": oid, "kind": kind, "persistence": "p", "table_entry": entry, "schema_entry": null})
}

/// An ordinary table that the publication lists, with `changes` applied.
fn facts(changes: &[&FactChange]) -> RelationFacts {
    let mut facts = json!({
        "index": 0,
        "family": {
            "publication": {"oid": 20, "xmin": 21, "publishes_inserts": true, "has_all_tables": false, "is_via_root": true},
            "table": member(10, "r", Some(100)),
            "ancestors": [], "children": [], "unlogged_partition": null,
        },
        "columns": [{"name": "id", "number": 1}, {"name": "payload", "number": 2, "generated": null}],
        "partition_tree": [], "publishes_generated": false, "exceptions": [],
    });
    for (pointer, value) in changes {
        *facts.pointer_mut(pointer).unwrap() = value.clone();
    }
    serde_json::from_value(facts).unwrap()
}

#[track_caller]
fn assert_coverage(changes: &[&FactChange], fingerprint: Option<&str>, gap: Option<&str>) {
    let facts = facts(changes);
    assert_eq!(facts.family.fingerprint().as_deref(), fingerprint);

    let found = facts.coverage().gap(&TableName::default(), "events", &["payload".to_owned()]);
    let text = found.map(|(problem, fix)| format!("{problem}: {fix}"));
    assert_eq!(text.is_some(), gap.is_some(), "{text:?}");
    let text = text.unwrap_or_default();
    assert!(text.contains(gap.unwrap_or_default()), "{text}");
}

#[test]
fn a_table_is_covered_by_name_by_schema_or_with_all_tables() {
    let unlisted = ("/family/table/table_entry", Value::Null);
    let by_schema = ("/family/table/schema_entry", json!({"oid": 40, "xmin": 41, "moved_by": 42}));
    let all_tables = ("/family/publication/has_all_tables", json!(true));
    let exceptions =
        ("/exceptions", json!([{"oid": 10, "sql_name": "a"}, {"oid": 11, "sql_name": "b"}]));
    let no_publication = ("/family/publication", Value::Null);
    let no_inserts = ("/family/publication/publishes_inserts", json!(false));
    let unlogged = ("/family/table/persistence", json!("u"));
    let view = ("/family/table/kind", json!("m"));

    assert_coverage(&[], Some("10/20/21/100"), None);
    assert_coverage(&[&by_schema], Some("10/20/21/100#40:42"), None);
    assert_coverage(&[&unlisted, &by_schema], Some("10/20/21#40:42"), None);
    assert_coverage(&[&unlisted, &all_tables], Some("10/20/21"), None);
    assert_coverage(&[&unlisted], None, Some("is not in publication"));
    assert_coverage(&[&unlisted, &no_publication], None, Some("is not in publication"));
    assert_coverage(&[&all_tables, &exceptions], None, Some("EXCEPT (TABLE b)"));
    assert_coverage(&[&unlisted, &all_tables, &unlogged], None, Some("an unlogged table"));
    assert_coverage(&[&unlisted, &view], None, Some("a view"));
    assert_eq!(facts(&[&no_inserts]).family.fingerprint(), None);
    assert_eq!(facts(&[&by_schema]).family.covered_by(), [101, 41, 42, 21]);
}

#[test]
fn partitions_must_be_streamed_under_the_configured_name() {
    let name = json!({"schema": "public", "table": "monday"});
    let leaf = json!({"name": name, "is_partition": true, "kind": "r", "is_listed": false, "has_replica_identity": true});
    let root = ("/family/table/kind", json!("p"));
    let leaves = ("/partition_tree", json!([leaf]));
    let unlogged = ("/family/unlogged_partition", name);
    let by_leaf = ("/family/publication/is_via_root", json!(false));
    let parent = ("/family/ancestors", json!([member(9, "p", Some(99))]));

    assert_coverage(&[&root, &leaves], Some("10/20/21/100"), None);
    assert_coverage(&[&root, &leaves, &by_leaf], Some("10/20/21/100"), Some("partition names"));
    assert_coverage(&[&root, &leaves, &unlogged], None, Some("unlogged partition"));
    assert_coverage(&[&parent, &by_leaf], Some("10/20/21/99/100"), None);
    assert_coverage(&[&parent], Some("10/20/21/99/100"), Some("is not in publication"));
}

#[test]
fn each_inheritance_child_needs_its_own_entry() {
    let listed =
        ("/family/children", json!([member(12, "r", Some(50)), member(11, "r", Some(60))]));
    let unlisted = ("/family/children", json!([member(11, "r", None)]));

    assert_coverage(&[&listed], Some("10/20/21/100#60/50"), None);
    assert_eq!(facts(&[&unlisted]).family.fingerprint(), None);
}

#[test]
fn a_needed_column_must_be_published() {
    let only_id = ("/family/table/table_entry/columns", json!([1]));
    let stored = ("/columns/1/generated", json!("s"));
    let not_stored = ("/columns/1/generated", json!("v"));
    let with_generated = ("/publishes_generated", json!(true));
    let fingerprint = Some("10/20/21/100");

    assert_coverage(&[&only_id], fingerprint, Some("without `payload`"));
    assert_coverage(&[&stored], fingerprint, Some("has generated columns"));
    assert_coverage(&[&stored, &with_generated], fingerprint, None);
    assert_coverage(&[&not_stored, &with_generated], fingerprint, Some("virtual generated"));
}
