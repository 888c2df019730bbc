//! Reads the descriptions of all outbox tables of a relay from PostgreSQL's catalog, and combines
//! them with the stored history of their columns.
//!
//! A caller that keeps a [`Catalog`] detects DDL through the *signature*, a hash of the `xmin`
//! values of the relevant catalog rows, which is much cheaper to read than the descriptions.
//!
//! A *known* table is one that the caller requests by OID, usually because the stored state has an
//! entry for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::{ColumnConfig, PostgresConfig, SourceMode, TableConfig};
use pgoutbox_outbox::{Column, ColumnBindings, Role, Shape};
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::publication::{self, Family};
use pgoutbox_postgres_replication::quote::{TableName, literal, text_array};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log;
use serde::Deserialize;
use tokio::time::Instant;

use super::column::TableColumn;
use super::history::{ColumnHistory, ColumnResolver, CurrentColumns, StoredHistories};
use super::{ShardKey, Table, TableStatistics, UnorderedSequence, hold_failure};

const ERROR_CONTEXT: &str = "reading the catalog";
/// The query that returns one [`TableDescription`] per table. [`describe_sql`] fills its
/// placeholders.
const DESCRIBE: &str = include_str!("describe.sql");
/// The query for the signature. [`signature_sql`] fills its placeholders.
const SIGNATURE: &str = include_str!("signature.sql");
/// A cheaper query, which can verify a signature that does not end in `+`.
const SHORT_SIGNATURE: &str = include_str!("short_signature.sql");

/// The age at which a catalog is stale even if its signature is unchanged. The signature misses
/// changes to role memberships, and to the columns of tables that match a pattern.
const MAX_AGE: Duration = Duration::from_secs(60);

/// The descriptions of a relay's tables at one point in time.
#[derive(Clone, Debug)]
pub struct Catalog {
    /// The configured tables that exist, by OID.
    pub tables: BTreeMap<u32, Arc<Table>>,
    /// The known tables that this configuration does not match, by OID.
    pub unconfigured: BTreeMap<u32, Arc<Table>>,
    /// The OIDs of the known tables that no longer exist.
    pub dropped: Vec<u32>,
    /// The OIDs of the tables whose events a session parks behind their gap. The session fills
    /// this in when it takes over the stored state, and it is empty in any other catalog.
    pub held: BTreeSet<u32>,
    pub signature: String,
    /// The row counters of the configured tables. They are read only for a relay in WAL mode that
    /// stores its state.
    pub statistics: Option<TableStatistics>,
    /// The latest settings of each logical message prefix, which the stored state remembers. Only
    /// the catalog by which a session interprets its parked events has them.
    pub remembered_messages: Vec<TableConfig>,
    read_at: Instant,
}

/// One row of `describe.sql`.
#[derive(Deserialize)]
struct TableDescription {
    oid: u32,
    is_configured: bool,
    name: TableName,
    /// See [`Table::member_oids`].
    members: Vec<u32>,
    /// See [`Table::matching_partitions`].
    #[serde(default)]
    matching_partitions: Vec<u32>,
    is_partitioned: bool,
    owner: String,
    /// Whether the connected role has the privileges to read the table.
    is_granted: bool,
    /// Whether that role has the privileges to read at least one column.
    #[serde(default)]
    has_column_privilege: bool,
    /// See [`Table::is_published_late`].
    #[serde(default)]
    is_published_late: bool,
    /// Whether row-level security applies to the connected role.
    hides_rows: bool,
    columns: Vec<TableColumn>,
    /// The highest `attnum`, including dropped columns.
    #[serde(default)]
    last_column_number: i16,
    /// The server's next transaction ID.
    #[serde(default)]
    next_xid: u64,
    /// Whether `pgoutbox.relay` can hold column histories, and the connected role may read it.
    #[serde(default)]
    may_read_state: bool,
    /// The sequences of the table's columns whose values may not follow the order of the inserts.
    unordered_sequences: Vec<UnorderedSequence>,
    /// The columns of the primary key, or else of a unique index.
    key: Option<Vec<String>>,
    /// How the publication includes the table and its partitions. It is `None` if the publication
    /// does not exist.
    family: Option<Family>,
}

impl Catalog {
    /// Describes the configured tables, and those with the `known` OIDs.
    #[boxed]
    pub async fn read(
        session: &SqlSession,
        source: &PostgresConfig,
        known: Vec<u32>,
    ) -> Result<Self, Failure> {
        // The signature is read first, so that a concurrent change makes the result stale.
        let signature = read_signature(session, &signature_sql(SIGNATURE, source, &known)).await?;
        let mut catalog = Self { signature, ..Self::of([]) };
        let descriptions = read_descriptions(session, source, &known).await?;
        let has_state = source.slot.is_some() && descriptions.iter().any(|it| it.may_read_state);
        catalog.add_with_histories(session, source, descriptions).await?;
        catalog.dropped = known.into_iter().filter(|oid| catalog.get(*oid).is_none()).collect();
        if has_state && source.mode == SourceMode::Wal {
            let tables: Vec<&Table> = catalog.tables.values().map(AsRef::as_ref).collect();
            catalog.statistics = Some(TableStatistics::read(session, &tables).await?);
        }
        Ok(catalog)
    }

    /// Adds the described tables, each with its column history. The stored history is preferred to
    /// the one in memory. A table that has neither takes over the renames of another table that
    /// matches the same pattern.
    async fn add_with_histories(
        &mut self,
        session: &SqlSession,
        source: &PostgresConfig,
        descriptions: Vec<TableDescription>,
    ) -> Result<(), Failure> {
        let mut stored = StoredHistories::default();
        if descriptions.iter().any(|it| it.may_read_state) {
            let tables: Vec<_> = descriptions.iter().map(|it| (it.oid, &it.name)).collect();
            stored = StoredHistories::read(session, source, &tables).await?;
        }

        let mut new_tables = Vec::new();
        for found in descriptions {
            let in_memory = || Some(ColumnHistory::clone(self.get(found.oid)?.resolver.history()));
            match stored.find(found.oid, &found.name, &found.current_columns()).or_else(in_memory) {
                Some(history) => self.insert(source, found, &history),
                None => new_tables.push(found),
            }
        }
        for found in new_tables {
            let current = found.current_columns();
            let history = self
                .siblings_with_aliases(source, &found.name)
                .map(|sibling| sibling.resolver.history().for_sibling(&current))
                .find(|history| !history.is_empty());
            self.insert(source, found, &history.unwrap_or_default());
        }
        Ok(())
    }

    /// Returns the tables that match the same pattern as `name`, and in which a configured name
    /// does not simply mean the column of that name, as after a rename.
    fn siblings_with_aliases(
        &self,
        source: &PostgresConfig,
        name: &TableName,
    ) -> impl Iterator<Item = &Arc<Table>> {
        let entry_of = |name: &TableName| source.table_config(&name.schema, &name.table);
        let with_aliases =
            self.tables.values().filter(|table| !table.shape.bindings.names.is_empty());
        with_aliases.filter(move |table| entry_of(&table.name) == entry_of(name))
    }

    fn insert(
        &mut self,
        source: &PostgresConfig,
        found: TableDescription,
        history: &ColumnHistory,
    ) {
        let list = if found.is_configured { &mut self.tables } else { &mut self.unconfigured };
        list.insert(found.oid, Arc::new(found.into_table(source, history)));
    }

    /// Adds the table that a row of `describe.sql` describes in JSON, for the simulation.
    #[cfg(any(test, feature = "internals"))]
    pub fn add(&mut self, source: &PostgresConfig, description: &str) -> Result<(), Failure> {
        self.insert(source, parse_description(description)?, &ColumnHistory::default());
        Ok(())
    }

    /// Describes one configured table again. If it was renamed, it keeps its configured name here,
    /// under which its remaining rows are delivered. If it was dropped, its last description
    /// remains.
    #[boxed]
    pub async fn refresh_table(
        &mut self,
        session: &SqlSession,
        source: &PostgresConfig,
        table: &TableConfig,
    ) -> Result<(), Failure> {
        let only_this =
            PostgresConfig { tables: vec![table.clone()], patterns: Vec::new(), ..source.clone() };
        let mut descriptions = read_descriptions(session, &only_this, /* known */ &[]).await?;
        if descriptions.is_empty()
            && let Some(last) = self.find(table)
        {
            descriptions = read_descriptions(session, &only_this, &[last.oid]).await?;
            for renamed in &mut descriptions {
                renamed.name = last.name.clone();
                renamed.is_configured = true;
            }
        }
        // If another table has taken the name, forget the table that had it before.
        for found in &descriptions {
            self.tables.retain(|oid, table| *oid == found.oid || table.name != found.name);
        }
        self.add_with_histories(session, source, descriptions).await
    }

    pub fn find(&self, config: &TableConfig) -> Option<&Arc<Table>> {
        self.tables
            .values()
            .find(|table| table.name.table == config.table && table.name.schema == config.schema)
    }

    /// Whether [`Self::shape_of`] is reliable for a row with these columns, even if the row is
    /// newer than this catalog.
    pub fn is_current_for(&self, config: &TableConfig, columns: &[Column]) -> bool {
        self.find(config).is_some_and(|table| table.resolver.is_current_for(columns))
    }

    /// Returns the shape of a streamed or parked row of the table `config`, which was written with
    /// these columns.
    pub fn shape_of(
        &self,
        source: &PostgresConfig,
        config: &TableConfig,
        columns: &[Column],
    ) -> Shape {
        // A dropped table has no column history. If it matched a pattern, as with one table per
        // tenant, use another table of that pattern, which has had the same migrations.
        let name = TableName::from(config);
        let sibling = || {
            self.siblings_with_aliases(source, &name).find(|it| it.resolver.is_current_for(columns))
        };
        match self.find(config).or_else(sibling) {
            Some(table) => Shape {
                schema: config.schema.clone(),
                table: config.table.clone(),
                ..table.resolver.shape_of(columns)
            },
            None => shape_without_history(source, config, columns),
        }
    }

    /// Whether a migration since `earlier` has renamed, replaced, dropped or supplied a column
    /// that the configuration uses.
    pub fn has_changed_columns_since(&self, earlier: &Self) -> bool {
        self.tables.iter().any(|(oid, table)| {
            earlier
                .tables
                .get(oid)
                .is_some_and(|before| table.resolver.has_changed_since(&before.resolver))
        })
    }

    /// Builds a catalog of only these tables, without a signature.
    pub fn of(tables: impl IntoIterator<Item = Arc<Table>>) -> Self {
        let tables = tables.into_iter().map(|table| (table.oid, table)).collect();
        Self {
            tables,
            unconfigured: BTreeMap::new(),
            dropped: Vec::new(),
            held: BTreeSet::new(),
            signature: String::new(),
            statistics: None,
            remembered_messages: Vec::new(),
            read_at: Instant::now(),
        }
    }

    /// Whether a configured table has no `xid` column.
    pub fn has_table_without_xid(&self) -> bool {
        self.tables.values().any(|table| table.xid_column.is_none())
    }

    /// Describes one table, if it exists.
    #[boxed]
    pub async fn read_table(
        session: &SqlSession,
        source: &PostgresConfig,
        table: &TableConfig,
    ) -> Result<Option<Arc<Table>>, Failure> {
        let source =
            PostgresConfig { tables: vec![table.clone()], patterns: Vec::new(), ..source.clone() };
        Ok(Self::read(session, &source, /* known */ Vec::new()).await?.tables.into_values().next())
    }

    /// Returns `shape` with the column declarations (type modifier, `NOT NULL`, default and enum
    /// labels) that its table has now. If the table was dropped, they come from a configured
    /// table with the same columns, such as another tenant's.
    #[boxed]
    pub async fn add_declarations(
        session: &SqlSession,
        source: &PostgresConfig,
        shape: &Shape,
    ) -> Result<Arc<Shape>, Failure> {
        let schema = shape.schema.clone();
        let table = shape.table.clone();
        let name = TableConfig { schema, table, ..TableConfig::default() };
        let mut current = Self::read_table(session, source, &name).await?;
        // An empty schema name stands for a logical message, which never had a table.
        if current.is_none() && !shape.schema.is_empty() {
            let mut tables =
                Self::read(session, source, /* known */ Vec::new()).await?.tables.into_values();
            current = tables.find(|table| table.shape.columns == shape.columns);
            log::warn!(
                table = %TableName::from(&name),
                substitute = current.as_ref().map(|table| table.name.to_string()),
                "the table no longer exists, so converters may encode its remaining events differently"
            );
        }

        let declaring_shape = current.as_ref().map_or(shape, |table| &table.shape);
        Ok(Arc::new(shape.clone().with_declarations_from(declaring_shape)))
    }

    /// Returns whether the catalog must be read again, because it is too old or its signature has
    /// changed.
    #[boxed]
    pub async fn is_stale(
        &self,
        session: &SqlSession,
        source: &PostgresConfig,
    ) -> Result<bool, Failure> {
        Ok(self.is_stale_at(&read_signature(session, &self.signature_sql(source)).await?))
    }

    /// Like [`Self::is_stale`], for a caller that has just run [`Self::signature_sql`].
    pub fn is_stale_at(&self, signature: &str) -> bool {
        self.read_at.elapsed() >= MAX_AGE || signature != self.signature
    }

    /// Returns a query whose result differs from this catalog's signature once that has changed.
    pub fn signature_sql(&self, source: &PostgresConfig) -> String {
        let template = if self.signature.ends_with('+') { SIGNATURE } else { SHORT_SIGNATURE };
        signature_sql(template, source, &Vec::from_iter(self.unconfigured.keys().copied()))
    }

    /// Reads the predicate that selects this shard's rows in each table. An unsharded relay has
    /// none.
    #[boxed]
    pub async fn shard_filters(
        session: &SqlSession,
        source: &PostgresConfig,
    ) -> Result<publication::RowFilters, Failure> {
        if !source.sharding.has_multiple_shards() {
            return Ok(publication::RowFilters::new());
        }
        Ok(Self::read(session, source, /* known */ Vec::new()).await?.shard_predicates())
    }

    /// Like [`Self::shard_filters`], for a catalog that has already been read.
    pub fn shard_predicates(&self) -> publication::RowFilters {
        let sharded = self.tables.values().filter(|table| table.shard_key.is_some());
        sharded.filter_map(|table| Some((table.name.clone(), table.filter.clone()?))).collect()
    }

    /// Returns the shape of a configured table, which has no columns if the table does not exist.
    /// Unlike in [`Table::shape`], a domain is not resolved to its base type.
    pub fn declared_shape(&self, config: &TableConfig) -> Shape {
        let Some(table) = self.find(config) else {
            return Shape::resolve_lenient(config, Vec::new());
        };
        let declared = |column: &TableColumn| Column {
            name: column.name.clone(),
            type_oid: column.own_type.parse().unwrap_or(column.type_oid),
        };
        Shape::with_bindings(
            config,
            table.columns.iter().map(declared).collect(),
            table.shape.bindings.clone(),
        )
    }

    pub fn get(&self, oid: u32) -> Option<&Arc<Table>> {
        self.tables.get(&oid).or(self.unconfigured.get(&oid))
    }

    /// Returns the tables that the configuration lists by name, but that do not exist.
    pub fn missing_tables(&self, source: &PostgresConfig) -> impl Iterator<Item = TableName> {
        let names = source.tables.iter().map(TableName::from);
        names.filter(move |name| self.tables.values().all(|table| table.name != *name))
    }

    /// Fails if a table that the configuration lists by name does not exist.
    pub fn require_named(&self, source: &PostgresConfig) -> Result<(), Failure> {
        let missing = self.missing_tables(source).next();
        let renamed_to = None;
        missing.map_or(Ok(()), |name| Err(publication::missing_table_failure(&name, renamed_to)))
    }

    /// Returns the configured tables, sorted by name, for a command that must read all of them. A
    /// table that lacks the columns of an event is an error if it is listed by name, and is
    /// skipped with a warning if it matches a pattern.
    pub fn readable_tables(&self, source: &PostgresConfig) -> Result<Vec<Arc<Table>>, Failure> {
        self.require_named(source)?;
        let mut tables: Vec<_> = self.tables.values().cloned().collect();
        tables.sort_by_cached_key(|table| table.name.sql());
        let mut readable = Vec::new();
        for table in tables {
            // A table that a migration has put on hold does have events, so it must not be left
            // out. One that has never had an ID or payload has none.
            if let Some(hold) = &table.shape.bindings.hold
                && !table.resolver.lacks_required_column()
            {
                return Err(hold_failure(hold));
            }
            match table.check_shape() {
                Ok(()) => readable.push(table),
                Err(failure) if table.is_named => return Err(failure),
                Err(failure) => {
                    log::warn!(table = %table.name, %failure, "cannot read a table that matches a pattern");
                }
            }
        }
        Ok(readable)
    }
}

impl TableDescription {
    fn current_columns(&self) -> CurrentColumns {
        let column_list = self.family.as_ref().and_then(Family::column_list);
        // A publication without a column list publishes all columns but the generated ones.
        let is_unpublished = |column: &&TableColumn| {
            column_list.map_or(column.is_generated(), |list| !list.contains(&column.number))
        };
        let numbered =
            |it: &TableColumn| (it.number, Column { name: it.name.clone(), type_oid: it.type_oid });
        CurrentColumns {
            by_number: self.columns.iter().map(numbered).collect(),
            unpublished: self.columns.iter().filter(is_unpublished).map(|it| it.number).collect(),
            always_written: self
                .columns
                .iter()
                .filter(|it| it.is_always_written())
                .map(|it| it.number)
                .collect(),
            fast_defaults: self
                .columns
                .iter()
                .filter_map(|it| Some((it.number, it.fast_default.clone()?)))
                .collect(),
            constant_defaults: self
                .columns
                .iter()
                .filter_map(|it| Some((it.number, it.constant_default()?)))
                .collect(),
            last_number: self.last_column_number,
            has_children: self.members.len() > 1,
            next_xid: self.next_xid,
        }
    }

    fn into_table(self, source: &PostgresConfig, history: &ColumnHistory) -> Table {
        let current_columns = self.current_columns();
        let Self {
            oid,
            name,
            members,
            matching_partitions,
            is_partitioned,
            owner,
            is_granted,
            has_column_privilege,
            is_published_late,
            hides_rows,
            columns,
            unordered_sequences,
            key,
            family,
            ..
        } = self;

        // These record how the publication covers the table; see `Table::fingerprint`.
        let mut fingerprint = family.as_ref().and_then(Family::fingerprint);
        let coverage_xids = family.as_ref().map_or_default(Family::catalog_writer_xids);
        let is_streamed_as_itself = family.as_ref().is_some_and(Family::is_streamed_as_itself);
        let mut filter = family.and_then(|family| family.row_filter);

        let mut config = source.table(&name.schema, &name.table).unwrap_or_default();
        let resolver = ColumnResolver::new(source, config.clone(), current_columns, history);
        let unordered_sequence_of =
            |column: &TableColumn| unordered_sequences.iter().find(|it| it.column == column.number);
        // The order column is the first identity or serial column, preferring one whose sequence
        // follows the inserts.
        let sequence_columns = columns.iter().filter(|column| column.is_sequence());
        // `min_by_key` prefers `false`.
        let order = sequence_columns.min_by_key(|column| unordered_sequence_of(column).is_some());
        // The table may lack a required column. `Table::check_shape` reports that later.
        let shape = Arc::new(Shape {
            declarations: columns.iter().map(TableColumn::declaration).collect(),
            ..resolver.current_shape()
        });

        let sharding = &source.sharding;
        let shard_key = sharding
            .has_multiple_shards()
            .then(|| ShardKey::of(sharding, &config, &shape, &columns));
        if let Some(key) = &shard_key {
            // Without a usable shard column there is no predicate, so no publication covers the
            // table.
            let predicate = key.as_ref().ok().map(|key| key.predicate(sharding.own_shard));
            // A shard's publication covers the table only if its row filter is the shard's
            // predicate. A `fingerprint` of `None` says that the table is not covered.
            let filters_agree = match (&filter, &predicate) {
                (Some(row_filter), Some(predicate)) => {
                    publication::is_same_filter(row_filter, predicate)
                }
                _ => false,
            };
            if !filters_agree {
                fingerprint = None;
            }
            filter = predicate;
        }

        // These names go into SQL, so they must be the columns' current names.
        let mut id_column = match config.columns.get(Role::Id.name()) {
            Some(ColumnConfig::Name(column)) => column.clone(),
            _ => Role::Id.name().to_owned(),
        };
        let status_column = config.mark.iter_mut().map(|mark| &mut mark.column);
        let retention_column =
            config.retention.iter_mut().flat_map(|retention| &mut retention.column);
        for name in status_column.chain(retention_column).chain([&mut id_column]) {
            if let Some(column) = shape.column_index(name).and_then(|index| columns.get(index)) {
                name.clone_from(&column.name);
            }
        }

        let parks_held_rows = source.mode == SourceMode::Wal
            && shape.bindings.hold.is_some()
            && resolver.is_held_only_for_absent_columns();
        Table {
            parks_held_rows,
            resolver: Arc::new(resolver),
            shard_key,
            is_named: source
                .tables
                .iter()
                .any(|it| it.schema == name.schema && it.table == name.table),
            shape,
            id_column,
            order_column: order.map(|it| it.name.clone()),
            unordered_sequence: order.and_then(unordered_sequence_of).cloned(),
            xid_column: columns.iter().find(|it| it.is_xid_column()).map(|it| it.name.clone()),
            oid,
            name,
            config,
            columns,
            unique_key: key,
            member_oids: members,
            matching_partitions,
            is_partitioned,
            owner,
            has_select_privilege: is_granted,
            has_column_privilege,
            has_row_security: hides_rows,
            filter,
            fingerprint,
            coverage_xids,
            is_published_late,
            is_streamed_as_itself,
        }
    }
}

/// Returns the shape of a row whose table has no description. Only the setting `former_columns` can
/// then relate the row's `columns` to the configured names.
fn shape_without_history(
    source: &PostgresConfig,
    config: &TableConfig,
    columns: &[Column],
) -> Shape {
    let by_number = (1..=i16::MAX).zip(columns.iter().cloned()).collect();
    let as_written = CurrentColumns { by_number, ..CurrentColumns::default() };
    let resolver =
        ColumnResolver::new(source, config.clone(), as_written, &ColumnHistory::default());
    // The row gets no column hold, because a table that is gone cannot be given a missing column.
    let names = resolver.current_shape().bindings.names;
    let bindings = ColumnBindings { names, ..ColumnBindings::default() };
    Shape::with_bindings(config, columns.to_vec(), bindings)
}

async fn read_descriptions(
    session: &SqlSession,
    source: &PostgresConfig,
    known: &[u32],
) -> Result<Vec<TableDescription>, Failure> {
    let limits = Limits::INHERITED.with_lock(Duration::from_secs(1));
    let rows = session.query_text_rows(ERROR_CONTEXT, limits, &describe_sql(source, known)).await?;
    rows.iter().map(|row| parse_description(row.get(0).unwrap_or_default())).collect()
}

fn parse_description(json: &str) -> Result<TableDescription, Failure> {
    serde_json::from_str(json).map_err(|error| Failure::definite(ERROR_CONTEXT).cause(error))
}

async fn read_signature(session: &SqlSession, sql: &str) -> Result<String, Failure> {
    Ok(session.query_one(ERROR_CONTEXT, sql, &[]).await?.get(0))
}

/// Fills the placeholders of [`SIGNATURE`] or [`SHORT_SIGNATURE`].
fn signature_sql(template: &str, source: &PostgresConfig, known: &[u32]) -> String {
    let names = text_array(source.tables.iter().map(|table| &*table.table));
    let has_name = format!("relname = ANY ({names}::name[])");
    let mut conditions = vec![has_name.clone()];
    if !known.is_empty() {
        conditions.push(format!("oid = ANY (ARRAY{known:?}::oid[])"));
    }
    for pattern in &source.patterns {
        let (_, table_regex) = pattern.expressions();
        conditions.push(format!("relname ~ {}", literal(table_regex)));
    }
    let own_tables = format!(
        "SELECT oid, xmin, relname, relnamespace, relhassubclass, relispartition FROM pg_class
         WHERE ({}) AND relkind IN ('r', 'p') AND relpersistence <> 't'",
        conditions.join(" OR ")
    );
    // A pattern can match thousands of tables, whose columns would be too expensive to include.
    let includes_columns = if source.patterns.is_empty() { has_name } else { "false".to_owned() };
    fill_placeholders(template, &[own_tables, literal(&source.publication), includes_columns])
}

/// Builds the query that describes each table as JSON, by filling the placeholders of
/// `describe.sql`.
fn describe_sql(source: &PostgresConfig, known: &[u32]) -> String {
    let values = [
        text_array(source.tables.iter().map(|it| &*it.schema)),
        text_array(source.tables.iter().map(|it| &*it.table)),
        text_array(source.patterns.iter().map(|it| it.expressions().0)),
        text_array(source.patterns.iter().map(|it| it.expressions().1)),
        format!("ARRAY{known:?}"),
        literal(&source.publication),
        // These two subqueries compute the fields `members` and `family` of `TableDescription`.
        publication::TREE_SQL.to_owned(),
        publication::family_sql(),
    ];
    let query = fill_placeholders(DESCRIBE, &values);
    format!("SELECT to_json(described) FROM ({query}) AS described")
}

/// Replaces the placeholders `@1@`, `@2@` and so on with `values`.
fn fill_placeholders(template: &str, values: &[String]) -> String {
    let placeholder_value = |part: &str| {
        let number: usize = part.parse().ok()?;
        values.get(number.checked_sub(1)?)
    };
    // All placeholders are replaced in a single pass, so that a table name that contains `@1@` is
    // not taken for a placeholder.
    template.split('@').map(|part| placeholder_value(part).map_or(part, String::as_str)).collect()
}
