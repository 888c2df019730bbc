//! Describes the three outbox tables of the PostgreSQL simulation as a production `Catalog`, and
//! builds its configurations.
//!
//! Arrays of three are indexed by `TableId`.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;

use pgoutbox_config::Config;
use pgoutbox_postgres_table::{Catalog, Table};
use serde_json::json;

use super::actions::TableId;

/// The first OID that PostgreSQL gives to user objects.
const FIRST_TABLE_OID: u32 = 16_384;

const INT8_OID: u32 = 20;
const TEXT_OID: u32 = 25;
const TIMESTAMPTZ_OID: u32 = 1184;
const XID8_OID: u32 = 5069;

/// One table in the server's catalog. The simulated server numbers its DDL statements
/// consecutively, and `published_by` and `version` hold such numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Definition {
    pub exists: bool,
    pub is_renamed: bool,
    /// Whether the required column `payload` has been renamed, so that the relay cannot find it.
    pub lacks_column: bool,
    /// Whether the relay's role lacks `SELECT` on the table.
    pub lacks_grant: bool,
    /// Whether the table has no column `created_at`.
    pub lacks_time: bool,
    /// The number of the DDL statement that added the table to the publication, or `None` if it is
    /// not published.
    pub published_by: Option<u64>,
    /// The ID of the last transaction that added the table to the publication or removed it.
    pub publication_xid: u64,
    /// The number of the last DDL statement on this table.
    pub version: u64,
}

/// The parts of the relay's configuration that the simulation varies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Settings {
    /// The configuration lists `Orders` under the name that it has after a rename.
    pub lists_new_name: bool,
    pub omits_legacy: bool,
    /// The relay has `mode: table`.
    pub polls: bool,
    pub streams_large_transactions: bool,
}

/// A table with its `is_renamed`, `lacks_column`, `lacks_grant` and `lacks_time`.
type TableVariant = (TableId, bool, bool, bool, bool);

thread_local! {
    static CONFIGS: RefCell<HashMap<Settings, Rc<Config>>> = RefCell::default();
    static TABLES: RefCell<HashMap<TableVariant, Arc<Table>>> = RefCell::default();
}

impl TableId {
    pub fn oid(self) -> u32 {
        FIRST_TABLE_OID + self as u32
    }

    pub fn from_oid(oid: u32) -> Self {
        Self::ALL[(oid - FIRST_TABLE_OID) as usize]
    }

    /// Returns whether the table has the order column `seq`, and with it the column `xid`.
    pub fn has_order_column(self) -> bool {
        self != Self::Legacy
    }

    fn name(self, is_renamed: bool) -> String {
        let name = ["orders", "legacy", "tenant_a"][self as usize];
        format!("{name}{}", if is_renamed { "_new" } else { "" })
    }

    /// Returns the table's cached production description. It lacks the publication's details, which
    /// [`Settings::catalog`] adds.
    pub fn describe(self, definition: Definition) -> Arc<Table> {
        let Definition { is_renamed, lacks_column, lacks_grant, lacks_time, .. } = definition;
        let variant = (self, is_renamed, lacks_column, lacks_grant, lacks_time);
        TABLES.with_borrow_mut(|cache| {
            Arc::clone(cache.entry(variant).or_insert_with(|| build_table(variant)))
        })
    }
}

impl Settings {
    pub fn config(self) -> Rc<Config> {
        let parse = || {
            let orders = TableId::Orders.name(self.lists_new_name);
            let legacy = if self.omits_legacy { "" } else { "public.legacy, " };
            let mode = if self.polls { "table" } else { "wal" };
            let large = if self.streams_large_transactions { "stream" } else { "spill" };
            // This is a Kafka sink named `rabbitmq`. Its type is irrelevant, because the simulation
            // replaces its client with a model of RabbitMQ.
            let text = format!(
                "source: {{postgres: {{url: unused, slot: simulation, mode: {mode}, large_transactions: {large}, tables: [public.{orders}, {legacy}'public.tenant_*']}}}}
sinks: {{rabbitmq: {{kafka: {{brokers: 'unused:1'}}}}}}
routes: [{{sink: rabbitmq, topic: t0}}]"
            );
            let file = None;
            Rc::new(Config::parse(&text, file, /* env */ &|_| None).unwrap())
        };
        CONFIGS.with_borrow_mut(|cache| Rc::clone(cache.entry(self).or_insert_with(parse)))
    }

    /// Returns whether the configuration includes the table under the name that it has in
    /// `definition`.
    pub fn includes_table(self, table: TableId, definition: Definition) -> bool {
        match table {
            TableId::Orders => definition.is_renamed == self.lists_new_name,
            TableId::Legacy => !self.omits_legacy,
            TableId::Tenant => true,
        }
    }

    /// Returns the catalog of the configured tables. `known` has the OIDs of the tables in the
    /// relay's stored state. If such a table is no longer configured, the catalog lists it as
    /// `unconfigured`.
    pub fn catalog(self, definitions: &[Definition; 3], known: &[u32]) -> Catalog {
        let mut catalog = Catalog::of([]);
        catalog.signature = catalog_signature(definitions);
        for (id, definition) in TableId::ALL.into_iter().zip(*definitions) {
            if !definition.exists {
                continue;
            }
            let list = if self.includes_table(id, definition) {
                &mut catalog.tables
            } else if known.contains(&id.oid()) {
                &mut catalog.unconfigured
            } else {
                continue;
            };

            let mut table = Table::clone(&id.describe(definition));
            // The relay detects a gap by the table's *fingerprint*, which changes whenever the
            // table leaves or rejoins the publication. `coverage_xids` has the
            // transaction that made the last such change.
            table.coverage_xids = vec![definition.publication_xid as u32];
            table.fingerprint = definition.published_by.map(|it| it.to_string());
            list.insert(id.oid(), Arc::new(table));
        }
        catalog
    }

    /// Whether `Orders` has the name that the configuration lists, and every existing, configured
    /// table is in the publication and has its required column.
    pub fn is_covered(self, definitions: &[Definition; 3]) -> bool {
        let is_complete = |(id, definition): (TableId, Definition)| {
            let is_needed = definition.exists && self.includes_table(id, definition);
            !is_needed || (definition.published_by.is_some() && !definition.lacks_column)
        };
        self.includes_table(TableId::Orders, definitions[TableId::Orders as usize])
            && TableId::ALL.into_iter().zip(*definitions).all(is_complete)
    }
}

/// Returns a text that changes with every DDL statement.
pub fn catalog_signature(definitions: &[Definition; 3]) -> String {
    format!("{:?}", definitions.map(|it| it.version))
}

/// Builds the JSON that the catalog query would return for this table, and parses it with the
/// production code.
fn build_table(
    (id, is_renamed, lacks_column, lacks_grant, lacks_time): TableVariant,
) -> Arc<Table> {
    let payload = if lacks_column { "body" } else { "payload" };
    // Each column has a name, a type OID, a `typcategory` and a default.
    let mut columns = ["id", "aggregate_type", "aggregate_id", "type", payload]
        .map(|name| (name, TEXT_OID, "S", None))
        .to_vec();
    if id.has_order_column() {
        columns.extend([
            ("seq", INT8_OID, "N", Some("nextval()")),
            ("xid", XID8_OID, "U", Some("pg_current_xact_id()")),
        ]);
    }
    if !lacks_time {
        columns.push(("created_at", TIMESTAMPTZ_OID, "D", Some("now()")));
    }

    // The constant fields here and in `description` are required by the parser. They describe plain
    // columns of an ordinary table.
    let column = |(number, (name, type_oid, category, default)): (
        i16,
        (&str, u32, &str, Option<&str>),
    )| {
        json!({
            "name": name, "number": number, "own_type": "", "is_short": false, "type_oid": type_oid, "is_nullable": true,
            "is_custom": false, "default": default, "category": category, "is_computed": false,
        })
    };
    let description = json!({
        "oid": id.oid(), "is_configured": true, "name": {"schema": "public", "table": id.name(is_renamed)},
        "members": [id.oid()], "is_partitioned": false, "owner": "app", "is_granted": !lacks_grant, "hides_rows": false,
        "columns": (1..).zip(columns).map(column).collect::<Vec<_>>(), "unordered_sequences": [],
    });

    let config = Settings { lists_new_name: is_renamed, ..Settings::default() }.config();
    let mut catalog = Catalog::of([]);
    let mut source = config.source.postgres().unwrap().clone();
    let is_tenant = id == TableId::Tenant;
    // The model's tables lose a column that they have had, but this description has no history. As
    // a table of a pattern, the tenant would count as never having had it.
    if is_tenant && lacks_column {
        let entry = source.table("public", &id.name(is_renamed));
        source.tables.extend(entry);
    }
    catalog.add(&source, &description.to_string()).unwrap();
    let mut table = catalog.tables.into_values().next().unwrap();
    if is_tenant {
        Arc::make_mut(&mut table).is_named = false;
    }
    // The production code must agree with the model on whether a required column is missing, and
    // whether there is an order column.
    assert_eq!(
        (table.check_shape().is_err(), table.order_column.is_some()),
        (lacks_column, id.has_order_column())
    );
    table
}
