//! Determines from the catalogs whether a publication covers the configured tables, and lists its
//! omissions.
//!
//! - `facts` reads what the catalogs say about one relation, and derives which of its rows and
//!   columns are streamed.
//! - `table` holds that result, a `TableCoverage`, and words its omissions and their fixes.

mod table;
mod facts;

use std::collections::HashMap;

use pgoutbox_config::{PostgresConfig, TableConfig};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::advice::{CHECK, INIT};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;

use self::facts::RelationFacts;
use self::table::TableCoverage;
use super::{RowFilters, UncoveredHypertable, required_operations, watched_operations};
use crate::quote::TableName;

/// Returns the operations that the publication `$1` publishes, or no row if it does not exist.
const PUBLISHED_OPERATIONS_SQL: &str = "\
SELECT array_remove(ARRAY[CASE WHEN pubinsert THEN 'insert' END, CASE WHEN pubupdate THEN 'update' END,
                          CASE WHEN pubdelete THEN 'delete' END, CASE WHEN pubtruncate THEN 'truncate' END],
                    NULL)
FROM pg_publication
WHERE pubname = $1::text::name";

/// The result of comparing a publication with the configuration.
#[derive(Clone, Debug, Default)]
pub struct Coverage {
    /// What the publication lacks. If this is empty, every insert arrives with all required
    /// columns.
    ///
    /// Each message begins with the table or publication that must change. A missing publication
    /// is a *definite* failure, which halts the relay. The other omissions are *fixable*: the
    /// relay waits until an operator has fixed them.
    pub omissions: Vec<Failure>,
    /// The tables that only need to be added to the publication, each with its required row
    /// filter. They are omissions too.
    pub unlisted: Vec<(TableName, Option<String>)>,
    /// Whether a shard's table is published without the shard's row filter. That is an omission
    /// too.
    pub has_wrong_filter: bool,
    /// Maps every partition and inheritance child, at any depth, to its configured table. Rows
    /// that were written before `publish_via_partition_root` was set still arrive under their
    /// partition's name.
    pub partitions: HashMap<TableName, TableName>,
    /// The value that `init` should give the `publish` option. It is set if the option lacks an
    /// operation that a table's `on_update`, `on_delete` or `on_truncate` needs, or if a
    /// shard's publication publishes updates or deletes.
    pub corrected_publish_option: Option<String>,
    /// The tables on which the application's updates or deletes fail, because the publication
    /// publishes those operations. Each table comes with the relations that lack a replica
    /// identity: the table itself, or some of its partitions.
    pub without_replica_identity: Vec<(TableName, Vec<TableName>)>,
    /// The tables with a row filter or column list, each with a description of that restriction.
    /// Restrictions are deliberate, and are not omissions.
    pub restricted: Vec<(TableName, String)>,
    /// The tables that are configured by name but do not exist, each with the index of its entry
    /// in `omissions`.
    pub missing: Vec<(usize, TableName)>,
}

/// Checks how well the publication covers `tables`. `required_columns` has one list for each table,
/// in the same order. `filters` is empty unless the relay is a shard.
#[boxed]
pub async fn coverage(
    session: &SqlSession,
    source: &PostgresConfig,
    tables: &[TableConfig],
    required_columns: &[Vec<String>],
    filters: &RowFilters,
) -> Result<Coverage, Failure> {
    let publication = &source.publication;
    let error_context = format!("reading publication `{publication}`");
    let mut coverage = Coverage::default();
    let row = session.query_opt(&error_context, PUBLISHED_OPERATIONS_SQL, &[publication]).await?;
    let exists = row.is_some();
    let published: Vec<String> = row.map_or_default(|row| row.get(0));
    let publishes = |operation: &str| published.iter().any(|published| published == operation);

    if !exists {
        let message = format!("publication `{publication}` does not exist");
        coverage.omissions.push(Failure::definite(message).fix(format!("`{INIT} --url ADMIN`")));
    } else if !publishes("insert") {
        let message = format!("publication `{publication}` does not publish inserts");
        let set = format!("SET (publish = '{}')", required_operations(source).join(", "));
        coverage
            .omissions
            .push(Failure::fixable(message).fix(alter_publication_fix(publication, &set)));
    } else if let Some((table, operation)) =
        watched_operations(source).find(|(_, operation)| !publishes(operation.name()))
    {
        let table = TableName::from(table);
        let operation = operation.name();
        let message = format!(
            "publication `{publication}` does not publish the operation required by \
             `on_{operation}` of table `{table}`"
        );
        coverage.omissions.push(Failure::fixable(message).fix(format!("`{INIT}`")));
        let lacking = required_operations(source).into_iter().filter(|it| !publishes(it));
        let all: Vec<&str> = published.iter().map(String::as_str).chain(lacking).collect();
        coverage.corrected_publish_option = Some(all.join(", "));
    } else if source.sharding.has_multiple_shards() && (publishes("update") || publishes("delete"))
    {
        // PostgreSQL rejects a published update or delete if the row filter uses a column outside
        // the replica identity.
        let message = format!(
            "publication `{publication}` of a shard publishes updates or deletes, which its row \
             filter makes fail for the application"
        );
        coverage.omissions.push(Failure::fixable(message).fix(format!("`{INIT}`")));
        coverage.corrected_publish_option = Some(required_operations(source).join(", "));
    }

    let names: Vec<_> = tables.iter().map(TableName::from).collect();
    let relations = read_relation_facts(session, &names, tables, publication).await?;
    // `relations` also has the inheritance children, for which `child` is set. They are checked
    // afterwards. `index` is the position in `tables` of the table itself, or of the table that
    // the child inherits from.
    let configured = relations.iter().filter(|facts| facts.child.is_none());
    let mut coverage_by_index: HashMap<usize, TableCoverage> =
        configured.map(|facts| (facts.index, facts.coverage())).collect();
    for (index, (config, columns)) in tables.iter().zip(required_columns).enumerate() {
        let name = TableName::from(config);
        let Some(table_coverage) = coverage_by_index.remove(&index) else {
            // The table does not exist. `source.tables` has only the tables that are configured by
            // name. Any other table matched a pattern and has since been dropped, which is not an
            // error.
            if !source.tables.contains(config) {
                continue;
            }
            coverage.missing.push((coverage.omissions.len(), name.clone()));
            let renamed_to = None;
            coverage.omissions.push(missing_table_failure(&name, renamed_to));
            continue;
        };

        let filter = filters.get(&name);
        if exists
            && let Some((problem, fix)) =
                coverage.check_table(&table_coverage, &name, source, columns, filter)
        {
            coverage.omissions.push(Failure::fixable(format!("table `{name}` {problem}")).fix(fix));
        }
        // Only the user's row filters and column lists are reported, so a shard's table is left
        // out: it always has the `filter` that pgoutbox generated.
        if filter.is_none()
            && let Some(restriction) = table_coverage.restriction()
        {
            coverage.restricted.push((name.clone(), restriction));
        }

        let needs_replica_identity = publishes("update") || publishes("delete");
        if needs_replica_identity
            && table_coverage.is_published
            && !table_coverage.without_replica_identity.is_empty()
        {
            coverage
                .without_replica_identity
                .push((name.clone(), table_coverage.without_replica_identity));
        }
        let partitions =
            table_coverage.partitions.into_iter().map(|partition| (partition, name.clone()));
        coverage.partitions.extend(partitions);
    }

    if exists {
        // The hypertables only improve the fix for an unlisted child, so they are not read
        // otherwise.
        let has_unlisted_child =
            relations.iter().any(|facts| facts.child.is_some() && facts.coverage().is_unlisted());
        let hypertables = match has_unlisted_child {
            true => UncoveredHypertable::all(session, publication).await?,
            false => Vec::new(),
        };
        coverage.check_inheritance_children(
            &relations,
            &hypertables,
            source,
            tables,
            required_columns,
            filters,
        );
    }
    Ok(coverage)
}

impl Coverage {
    /// Returns the table's omission as `(problem, fix)`, if it has one, and records what `init` can
    /// repair. `columns` and `filter` are the columns and the shard's row filter that the
    /// publication must have.
    fn check_table(
        &mut self,
        table_coverage: &TableCoverage,
        name: &TableName,
        source: &PostgresConfig,
        columns: &[String],
        filter: Option<&String>,
    ) -> Option<(String, String)> {
        let publication = &source.publication;
        let omission = table_coverage.first_omission(name, &source.publication, columns);
        let is_shard = source.sharding.has_multiple_shards();
        // A shard's row filter hashes one column of the table. No filter was generated if the table
        // lacks a suitable column.
        if is_shard && filter.is_none() {
            let problem = "has no usable shard column".to_owned();
            return Some((problem, format!("`{CHECK}` names the cause")));
        }

        if table_coverage.is_unlisted() {
            self.unlisted.push((name.clone(), filter.cloned()));
            // The usual fix is a plain `ADD TABLE`. A shard needs `init` instead, which also adds
            // the row filter.
            return omission
                .map(|(problem, fix)| (problem, if is_shard { format!("`{INIT}`") } else { fix }));
        }
        let has_required_filter = filter.is_none_or(|filter| table_coverage.has_filter(filter));
        if omission.is_some() || has_required_filter {
            return omission;
        }
        self.has_wrong_filter = true;
        Some((
            format!("lacks this shard's row filter in publication `{publication}`"),
            format!("`{INIT}`"),
        ))
    }

    /// Checks the inheritance children in `relations`. Their rows belong to the configured table,
    /// so they must be covered too.
    fn check_inheritance_children(
        &mut self,
        relations: &[RelationFacts],
        hypertables: &[UncoveredHypertable],
        source: &PostgresConfig,
        tables: &[TableConfig],
        required_columns: &[Vec<String>],
        filters: &RowFilters,
    ) {
        for facts in relations {
            let Some(name) = &facts.child else { continue };
            // A child that is configured itself is checked as a table of its own.
            if source.table(&name.schema, &name.table).is_some() {
                continue;
            }
            let Some((root, columns)) =
                tables.get(facts.index).zip(required_columns.get(facts.index))
            else {
                continue;
            };
            let root = TableName::from(root);
            let table_coverage = facts.coverage();
            if let Some((problem, fix)) =
                self.check_table(&table_coverage, name, source, columns, filters.get(&root))
            {
                let message = format!("table `{name}` inherits from `{root}` but {problem}");
                let fix = match hypertables.iter().find(|hypertable| hypertable.name == root) {
                    Some(hypertable) => {
                        format!("{}; to repair only this chunk: {fix}", hypertable.fix(source))
                    }
                    None => fix,
                };
                self.omissions.push(Failure::fixable(message).fix(fix));
            }
            self.partitions.insert(name.clone(), root);
        }
    }
}

/// Reads `tables` and their inheritance children with one statement. A table that does not exist is
/// left out. `configs` has the settings of the tables, in the same order, which decide the
/// privileges that they need. It may be empty.
async fn read_relation_facts(
    session: &SqlSession,
    tables: &[TableName],
    configs: &[TableConfig],
    publication: &str,
) -> Result<Vec<RelationFacts>, Failure> {
    let error_context = format!("reading publication `{publication}`");
    let schemas: Vec<&str> = tables.iter().map(|table| &*table.schema).collect();
    let names: Vec<&str> = tables.iter().map(|table| &*table.table).collect();
    let retains: Vec<bool> = configs.iter().map(|config| config.retention.is_some()).collect();
    let schedules: Vec<bool> = configs.iter().map(|config| config.schedule.is_some()).collect();
    let marks: Vec<Option<&str>> =
        configs.iter().map(|config| config.mark.as_ref().map(|mark| &*mark.column)).collect();
    let sql = RelationFacts::sql();
    session
        .read(&error_context, &sql, &[&schemas, &names, &publication, &retains, &schedules, &marks])
        .await
}

/// Whether the publication streams rows under the name `table`.
pub(super) async fn is_published(
    session: &SqlSession,
    publication: &str,
    table: &TableName,
) -> Result<bool, Failure> {
    let tables = std::slice::from_ref(table);
    let found = read_relation_facts(session, tables, /* configs */ &[], publication).await?;
    Ok(found.iter().any(|facts| facts.child.is_none() && facts.coverage().is_published))
}

/// Returns the failure for a configured table that does not exist.
pub fn missing_table_failure(table: &TableName, renamed_to: Option<TableName>) -> Failure {
    match renamed_to {
        Some(renamed_to) => Failure::fixable(format!(
            "table `{table}` does not exist: it was renamed to `{renamed_to}`"
        ))
        .fix(renamed_table_fix(table, &renamed_to)),
        None => Failure::fixable(format!("table `{table}` does not exist"))
            .fix(format!("`{INIT} --create-table --url ADMIN`, or correct the name in `tables`")),
    }
}

/// Returns the fix for a table that is configured under its former name. The entry must be changed,
/// not joined by a second one: it has the table's settings, and no relay starts with the old name.
pub fn renamed_table_fix(former_name: &TableName, name: &TableName) -> String {
    format!(
        "change `{}` to `{}` in `source.postgres.tables`, and restart the relay; if a route names \
         the table or uses `@table`, or the table has a `schedule`, first see docs/maintenance.md",
        former_name.for_yaml(),
        name.for_yaml()
    )
}

/// Formats an `ALTER PUBLICATION` statement as a fix.
fn alter_publication_fix(publication: &str, clause: &str) -> String {
    format!("`ALTER PUBLICATION {} {clause}`", escape_identifier(publication))
}
