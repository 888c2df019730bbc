//! Finds an outbox table that was renamed after a relay read it.

use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::TableName;
use crate::postgres::schema::ask;
use crate::primitives::failure::Failure;

// A place begins with `pg_class.oid`, which a table keeps when it is renamed.
const RENAMED: &str = "\
SELECT schema.nspname AS schema, class.relname AS table
FROM pgoutbox.relay
CROSS JOIN LATERAL json_each_text(published_of::json) AS place
JOIN pg_class AS class ON class.oid::text = split_part(place.value, '/', 1)
JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
WHERE place.key = $1
LIMIT 1";

/// The name that the outbox table once read as `table` has now, if there is one.
pub async fn renamed(
    session: &SqlSession,
    table: &TableName,
) -> Result<Option<TableName>, Failure> {
    let doing = format!("checking whether `{table}` was renamed");
    ask(session, &doing, RENAMED, &[&table.to_string()]).await
}
