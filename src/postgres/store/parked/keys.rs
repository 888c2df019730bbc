//! The receipt keys of stored events, whose rows account for them.

use super::stored::text_of;
use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::{TableName, literal, text_array};
use crate::primitives::failure::Failure;
use crate::relay::receipt::ReceiptKey;

/// Those of all events that these relays have stored.
pub async fn stored_keys(
    session: &SqlSession,
    slots: &[String],
) -> Result<Vec<(TableName, ReceiptKey)>, Failure> {
    keys(session, &format!("slot = ANY ({})", text_array(slots))).await
}

/// Those of the events that the latest skip has selected.
pub async fn last_skipped_keys(
    session: &SqlSession,
    slot: &str,
) -> Result<Vec<(TableName, ReceiptKey)>, Failure> {
    let is_own = format!("slot = {}", literal(slot));
    keys(
        session,
        &format!(
            "{is_own} AND skipped_at = (SELECT max(skipped_at) FROM pgoutbox.parked WHERE {is_own})"
        ),
    )
    .await
}

async fn keys(
    session: &SqlSession,
    condition: &str,
) -> Result<Vec<(TableName, ReceiptKey)>, Failure> {
    let sql = format!("SELECT table_schema, table_name, id FROM pgoutbox.parked WHERE {condition}");
    let mut keys = Vec::new();
    let take = |row: &tokio_postgres::SimpleQueryRow| {
        let [schema, table, id] =
            [0, 1, 2].map(|column| text_of(row.get(column).unwrap_or_default()));
        keys.push((TableName { schema, table }, ReceiptKey::new(id.as_bytes(), None)));
        Ok(())
    };
    session.each_text("reading `pgoutbox.parked`", &sql, take).await?;
    Ok(keys)
}
