//! Specifies the four Cassandra tables, so that `init` can create them and a relay can validate
//! them before use.
//!
//! The outbox and lock tables belong to the application, and their names and columns are
//! configurable. The tables `pgoutbox_state` and `pgoutbox_sent` belong to the relay.

use std::collections::BTreeMap;

use pgoutbox_config::{Buckets, CassandraConfig, MinuteFormat, did_you_mean, most_similar};
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;

use super::client::{Client, Consistency, Query, TableName, identifier};

/// The `setting` of a column whose name is not configurable.
const NO_SETTING: &str = "";

/// A family of CQL types that the relay treats alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TypeFamily {
    Text,
    Blob,
    Integer,
    Timestamp,
    Uuid,
    TimeUuid,
    /// A map with text keys, and text or blob values.
    Map,
}

/// The part of the primary key to which a column must belong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyPart {
    Partition,
    Clustering,
    /// The column may be in the partition key or be a clustering column.
    PartitionOrClustering,
    /// The column must be outside the primary key.
    Regular,
}

#[derive(Clone, Debug)]
struct ColumnSpec {
    name: String,
    /// The setting under `columns` or `lock_columns` that names the column. It is empty for the
    /// relay's own tables.
    setting: &'static str,
    /// The type that `init` creates.
    cql_type: &'static str,
    /// The types that the column may have in an existing table.
    accepted: &'static [TypeFamily],
    part: KeyPart,
}

/// The columns and primary key that a table must have.
#[derive(Clone, Debug)]
pub struct TableSpec {
    pub name: TableName,
    /// The two settings under `source.cassandra` that name the table and its columns, in that
    /// order. This is `None` for the relay's own tables, whose names are fixed.
    pub settings: Option<[&'static str; 2]>,
    columns: Vec<ColumnSpec>,
}

/// The details of an existing table that matches its [`TableSpec`].
#[derive(Clone, Debug)]
pub struct ValidatedTable {
    /// The type family of each specified column, by column name.
    kinds: BTreeMap<String, TypeFamily>,
    /// The quoted names of the partition key's columns, in key order.
    pub partition_key: Vec<String>,
}

/// The outbox, lock, state and sent tables.
pub fn tables(config: &CassandraConfig) -> [TableSpec; 4] {
    [outbox(config), locks(config), state(config), sent(config)]
}

/// Specifies the outbox table.
pub fn outbox(config: &CassandraConfig) -> TableSpec {
    use TypeFamily::{Blob, Integer, Map, Text, TimeUuid, Timestamp, Uuid};
    let names = &config.columns;
    let is_number = |name: &String| name.parse::<i64>().is_ok_and(|it| it.to_string() == *name);
    // The bucket column can always be text. It can have a numeric type too if the configured bucket
    // names are numbers.
    let bucket_types: &[TypeFamily] = match &config.buckets {
        // `Epoch(n)` names a bucket by its minutes since 1970, times `n`. With 60,000, that gives
        // milliseconds, as in a CQL timestamp.
        Buckets::Minutes(MinuteFormat::Epoch(60_000)) => &[Text, Integer, Timestamp],
        // The names for minute 0 serve as a sample of the format.
        buckets if buckets.names(0).iter().all(is_number) => &[Text, Integer],
        _ => &[Text],
    };

    // The arguments are the column's name, the setting that names it, the type to create, the
    // accepted types and its part of the key.
    let mut columns = vec![
        column(&names.topic, "topic", "text", &[Text], KeyPart::Partition),
        column(&names.partition, "partition_id", "int", &[Integer], KeyPart::Partition),
        column(&names.bucket, "bucket", "text", bucket_types, KeyPart::Partition),
        column(&names.offset, "offset", "timeuuid", &[TimeUuid, Uuid], KeyPart::Clustering),
        column(&names.key, "key", "blob", &[Blob, Text, Integer, Uuid, TimeUuid], KeyPart::Regular),
        column(&names.value, "value", "blob", &[Blob, Text], KeyPart::Regular),
    ];
    let optional = [
        (&names.version, "payload_version", "int", &[Integer, Text][..]),
        (&names.headers, "headers", "frozen<map<text, text>>", &[Map, Text, Blob]),
    ];
    for (name, setting, cql_type, accepted) in optional {
        if let Some(name) = name {
            columns.push(column(name, setting, cql_type, accepted, KeyPart::Regular));
        }
    }

    let name = TableName::new(&config.keyspace, &config.table);
    TableSpec { name, settings: Some(["table", "columns"]), columns }
}

/// Specifies the lock table, in which each consumer group locks its partitions and commits their
/// offsets.
pub fn locks(config: &CassandraConfig) -> TableSpec {
    let [group, topic, partition, offset, until] = &config.lock_columns;
    let columns = vec![
        column(group, "group_id", "text", &[TypeFamily::Text], KeyPart::PartitionOrClustering),
        column(topic, "topic", "text", &[TypeFamily::Text], KeyPart::PartitionOrClustering),
        column(
            partition,
            "partition_id",
            "int",
            &[TypeFamily::Integer],
            KeyPart::PartitionOrClustering,
        ),
        column(
            offset,
            "offset",
            "timeuuid",
            &[TypeFamily::TimeUuid, TypeFamily::Uuid],
            KeyPart::Regular,
        ),
        column(until, "locked_till", "timestamp", &[TypeFamily::Timestamp], KeyPart::Regular),
    ];
    let name = TableName::new(&config.keyspace, &config.lock_table);
    TableSpec { name, settings: Some(["lock_table", "lock_columns"]), columns }
}

/// Specifies `pgoutbox_state`, which holds the relay's state as JSON documents in `meta`, each
/// identified by `kind` and `name`. Only the lease uses `owner` and `version`, and `body` holds the
/// column values of a parked event.
pub fn state(config: &CassandraConfig) -> TableSpec {
    let text = |name, part| column(name, NO_SETTING, "text", &[TypeFamily::Text], part);
    let columns = vec![
        text("relay", KeyPart::Partition),
        text("kind", KeyPart::Clustering),
        text("name", KeyPart::Clustering),
        text("owner", KeyPart::Regular),
        column("version", NO_SETTING, "bigint", &[TypeFamily::Integer], KeyPart::Regular),
        text("meta", KeyPart::Regular),
        column("body", NO_SETTING, "blob", &[TypeFamily::Blob], KeyPart::Regular),
    ];
    TableSpec { name: TableName::new(&config.keyspace, "pgoutbox_state"), settings: None, columns }
}

/// Specifies `pgoutbox_sent`, which records the offsets of settled outbox rows by minute and
/// second. `page` is a random number that keeps two writes for the same second from replacing each
/// other.
pub fn sent(config: &CassandraConfig) -> TableSpec {
    let text = |name| column(name, NO_SETTING, "text", &[TypeFamily::Text], KeyPart::Partition);
    let number = |name, part| column(name, NO_SETTING, "bigint", &[TypeFamily::Integer], part);
    let columns = vec![
        text("relay"),
        text("topic"),
        number("minute", KeyPart::Partition),
        number("second", KeyPart::Clustering),
        number("page", KeyPart::Clustering),
        column("offsets", NO_SETTING, "blob", &[TypeFamily::Blob], KeyPart::Regular),
    ];
    TableSpec { name: TableName::new(&config.keyspace, "pgoutbox_sent"), settings: None, columns }
}

fn column(
    name: &str,
    setting: &'static str,
    cql: &'static str,
    accepted: &'static [TypeFamily],
    part: KeyPart,
) -> ColumnSpec {
    ColumnSpec { name: name.to_owned(), setting, cql_type: cql, accepted, part }
}

impl TableSpec {
    pub fn ddl(&self) -> String {
        let definition =
            |it: &ColumnSpec| format!("    {} {},\n", identifier(&it.name), it.cql_type);
        let columns: String = self.columns.iter().map(definition).collect();
        format!(
            "CREATE TABLE IF NOT EXISTS {} (\n{columns}    PRIMARY KEY {}\n)",
            self.name.cql(),
            self.primary_key()
        )
    }

    /// Reads the table's definition, and fails unless it matches this spec. Returns `None` if the
    /// table does not exist.
    #[boxed]
    pub async fn describe(&self, client: &Client) -> Result<Option<ValidatedTable>, Failure> {
        let text = "SELECT column_name, kind, type, position FROM system_schema.columns WHERE keyspace_name = ? AND table_name = ?";
        let query = Query::new(text, [(*self.name.keyspace).into(), (*self.name.table).into()]);
        let rows = client.run(&self.name, &query, Consistency::LocalOne).await?.rows;
        // Maps each column's name to its part of the key, such as `partition_key`, and its CQL
        // type.
        let found: BTreeMap<_, _> = rows
            .iter()
            .filter_map(|row| Some((row.text(0)?, (row.text(1)?, row.text(2)?))))
            .collect();
        if found.is_empty() {
            return Ok(None);
        }

        let mut kinds = BTreeMap::new();
        for column in &self.columns {
            kinds.insert(column.name.clone(), self.check_column(column, &found)?);
        }

        // The primary key must not have any further column.
        let key_columns =
            found.values().filter(|(part, _)| ["partition_key", "clustering"].contains(part));
        let expected_key_columns = self.columns.iter().filter(|it| it.part != KeyPart::Regular);
        if key_columns.count() != expected_key_columns.count() {
            return Err(self.primary_key_mismatch());
        }

        // Sort the names (cell 0) of the partition key's columns by their position in that key
        // (cell 3).
        let partition_columns = rows.iter().filter(|row| row.text(1) == Some("partition_key"));
        let names_by_position: BTreeMap<_, _> = partition_columns
            .filter_map(|row| Some((row.int(3)?, identifier(row.text(0)?))))
            .collect();
        Ok(Some(ValidatedTable { kinds, partition_key: names_by_position.into_values().collect() }))
    }

    /// Validates the table as [`Self::describe`] does, but also fails if it does not exist.
    #[boxed]
    pub async fn require(&self, client: &Client) -> Result<ValidatedTable, Failure> {
        if let Some(described) = self.describe(client).await? {
            return Ok(described);
        }
        require_keyspace(client, &self.name).await?;
        Err(Failure::fixable(format!("table `{}` does not exist", self.name)).fix(
            match self.settings {
                Some([table, _]) => {
                    format!(
                        "correct `source.cassandra.{table}`, or create it: `{INIT} --create-table`"
                    )
                }
                None => format!("`{INIT}`"),
            },
        ))
    }

    /// Checks that a column exists, with an accepted type and in the right part of the key, and
    /// returns its type. `found` maps the table's column names to their part of the key and their
    /// CQL type.
    fn check_column(
        &self,
        spec: &ColumnSpec,
        found: &BTreeMap<&str, (&str, &str)>,
    ) -> Result<TypeFamily, Failure> {
        let ColumnSpec { name, setting, cql_type: cql, .. } = spec;
        let fix = match self.settings {
            Some([_, columns]) => {
                format!("set `source.cassandra.{columns}.{setting}` to a column of type `{cql}`")
            }
            None => {
                format!("rename the table that has taken this name, then run `{INIT}`")
            }
        };

        let Some((part, cql)) = found.get(name.as_str()) else {
            let suggestion = did_you_mean(most_similar(name, found.keys().copied()));
            // These two columns are optional, and the setting `null` says that the table has none.
            let or_null = if ["payload_version", "headers"].contains(setting) {
                ", or to `null`"
            } else {
                ""
            };
            return Err(Failure::fixable(format!(
                "table `{}` has no column `{name}`{suggestion}",
                self.name
            ))
            .fix(format!("{fix}{or_null}")));
        };

        let Some(kind) = TypeFamily::from_cql(cql).filter(|kind| spec.accepted.contains(kind))
        else {
            let message = format!(
                "column `{name}` of table `{}` has the unsupported type `{cql}`",
                self.name
            );
            let or_format = if *setting == "bucket" {
                ", or `source.cassandra.buckets` to a matching format"
            } else {
                ""
            };
            return Err(Failure::fixable(message).fix(format!("{fix}{or_format}")));
        };

        let is_in_expected_part = match spec.part {
            KeyPart::Partition => *part == "partition_key",
            KeyPart::Clustering => *part == "clustering",
            KeyPart::PartitionOrClustering => ["partition_key", "clustering"].contains(part),
            KeyPart::Regular => *part == "regular",
        };
        if is_in_expected_part { Ok(kind) } else { Err(self.primary_key_mismatch()) }
    }

    fn primary_key_mismatch(&self) -> Failure {
        Failure::fixable(format!(
            "table `{}` must have `PRIMARY KEY {}`",
            self.name,
            self.primary_key()
        ))
        .fix(format!("`{INIT} --print --create-table` prints the expected tables"))
    }

    /// Formats the expected primary key as CQL, such as `((a, b), c)`.
    fn primary_key(&self) -> String {
        let names = |parts: &[KeyPart]| -> Vec<String> {
            let columns = self.columns.iter().filter(|it| parts.contains(&it.part));
            columns.map(|it| identifier(&it.name)).collect()
        };
        let partition = format!(
            "({})",
            names(&[KeyPart::Partition, KeyPart::PartitionOrClustering]).join(", ")
        );
        format!("({})", [vec![partition], names(&[KeyPart::Clustering])].concat().join(", "))
    }
}

/// Fails if the keyspace of `table` does not exist. The relay never creates a keyspace, because
/// only an administrator can choose its replication.
pub async fn require_keyspace(client: &Client, table: &TableName) -> Result<(), Failure> {
    let text = "SELECT keyspace_name FROM system_schema.keyspaces WHERE keyspace_name = ?";
    let query = Query::new(text, [(*table.keyspace).into()]);
    if !client.run(table, &query, Consistency::LocalOne).await?.rows.is_empty() {
        return Ok(());
    }

    // The fix suggests up to three replicas per data center. This sorted list names a data center
    // once for each node.
    let datacenters = client.datacenters();
    let factor = |nodes: &[String]| {
        Some(format!(", {}: {}", super::client::literal(nodes.first()?), nodes.len().min(3)))
    };
    let factors: String = datacenters.chunk_by(PartialEq::eq).filter_map(factor).collect();
    Err(Failure::fixable(format!("keyspace `{}` does not exist", table.keyspace)).fix(format!(
        "correct `source.cassandra.keyspace`, or create it: `CREATE KEYSPACE {} WITH replication = \
         {{'class': 'NetworkTopologyStrategy'{factors}}}`",
        identifier(&table.keyspace)
    )))
}

impl ValidatedTable {
    /// Returns the type of a column, or `Text` if the column is not in the table's spec.
    pub fn kind(&self, column: &str) -> TypeFamily {
        self.kinds.get(column).copied().unwrap_or(TypeFamily::Text)
    }
}

impl TypeFamily {
    /// Classifies a CQL type name. Returns `None` if the type is unsupported.
    fn from_cql(cql: &str) -> Option<Self> {
        let unfrozen =
            cql.strip_prefix("frozen<").and_then(|it| it.strip_suffix('>')).unwrap_or(cql);
        Some(match &*unfrozen.replace("ascii", "text") {
            "text" => Self::Text,
            "blob" => Self::Blob,
            "tinyint" | "smallint" | "int" | "bigint" => Self::Integer,
            "timestamp" => Self::Timestamp,
            "uuid" => Self::Uuid,
            "timeuuid" => Self::TimeUuid,
            "map<text, text>" | "map<text, blob>" => Self::Map,
            _ => return None,
        })
    }
}
