//! Checks whether `pgoutbox.relay` and `pgoutbox.parked` exist and have all their columns, or need
//! `pgoutbox init`.

pub(super) mod access;

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;

/// The columns of `pgoutbox.relay` that format 0 lacks.
pub(super) const RELAY_COLUMNS: &[&str] = &[
    "epoch",
    "held_by",
    "held_until",
    "home",
    "polled",
    "published_at",
    "published_from",
    "published_of",
    "published_to",
    "resend",
    "slot_limit",
];

/// The name of each table, and the columns whose existence is checked.
pub const TABLES: [(&str, &[&str]); 2] = [("relay", RELAY_COLUMNS), ("parked", &[])];

/// Selects those of the columns `$1` that the table `pgoutbox.$2` lacks. It returns no row if the
/// table does not exist.
const MISSING_COLUMNS_SQL: &str = "\
SELECT ARRAY(
    SELECT name FROM unnest($1::text[]) AS name
    WHERE NOT EXISTS (SELECT FROM pg_attribute
                      WHERE attrelid = pg_class.oid AND attname = name AND NOT attisdropped)
    ORDER BY name)
FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
WHERE nspname = 'pgoutbox' AND relname = $2";

/// Whether one of the relay's tables can be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TableState {
    Ready,
    Missing,
    /// An earlier release created the table, and it lacks these columns.
    LacksColumns(Vec<String>),
}

/// Returns the name and state of each of the [`TABLES`].
#[boxed]
pub async fn table_states(
    session: &SqlSession,
) -> Result<[(&'static str, TableState); TABLES.len()], Failure> {
    let mut states = TABLES.map(|(name, _)| (name, TableState::Missing));
    for ((name, state), (_, added_columns)) in states.iter_mut().zip(TABLES) {
        *state = table_state(session, name, added_columns).await?;
    }
    Ok(states)
}

/// Checks that the table `pgoutbox.<name>` exists and has the `required_columns`.
pub(super) async fn table_state(
    session: &SqlSession,
    name: &str,
    required_columns: &[&str],
) -> Result<TableState, Failure> {
    let context = format!("checking for `pgoutbox.{name}`");
    let Some(row) =
        session.query_opt(&context, MISSING_COLUMNS_SQL, &[&required_columns, &name]).await?
    else {
        return Ok(TableState::Missing);
    };
    let lacking: Vec<String> = row.get(0);
    Ok(if lacking.is_empty() { TableState::Ready } else { TableState::LacksColumns(lacking) })
}
