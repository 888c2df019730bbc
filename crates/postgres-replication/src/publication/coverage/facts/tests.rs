//! Tests the fingerprint and the omission that are derived from the catalog rows (the *facts*) of
//! each kind of publication. A fingerprint identifies the catalog rows that publish a table; see
//! `Family::fingerprint`.
//!
//! The fingerprint `10/20/21/100#40:42` consists of the table's OID, the publication's OID and
//! `xmin`, and the OID of the table's entry. The entries of schemas and inheritance children follow
//! the `#`: here the schema entry 40, and the transaction 42 that moved the table into the schema.
//!
//! `exceptions` are the tables in the publication's `EXCEPT` clause, and `is_via_root` is its
//! `publish_via_partition_root` option.

use serde_json::{Value, json};

use super::RelationFacts;
use crate::quote::TableName;

/// A JSON pointer into the facts, and the value to put there.
type FactChange = (&'static str, Value);

/// Returns the facts of a permanent table. `kind` is its `relkind`, and `entry` the OID of its
/// entry, if it has one. The entry's `xmin` is that OID plus one.
fn table_facts(oid: u32, kind: &str, entry: Option<u32>) -> Value {
    let entry = entry.map(|oid| json!({"oid": oid, "xmin": oid + 1, "columns": null}));
    json!({"oid": oid, "kind": kind, "persistence": "p", "table_entry": entry, "schema_entry": null})
}

/// Returns the facts of an ordinary table that the publication lists, with `changes` applied.
fn facts(changes: &[&FactChange]) -> RelationFacts {
    let mut facts = json!({
        "index": 0,
        "family": {
            "publication": {"oid": 20, "xmin": 21, "publishes_inserts": true, "has_all_tables": false, "is_via_root": true},
            "table": table_facts(10, "r", Some(100)),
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

/// Asserts the fingerprint, which is `None` if some inserts are not streamed. `omission` is a part
/// of the expected message, or `None` if the table and its column `payload` are covered.
#[track_caller]
fn assert_coverage(changes: &[&FactChange], fingerprint: Option<&str>, omission: Option<&str>) {
    let facts = facts(changes);
    assert_eq!(facts.family.fingerprint().as_deref(), fingerprint);

    let publication = "events";
    let needed_columns = ["payload".to_owned()];
    let found =
        facts.coverage().first_omission(&TableName::default(), publication, &needed_columns);
    let text = found.map(|(problem, fix)| format!("{problem}: {fix}"));
    assert_eq!(text.is_some(), omission.is_some(), "{text:?}");
    let text = text.unwrap_or_default();
    assert!(text.contains(omission.unwrap_or_default()), "{text}");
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
    // In a publication of all tables, an entry excludes its table. The fix removes this table (`a`,
    // OID 10) from `EXCEPT`, and keeps `b`.
    assert_coverage(&[&all_tables, &exceptions], None, Some("EXCEPT (TABLE b)"));
    assert_coverage(&[&unlisted, &all_tables, &unlogged], None, Some("an unlogged table"));
    assert_coverage(&[&unlisted, &view], None, Some("a view"));
    assert_eq!(facts(&[&no_inserts]).family.fingerprint(), None);
    // Transaction 101 wrote the table's entry, 41 wrote the schema's entry, 42 moved the table, and
    // 21 wrote the publication.
    assert_eq!(facts(&[&by_schema]).family.catalog_writer_xids(), [101, 41, 42, 21]);
}

#[test]
fn partitions_must_be_streamed_under_the_configured_name() {
    let name = json!({"schema": "public", "table": "monday"});
    let leaf = json!({"name": name, "is_partition": true, "kind": "r", "is_listed": false, "has_replica_identity": true});
    let root = ("/family/table/kind", json!("p"));
    let leaves = ("/partition_tree", json!([leaf]));
    let unlogged = ("/family/unlogged_partition", name);
    let not_via_root = ("/family/publication/is_via_root", json!(false));
    let parent = ("/family/ancestors", json!([table_facts(9, "p", Some(99))]));

    assert_coverage(&[&root, &leaves], Some("10/20/21/100"), None);
    assert_coverage(
        &[&root, &leaves, &not_via_root],
        Some("10/20/21/100"),
        Some("partition names"),
    );
    assert_coverage(&[&root, &leaves, &unlogged], None, Some("unlogged partition"));
    // Here the configured table is itself a partition, and its parent's entry 99 becomes part of
    // the fingerprint. With `publish_via_partition_root`, which `facts` sets by default, the
    // rows arrive under the parent's name, so the table is omitted.
    assert_coverage(&[&parent, &not_via_root], Some("10/20/21/99/100"), None);
    assert_coverage(&[&parent], Some("10/20/21/99/100"), Some("is not in publication"));
}

#[test]
fn each_inheritance_child_needs_its_own_entry() {
    let listed = (
        "/family/children",
        json!([table_facts(12, "r", Some(50)), table_facts(11, "r", Some(60))]),
    );
    let unlisted = ("/family/children", json!([table_facts(11, "r", None)]));

    // The children's entries are ordered by table OID: entry 60 of table 11, and then entry 50 of
    // table 12.
    assert_coverage(&[&listed], Some("10/20/21/100#60/50"), None);
    assert_eq!(facts(&[&unlisted]).family.fingerprint(), None);
}

#[test]
fn a_needed_column_must_be_published() {
    // The entry's column list has only the column number 1, which is `id`.
    let only_id = ("/family/table/table_entry/columns", json!([1]));
    // These changes set `attgenerated` for `payload`, which has index 1 in `columns`.
    let stored = ("/columns/1/generated", json!("s"));
    let virtual_column = ("/columns/1/generated", json!("v"));
    let with_generated = ("/publishes_generated", json!(true));
    let fingerprint = Some("10/20/21/100");

    assert_coverage(&[&only_id], fingerprint, Some("without `payload`"));
    assert_coverage(&[&stored], fingerprint, Some("has generated columns"));
    assert_coverage(&[&stored, &with_generated], fingerprint, None);
    assert_coverage(&[&virtual_column, &with_generated], fingerprint, Some("virtual generated"));
}
