//! Which state tables exist.

use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;

/// The relay's own tables, with the columns that their first release lacked.
pub const TABLES: [(&str, &[&str]); 2] = [
    (
        "relay",
        &[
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
        ],
    ),
    ("parked", &[]),
];

const LACKING: &str = "\
SELECT ARRAY(
    SELECT name FROM unnest($1::text[]) AS name
    WHERE NOT EXISTS (SELECT FROM pg_attribute
                      WHERE attrelid = pg_class.oid AND attname = name AND NOT attisdropped)
    ORDER BY name)
FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
WHERE nspname = 'pgoutbox' AND relname = $2";

/// What one of the relay's tables needs before it can be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TableState {
    Ready,
    Missing,
    /// These columns: it is of an earlier release.
    Lacks(Vec<String>),
}

/// Looks whether these tables are there and have every column.
pub async fn table_states(
    session: &SqlSession,
) -> Result<[(&'static str, TableState); TABLES.len()], Failure> {
    let mut states = TABLES.map(|(name, _)| (name, TableState::Missing));
    for ((name, state), (_, added)) in states.iter_mut().zip(TABLES) {
        *state = table_state(session, name, added).await?;
    }
    Ok(states)
}

pub(super) async fn table_state(
    session: &SqlSession,
    name: &str,
    added: &[&str],
) -> Result<TableState, Failure> {
    let doing = format!("checking for `pgoutbox.{name}`");
    let Some(row) = session.query_opt(&doing, LACKING, &[&added, &name]).await? else {
        return Ok(TableState::Missing);
    };
    let lacking: Vec<String> = row.get(0);
    Ok(if lacking.is_empty() { TableState::Ready } else { TableState::Lacks(lacking) })
}
