//! Asks the catalogue what a publication publishes of the configured tables.

mod table;
mod facts;

use std::collections::HashMap;

use postgres_protocol::escape::escape_identifier;

use self::facts::RelationFacts;
use self::table::TableCoverage;
use super::{RowFilters, operations, waiting};
use crate::config::{PostgresConfig, TableConfig};
use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::TableName;
use crate::primitives::advice::{CHECK, INIT};
use crate::primitives::failure::Failure;

const PUBLICATION: &str = "\
SELECT array_remove(ARRAY[CASE WHEN pubinsert THEN 'insert' END, CASE WHEN pubupdate THEN 'update' END,
                          CASE WHEN pubdelete THEN 'delete' END, CASE WHEN pubtruncate THEN 'truncate' END],
                    NULL)
FROM pg_publication
WHERE pubname = $1::text::name";

/// What a publication gives and what it does not.
#[derive(Clone, Debug, Default)]
pub struct Coverage {
    /// What is left out. Without any, every insert into every table arrives with all it needs. Each begins with
    /// the table or publication that has to change. A publication that is gone does not come back by itself; all
    /// else may be fixed while the relay waits.
    pub gaps: Vec<Failure>,
    /// Tables that are only not listed in the publication, each with the row filter that it needs; each is among the gaps.
    pub unlisted: Vec<(TableName, Option<String>)>,
    /// Some table of a shard is published with other rows than the shard's; also a gap.
    pub has_wrong_filter: bool,
    /// Every partition and inheritance child, at any depth, of a configured table, and that table: WAL from before
    /// `publish_via_partition_root` was set still comes under these names.
    pub partitions: HashMap<TableName, TableName>,
    /// The operations that it must publish, if it lacks one that a table's policy waits for.
    pub publish: Option<String>,
    /// Tables whose updates or deletes fail for the application, because the publication publishes them and the
    /// table has no replica identity; and which of its partitions lack one, or itself.
    pub endangered: Vec<(TableName, Vec<TableName>)>,
    /// What a row filter or a column list leaves out of a table, in words. Somebody wants that: it is no gap.
    pub restricted: Vec<(TableName, String)>,
    /// Named tables that do not exist, each with its index in `gaps`.
    pub missing: Vec<(usize, TableName)>,
}

/// Compares the publication with what is wanted: of each of the `tables`, the columns in `needed`.
pub async fn coverage(
    session: &SqlSession,
    source: &PostgresConfig,
    tables: &[TableConfig],
    needed: &[Vec<String>],
    filters: &RowFilters,
) -> Result<Coverage, Failure> {
    let publication = &source.publication;
    let doing = format!("reading publication `{publication}`");
    let mut coverage = Coverage::default();
    let row = session.query_opt(&doing, PUBLICATION, &[publication]).await?;
    let exists = row.is_some();
    let published: Vec<String> = row.map(|row| row.get(0)).unwrap_or_default();
    let publishes = |operation: &str| published.iter().any(|published| published == operation);
    if !exists {
        let message = format!("publication `{publication}` does not exist");
        coverage.gaps.push(Failure::definite(message).fix(format!("`{INIT}`")));
    } else if !publishes("insert") {
        let message = format!("publication `{publication}` does not publish inserts");
        let set = format!("SET (publish = '{}')", operations(source).join(", "));
        coverage.gaps.push(Failure::fixable(message).fix(alter(publication, &set)));
    } else if let Some((table, operation)) =
        waiting(source).find(|(_, operation)| !publishes(operation.name()))
    {
        let table = TableName::from(table);
        let operation = operation.name();
        let message = format!(
            "publication `{publication}` does not publish the operation required by \
             `on_{operation}` of table `{table}`"
        );
        coverage.gaps.push(Failure::fixable(message).fix(format!("`{INIT}`")));
        let more = operations(source).into_iter().filter(|it| !publishes(it));
        let all: Vec<&str> = published.iter().map(String::as_str).chain(more).collect();
        coverage.publish = Some(all.join(", "));
    } else if source.sharding.is_split() && (publishes("update") || publishes("delete")) {
        let message = format!(
            "publication `{publication}` of a shard publishes updates or deletes, which its row \
             filter makes fail for the application"
        );
        coverage.gaps.push(Failure::fixable(message).fix(format!("`{INIT}`")));
        coverage.publish = Some(operations(source).join(", "));
    }
    let names: Vec<_> = tables.iter().map(TableName::from).collect();
    let relations = read(session, &names, publication).await?;
    let configured = relations.iter().filter(|facts| facts.child.is_none());
    let mut known: HashMap<usize, TableCoverage> =
        configured.map(|facts| (facts.index, facts.coverage())).collect();
    for (index, (config, columns)) in tables.iter().zip(needed).enumerate() {
        let name = TableName::from(config);
        let Some(found) = known.remove(&index) else {
            // One that only fitted a pattern was dropped just now.
            if !source.tables.contains(config) {
                continue;
            }
            coverage.missing.push((coverage.gaps.len(), name.clone()));
            coverage.gaps.push(no_table(&name, None));
            continue;
        };
        let filter = filters.get(&name);
        if exists && let Some((what, fix)) = coverage.gap(&found, &name, source, columns, filter) {
            coverage.gaps.push(Failure::fixable(format!("table `{name}` {what}")).fix(fix));
        }
        let restriction = found.restriction().filter(|_| filter.is_none());
        coverage.restricted.extend(restriction.map(|what| (name.clone(), what)));
        let is_identified = publishes("update") || publishes("delete");
        if is_identified && found.is_published && !found.keyless.is_empty() {
            coverage.endangered.push((name.clone(), found.keyless));
        }
        let partitions = found.partitions.into_iter().map(|partition| (partition, name.clone()));
        coverage.partitions.extend(partitions);
    }
    if exists {
        coverage.add_children(&relations, source, tables, needed, filters);
    }
    Ok(coverage)
}

impl Coverage {
    /// What the publication leaves out of one table, with the fix. Records what `init` can repair.
    fn gap(
        &mut self,
        found: &TableCoverage,
        name: &TableName,
        source: &PostgresConfig,
        columns: &[String],
        filter: Option<&String>,
    ) -> Option<(String, String)> {
        let publication = &source.publication;
        let gap = found.gap(name, &source.publication, columns);
        let is_shard = source.sharding.is_split();
        if is_shard && filter.is_none() {
            let what = "has no usable shard column".to_owned();
            return Some((what, format!("`{CHECK}` names the cause")));
        }
        if found.is_unlisted() {
            self.unlisted.push((name.clone(), filter.cloned()));
            return gap.map(|(what, fix)| (what, if is_shard { format!("`{INIT}`") } else { fix }));
        }
        if gap.is_some() || filter.is_none_or(|filter| found.has_filter(filter)) {
            return gap;
        }
        self.has_wrong_filter = true;
        Some((
            format!("lacks this shard's row filter in publication `{publication}`"),
            format!("`{INIT}`"),
        ))
    }

    /// An inheritance child is part of its table, so one that the publication leaves out is a gap.
    fn add_children(
        &mut self,
        relations: &[RelationFacts],
        source: &PostgresConfig,
        tables: &[TableConfig],
        needed: &[Vec<String>],
        filters: &RowFilters,
    ) {
        for facts in relations {
            let Some(name) = &facts.child else { continue };
            // A child that is configured itself is checked as a table of its own.
            if source.table(&name.schema, &name.table).is_some() {
                continue;
            }
            let Some((root, columns)) = tables.get(facts.index).zip(needed.get(facts.index)) else {
                continue;
            };
            let root = TableName::from(root);
            let found = facts.coverage();
            if let Some((what, fix)) = self.gap(&found, name, source, columns, filters.get(&root)) {
                let message = format!("table `{name}` inherits from `{root}` but {what}");
                self.gaps.push(Failure::fixable(message).fix(fix));
            }
            self.partitions.insert(name.clone(), root);
        }
    }
}

/// Reads `tables` and their inheritance children with one statement. A table that does not exist is left out.
async fn read(
    session: &SqlSession,
    tables: &[TableName],
    publication: &str,
) -> Result<Vec<RelationFacts>, Failure> {
    let doing = format!("reading publication `{publication}`");
    let schemas: Vec<&str> = tables.iter().map(|table| &*table.schema).collect();
    let names: Vec<&str> = tables.iter().map(|table| &*table.table).collect();
    let sql = RelationFacts::sql();
    session.read(&doing, &sql, &[&schemas, &names, &publication]).await
}

/// Whether the publication has rows arrive under this name.
pub(super) async fn is_published(
    session: &SqlSession,
    publication: &str,
    table: &TableName,
) -> Result<bool, Failure> {
    let found = read(session, std::slice::from_ref(table), publication).await?;
    Ok(found.iter().any(|facts| facts.child.is_none() && facts.coverage().is_published))
}

/// The failure of a configured table that does not exist; `now` is the name that it has today, if it was
/// renamed.
pub fn no_table(table: &TableName, now: Option<TableName>) -> Failure {
    match now {
        Some(now) => {
            Failure::fixable(format!("table `{table}` does not exist: it was renamed to `{now}`"))
                .fix(format!("list `{now}` in `source.postgres.tables` and restart the relay"))
        }
        None => Failure::fixable(format!("table `{table}` does not exist"))
            .fix(format!("`{INIT} --create-table`, or correct the name in `tables`")),
    }
}

fn alter(publication: &str, what: &str) -> String {
    format!("`ALTER PUBLICATION {} {what}`", escape_identifier(publication))
}
