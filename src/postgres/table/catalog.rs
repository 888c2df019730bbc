//! All tables of a relay, described by one statement, and a cheap test for changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use tokio::time::Instant;

use super::column::TableColumn;
use super::{ShardKey, Table, UnorderedSequence};
use crate::config::{ColumnConfig, PostgresConfig, TableConfig};
use crate::outbox::{Column, Role, Shape};
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::replication::publication::{self, Family};
use crate::postgres::replication::quote::{TableName, literal, text_array};
use crate::primitives::failure::Failure;

const DOING: &str = "reading the catalog";
const DESCRIBE: &str = include_str!("describe.sql");
const SIGNATURE: &str = include_str!("signature.sql");

/// The signature omits role memberships, and the columns of tables that match a pattern.
const MAX_AGE: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
pub struct Catalog {
    /// The configured tables that exist, by OID.
    pub tables: BTreeMap<u32, Arc<Table>>,
    /// Known tables that this configuration does not match.
    pub others: BTreeMap<u32, Arc<Table>>,
    /// Known tables that no longer exist.
    pub dropped: Vec<u32>,
    pub signature: String,
    read_at: Instant,
}

#[derive(Deserialize)]
struct Described {
    oid: u32,
    is_configured: bool,
    name: TableName,
    members: Vec<u32>,
    #[serde(default)]
    matching_partitions: Vec<u32>,
    is_partitioned: bool,
    is_granted: bool,
    hides_rows: bool,
    columns: Vec<TableColumn>,
    unordered_sequences: Vec<UnorderedSequence>,
    key: Option<Vec<String>>,
    /// `None` if the publication does not exist.
    family: Option<Family>,
}

impl Catalog {
    /// Describes the configured tables, and those with the `known` OIDs.
    pub async fn read(
        session: &SqlSession,
        source: &PostgresConfig,
        known: Vec<u32>,
    ) -> Result<Self, Failure> {
        // First, so that a concurrent change makes the result stale.
        let signature = signature(session, source, &known).await?;
        let mut catalog = Self { signature, ..Self::of([]) };
        let limits = Limits::INHERITED.with_lock(Duration::from_secs(1));
        for row in session.texts(DOING, limits, &describe_sql(source, &known)).await? {
            catalog.add(source, row.get(0).unwrap_or_default())?;
        }
        catalog.dropped = known.into_iter().filter(|oid| catalog.get(*oid).is_none()).collect();
        Ok(catalog)
    }

    /// Adds the table that a row of `describe.sql` describes in JSON.
    pub fn add(&mut self, source: &PostgresConfig, description: &str) -> Result<(), Failure> {
        let found: Described = serde_json::from_str(description)
            .map_err(|error| Failure::definite(DOING).cause(error))?;
        let list = if found.is_configured { &mut self.tables } else { &mut self.others };
        list.insert(found.oid, Arc::new(found.table(source)));
        Ok(())
    }

    /// A catalog of only these tables.
    pub fn of(tables: impl IntoIterator<Item = Arc<Table>>) -> Self {
        let tables = tables.into_iter().map(|table| (table.oid, table)).collect();
        Self {
            tables,
            others: BTreeMap::new(),
            dropped: Vec::new(),
            signature: String::new(),
            read_at: Instant::now(),
        }
    }

    /// Describes one table, if it exists.
    pub async fn table(
        session: &SqlSession,
        source: &PostgresConfig,
        table: &TableConfig,
    ) -> Result<Option<Arc<Table>>, Failure> {
        let source =
            PostgresConfig { tables: vec![table.clone()], patterns: Vec::new(), ..source.clone() };
        Ok(Self::read(session, &source, Vec::new()).await?.tables.into_values().next())
    }

    /// `shape` with the current declarations of its table. A dropped tenant has those of one with the same columns.
    pub async fn declare(
        session: &SqlSession,
        source: &PostgresConfig,
        shape: &Shape,
    ) -> Result<Arc<Shape>, Failure> {
        let schema = shape.schema.clone();
        let table = shape.table.clone();
        let name = TableConfig { schema, table, ..TableConfig::default() };
        let mut current = Self::table(session, source, &name).await?;
        // Logical messages have no schema.
        if current.is_none() && !shape.schema.is_empty() {
            let mut tables = Self::read(session, source, Vec::new()).await?.tables.into_values();
            current = tables.find(|table| table.shape.columns == shape.columns);
            tracing::warn!(
                table = %TableName::from(&name),
                substitute = current.as_ref().map(|table| table.name.to_string()),
                "the table no longer exists, so converters may encode its remaining events differently"
            );
        }
        Ok(Arc::new(shape.clone().declared_as(current.as_ref().map_or(shape, |it| &it.shape))))
    }

    /// Whether it must be read again.
    pub async fn is_stale(
        &self,
        session: &SqlSession,
        source: &PostgresConfig,
    ) -> Result<bool, Failure> {
        let known = Vec::from_iter(self.others.keys().copied());
        Ok(self.read_at.elapsed() >= MAX_AGE
            || signature(session, source, &known).await? != self.signature)
    }

    /// The predicate of each table for this shard; empty for an ordinary relay.
    pub async fn shard_filters(
        session: &SqlSession,
        source: &PostgresConfig,
    ) -> Result<publication::RowFilters, Failure> {
        if !source.sharding.is_split() {
            return Ok(publication::RowFilters::new());
        }
        Ok(Self::read(session, source, Vec::new()).await?.shard_predicates())
    }

    /// Like [`Self::shard_filters`], for a catalog that has already been read.
    pub fn shard_predicates(&self) -> publication::RowFilters {
        let sharded = self.tables.values().filter(|table| table.shard_key.is_some());
        sharded.filter_map(|table| Some((table.name.clone(), table.filter.clone()?))).collect()
    }

    /// The columns of a configured table, or none if it does not exist. Unlike in
    /// [`Table::shape`], a domain is not resolved to its base type.
    pub fn declared_columns(&self, config: &TableConfig) -> Vec<Column> {
        let name = TableName::from(config);
        let Some(table) = self.tables.values().find(|table| table.name == name) else {
            return Vec::new();
        };
        let declared = |column: &TableColumn| Column {
            name: column.name.clone(),
            type_oid: column.own_type.parse().unwrap_or(column.type_oid),
        };
        table.columns.iter().map(declared).collect()
    }

    pub fn get(&self, oid: u32) -> Option<&Arc<Table>> {
        self.tables.get(&oid).or(self.others.get(&oid))
    }

    /// Fails if a table that the configuration lists by name does not exist.
    pub fn require_named(&self, source: &PostgresConfig) -> Result<(), Failure> {
        let exists = |name: &TableName| self.tables.values().any(|table| table.name == *name);
        let missing = source.tables.iter().map(TableName::from).find(|name| !exists(name));
        missing.map_or(Ok(()), |name| Err(publication::no_table(&name, None)))
    }

    /// The configured tables by name, for a command that must read all of them. Fails if one has no event columns.
    pub fn readable(&self, source: &PostgresConfig) -> Result<Vec<Arc<Table>>, Failure> {
        self.require_named(source)?;
        let mut tables: Vec<_> = self.tables.values().cloned().collect();
        tables.sort_by_cached_key(|table| table.name.sql());
        let mut readable = Vec::new();
        for table in tables {
            match table.check_shape() {
                Ok(()) => readable.push(table),
                Err(failure) if table.is_named => return Err(failure),
                Err(failure) => {
                    tracing::warn!(table = %table.name, %failure, "cannot read a table that matches a pattern");
                }
            }
        }
        Ok(readable)
    }
}

impl Described {
    fn table(self, source: &PostgresConfig) -> Table {
        let Self {
            oid,
            name,
            members,
            matching_partitions,
            is_partitioned,
            is_granted,
            hides_rows,
            columns,
            unordered_sequences,
            key,
            family,
            ..
        } = self;
        let mut fingerprint = family.as_ref().and_then(Family::fingerprint);
        let covered_by = family.as_ref().map(Family::covered_by).unwrap_or_default();
        let mut filter = family.and_then(|family| family.row_filter);

        let config = source.table(&name.schema, &name.table).unwrap_or_default();
        let column = |it: &TableColumn| Column { name: it.name.clone(), type_oid: it.type_oid };
        let unordered =
            |column: &TableColumn| unordered_sequences.iter().find(|it| it.column == column.number);
        let order =
            columns.iter().filter(|it| it.is_sequence()).min_by_key(|it| unordered(it).is_some());
        let shape = Arc::new(Shape {
            declarations: columns.iter().map(TableColumn::declaration).collect(),
            ..Shape::of(&config, columns.iter().map(column).collect())
        });
        let sharding = &source.sharding;
        let shard_key =
            sharding.is_split().then(|| ShardKey::of(sharding, &config, &shape, &columns));
        if let Some(key) = &shard_key {
            let predicate = key.as_ref().ok().map(|key| key.predicate(sharding.own));
            let published = std::mem::replace(&mut filter, predicate);
            let pair = published.as_ref().zip(filter.as_ref());
            fingerprint = fingerprint
                .filter(|_| pair.is_some_and(|(a, b)| publication::is_same_filter(a, b)));
        }
        Table {
            shard_key,
            is_named: source
                .tables
                .iter()
                .any(|it| it.schema == name.schema && it.table == name.table),
            shape,
            id: match config.columns.get(Role::Id.name()) {
                Some(ColumnConfig::Name(column)) => column.clone(),
                _ => Role::Id.name().to_owned(),
            },
            order: order.map(|it| it.name.clone()),
            unordered_sequence: order.and_then(unordered).cloned(),
            xid: columns.iter().find(|it| it.is_writer()).map(|it| it.name.clone()),
            oid,
            name,
            config,
            columns,
            key,
            members,
            matching_partitions,
            is_partitioned,
            is_granted,
            hides_rows,
            filter,
            fingerprint,
            covered_by,
        }
    }
}

async fn signature(
    session: &SqlSession,
    source: &PostgresConfig,
    known: &[u32],
) -> Result<String, Failure> {
    let names: Vec<&str> = source.tables.iter().map(|table| &*table.table).collect();
    let known: Vec<i64> = known.iter().copied().map(i64::from).collect();
    // The planner uses the index on `relname` only for a constant expression.
    let patterns =
        source.patterns.iter().map(|it| format!(" OR relname ~ {}", literal(it.expressions().1)));
    let sql = SIGNATURE.replace("$patterns$", &patterns.collect::<String>());
    Ok(session
        .query_one(DOING, &sql, &[&names, &known, &source.publication, &source.patterns.is_empty()])
        .await?
        .get(0))
}

fn describe_sql(source: &PostgresConfig, known: &[u32]) -> String {
    let values = [
        text_array(source.tables.iter().map(|it| &*it.schema)),
        text_array(source.tables.iter().map(|it| &*it.table)),
        text_array(source.patterns.iter().map(|it| it.expressions().0)),
        text_array(source.patterns.iter().map(|it| it.expressions().1)),
        format!("ARRAY{known:?}"),
        literal(&source.publication),
        publication::TREE_SQL.to_owned(),
        publication::family_sql(),
    ];
    let value = |word: &str| values.get(word.parse::<usize>().ok()?.checked_sub(1)?);
    // A single pass, so that no inserted name is taken for a placeholder.
    let query: String =
        DESCRIBE.split('@').map(|part| value(part).map_or(part, String::as_str)).collect();
    format!("SELECT to_json(described) FROM ({query}) AS described")
}
