//! Values that are too large to be kept twice: they stay in the event's own row, for as long as it is there.

use postgres_protocol::escape::escape_identifier;

use crate::failure::Failure;
use crate::outbox::{OutboxEvent, Role, RoleSource};
use crate::postgres::{SqlSession, is_lasting};
use crate::replication::quote::{TableName, literal};

const DOING: &str = "looking up an event's outbox row";

// Without an encoding of its own, the database may have bytes that no text of ours can hold.
const ENCODING: &str =
    "CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END";

/// Whether the event's row is still in its table, as far as the relay may see.
pub(super) async fn exists(
    session: &SqlSession,
    event: &OutboxEvent,
    id: &str,
) -> Result<bool, Failure> {
    let Some(row) = own_row(event, id) else { return Ok(false) };
    let sql = format!("SELECT EXISTS (SELECT {row})");
    let found = lasting_is_none(session.query_opt(DOING, &sql, &[]).await)?;
    Ok(found.is_some_and(|found| found.get(0)))
}

/// What the event's row has today in these columns, as the slot would send it. `None` if the row is gone, or if they
/// have more than `most` bytes.
pub(super) async fn values(
    session: &SqlSession,
    event: &OutboxEvent,
    id: &str,
    columns: &[&str],
    most: usize,
) -> Result<Option<Vec<Vec<u8>>>, Failure> {
    let Some(row) = own_row(event, id) else { return Ok(None) };
    // `format` prints a value as its type does; a cast to text may not.
    let text = |name: &String| format!("convert_to(format('%s', {name}), {ENCODING})");
    let names: Vec<_> = columns.iter().map(|name| escape_identifier(name)).collect();
    let texts: Vec<_> = names.iter().map(text).collect();
    let sql = format!(
        "SELECT texts
         FROM (SELECT ARRAY[{}] AS texts {row} AND num_nulls({}) = 0 LIMIT 1) AS found
         WHERE (SELECT sum(octet_length(text)) FROM unnest(texts) AS text) <= $1",
        texts.join(", "),
        names.join(", "),
    );
    let most = i64::try_from(most).unwrap_or(i64::MAX);
    let found = lasting_is_none(session.query_opt(DOING, &sql, &[&most]).await)?;
    Ok(found.map(|found| found.get(0)))
}

/// The ids, as a query, of rows in `table` that have to stay: values of their events are only there.
pub fn needed_rows(table: &TableName) -> String {
    format!(
        "SELECT id FROM pgoutbox.parked
         WHERE table_schema = {} AND table_name = {} AND column_lengths IS NOT NULL",
        literal(&table.schema),
        literal(&table.table)
    )
}

/// `FROM` and `WHERE` of the event's row; `None` if it is not in a table.
fn own_row(event: &OutboxEvent, id: &str) -> Option<String> {
    let shape = &event.shape;
    let RoleSource::Column(index) = shape.role(Role::Id) else { return None };
    let column = escape_identifier(&shape.columns.get(*index)?.name);
    let table = TableName { schema: shape.schema.clone(), table: shape.table.clone() };
    let is_table = !table.schema.is_empty();
    is_table.then(|| format!("FROM {} WHERE {column} = {}", table.sql(), literal(id)))
}

/// Where the table, the column or the privilege is missing, so is the row.
fn lasting_is_none<T>(answer: Result<Option<T>, Failure>) -> Result<Option<T>, Failure> {
    match answer {
        Err(failure) if is_lasting(&failure) => Ok(None),
        answer => answer,
    }
}
