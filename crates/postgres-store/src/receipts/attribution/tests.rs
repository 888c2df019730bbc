//! Tests that the index finds a table's receipt sources, and counts the sources that it examines.

use pgoutbox_config::Config;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_table::Catalog;
use serde_json::json;

use super::*;

/// Returns the tables `t1.outbox` to `t<count>.outbox`, whose OIDs are their numbers, and a state
/// that has them all.
fn tenants(count: u32) -> (Catalog, State) {
    let yaml = "source: {postgres: {url: x, tables: ['t*.outbox']}}";
    let config = Config::parse(yaml, /* file */ None, &|_: &str| None).unwrap();
    let source = config.source.postgres().unwrap();
    let mut catalog = Catalog::of([]);
    for oid in 1..=count {
        let description = json!({
            "oid": oid, "name": {"schema": format!("t{oid}"), "table": "outbox"}, "members": [oid],
            "is_configured": true, "is_partitioned": false, "owner": "app", "is_granted": true, "hides_rows": false,
            "columns": [], "unordered_sequences": [],
        });
        catalog.add(source, &description.to_string()).unwrap();
    }
    let mut state = State::default();
    state.reconcile(source, &catalog);
    (catalog, state)
}

fn source(oid: u32, schema: &str) -> ReceiptSource {
    ReceiptSource { relay: "orders".to_owned(), oid, name: format!("{schema}.outbox") }
}

#[test]
fn the_work_for_one_table_does_not_depend_on_the_number_of_tables() {
    for count in [10, 1000] {
        let (catalog, state) = tenants(count);
        // Each table also has receipts from before a restore, under another OID.
        let both = |oid| [oid, oid + count].map(|it| source(it, &format!("t{oid}")));
        let sources: Vec<_> = (1..=count).flat_map(both).collect();
        let known = KnownTables::new(&state);
        let index = SourceIndex::new(&sources, &known);
        for table in catalog.tables.values() {
            assert_eq!(index.candidates(table).len(), 2);
            assert_eq!(index.of_table(table), both(table.oid));
        }
    }
}

#[test]
fn the_index_finds_every_source_that_can_belong_to_a_table() {
    let (catalog, mut state) = tenants(5);
    let name = |schema: &str| TableName { schema: schema.to_owned(), table: "outbox".to_owned() };
    // Table 2 was detached from table 1, table 3 was just renamed, table 4 has the name of a
    // retired table, and table 5 is read through a parent.
    state.edit_entry(2, |entry| entry.detached_from = Some((1, name("parent"))));
    state.edit_entry(3, |entry| entry.name = name("former"));
    state.registry_mut().retired.insert(6, "t4.outbox".to_owned());
    state.registry_mut().tables.remove(&5);
    let schemas = ["t1", "t2", "t3", "t4", "t5", "parent", "former", "unknown"];
    let sources: Vec<_> = (0..=7).flat_map(|oid| schemas.map(|it| source(oid, it))).collect();

    let known = KnownTables::new(&state);
    let index = SourceIndex::new(&sources, &known);
    for table in catalog.tables.values() {
        let found = index.of_table(table);
        for source in &sources {
            let is_expected = known.may_be_table(source.oid, &source.name, table);
            assert_eq!(found.contains(source), is_expected, "{source:?} in {}", table.name);
        }
    }

    let of_fourth = index.of_table(&catalog.tables[&4]);
    assert!(of_fourth.contains(&source(7, "t4")) && of_fourth.contains(&source(7, "unknown")));
    assert!(!of_fourth.contains(&source(6, "t4")) && !of_fourth.contains(&source(7, "t1")));
}
