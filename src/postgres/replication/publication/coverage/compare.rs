//! Compares the verdicts of `found.sql` with those of [`RelationFacts::coverage`].

use serde::Deserialize;

use super::facts::RelationFacts;
use super::table::TableCoverage;
use crate::postgres::client::SqlSession;
use crate::postgres::replication::publication::comparison::record;
use crate::postgres::replication::publication::fitting::{CHILDREN, InheritanceChild};
use crate::primitives::failure::Failure;

#[derive(Deserialize)]
struct VerdictsAndFacts {
    verdicts: Vec<TableCoverage>,
    children: Vec<InheritanceChild>,
    facts: Vec<RelationFacts>,
}

/// Returns the rows of `verdicts_sql`, and records whether the facts lead to the same ones.
pub(super) async fn read(
    session: &SqlSession,
    verdicts_sql: &str,
    schemas: Vec<&str>,
    names: Vec<&str>,
    publication: &str,
) -> Result<Vec<TableCoverage>, Failure> {
    let doing = format!("reading publication `{publication}`");
    let facts_sql = RelationFacts::sql();
    let sql = format!(
        "SELECT ARRAY(SELECT to_json(one) FROM ({verdicts_sql}) AS one ORDER BY index) AS verdicts,
                ARRAY(SELECT to_json(one) FROM ({CHILDREN}) AS one) AS children,
                ARRAY(SELECT to_json(one) FROM ({facts_sql}) AS one) AS facts"
    );
    let mut rows: Vec<VerdictsAndFacts> =
        session.read(&doing, &sql, &[&schemas, &names, &publication]).await?;
    let row = rows.pop().ok_or_else(|| Failure::transient(doing))?;
    compare(&row);
    Ok(row.verdicts)
}

fn compare(row: &VerdictsAndFacts) {
    let tables: Vec<_> = row.facts.iter().filter(|facts| facts.child.is_none()).collect();
    record("count", &row.verdicts.len(), &tables.len(), &row.facts);
    for (verdict, facts) in row.verdicts.iter().zip(tables) {
        record("coverage", &sorted(verdict.clone()), &sorted(facts.coverage()), facts);
    }

    let listed: Vec<_> = row.children.iter().map(|child| (child.root, &child.name)).collect();
    let derived: Vec<_> =
        row.facts.iter().filter_map(|facts| Some((facts.index, facts.child.as_ref()?))).collect();
    record("children", &listed, &derived, &row.facts);
}

/// `found.sql` lists partitions in no particular order.
fn sorted(mut coverage: TableCoverage) -> TableCoverage {
    coverage.partitions.sort();
    coverage.keyless.sort();
    coverage
}
