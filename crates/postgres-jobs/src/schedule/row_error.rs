//! Redacts the `error` column of a schedule table for status output and logs.
//!
//! That column says why a due row could not be moved to the outbox, as `SQLSTATE: message`. The
//! server's message can quote the payload, so it is never shown.

use pgoutbox_postgres_client::{Limits, SqlSession, condition_name};
use pgoutbox_primitives::failure::Failure;
use serde::Deserialize;

use super::table::ScheduleTable;

/// A constraint, an index or a column of the outbox.
#[derive(Deserialize)]
struct NamedObject {
    name: String,
}

/// The errors that the relay's own SQL raises. They contain no data, and are shown unchanged.
const OWN_ERRORS: [&str; 2] = [
    "P0001: a trigger or rule of the outbox discarded the row",
    "P0001: a trigger or rule of the schedule table prevented the deletion of the row",
];

/// Lists the names of the constraints, indexes and columns of the outbox and its partitions, in
/// that order. `ScheduleTable::sql` replaces the placeholder `$outbox_name$`.
const OBJECTS: &str = "
WITH tables AS (SELECT to_regclass($outbox_name$) AS oid UNION SELECT relid FROM pg_partition_tree(to_regclass($outbox_name$)))
SELECT 1 AS rank, conname AS name FROM pg_constraint JOIN tables ON conrelid = tables.oid
UNION SELECT 2, relname FROM pg_index JOIN tables ON indrelid = tables.oid JOIN pg_class ON pg_class.oid = indexrelid
UNION SELECT 3, attname FROM pg_attribute WHERE attrelid = to_regclass($outbox_name$) AND attnum > 0
ORDER BY 1";

impl ScheduleTable {
    /// Reduces an error to its SQLSTATE, the name of that condition and, for a constraint
    /// violation, the object concerned.
    pub(super) async fn redact_error(
        &self,
        session: &SqlSession,
        error: Option<String>,
    ) -> Result<Option<String>, Failure> {
        let Some(error) = error.as_deref().filter(|it| !OWN_ERRORS.contains(it)) else {
            return Ok(error);
        };
        let is_sqlstate = |code: &str| {
            code.len() == 5 && code.bytes().all(|it| it.is_ascii_digit() || it.is_ascii_uppercase())
        };
        // The application can write the column too, so the text may have any form.
        let Some((code, message)) = error.split_once(": ").filter(|(code, _)| is_sqlstate(code))
        else {
            return Ok(Some("see the column `error`".to_owned()));
        };

        // SQLSTATE class 23 is an integrity constraint violation. Only a name that is in the
        // catalog is safe to show.
        let mut object = String::new();
        if code.starts_with("23") {
            let rows: Vec<NamedObject> =
                session.fetch(&self.error_context(), Limits::INHERITED, &self.sql(OBJECTS)).await?;
            // PostgreSQL's message has the object's name in double quotes. If it names several, the
            // query's order prefers a constraint.
            let mut names = rows.iter().map(|row| row.name.as_str());
            let named = names.find(|name| message.contains(&format!("\"{name}\"")));
            object = named.map_or_default(|name| format!(" on `{name}`"));
        }
        let condition = condition_name(code);
        Ok(Some(format!("{code}: {condition}{object} (the column `error` has the message)")))
    }
}
