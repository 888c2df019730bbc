//! Reads and creates the token of the HTTP endpoint, in the
//! [extra row](crate::extra_row) `<set>/token/state`.
//!
//! The first writer wins, so all instances and shards of a relay have the same token. The server
//! generates it, because a value in a statement could reach the server's log.

use pgoutbox_config::{PostgresConfig, Secret};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::instances::StoredToken;
use serde::{Deserialize, Serialize};

use super::{BRIEF_LOCK_WAIT, ExtraRow, ExtraRowContent, ExtraRowKind, ExtraRowSnapshot};
use crate::format::NEWEST_FORMAT;

const READING: &str = "reading the relay's token in `pgoutbox.relay`";
const WRITING: &str = "storing the relay's token in `pgoutbox.relay`";

/// A new [`TokenContent`]. `gen_random_uuid` uses a cryptographic generator.
const NEW_CONTENT_SQL: &str =
    "json_build_object('token', replace(gen_random_uuid()::text, '-', ''))";

/// Identifies the database on one run of its server. A restored snapshot has every stored value of
/// the original, including the system identifier, but it has started at another time.
const DATABASE_SQL: &str =
    "concat(extract(epoch FROM pg_postmaster_start_time()), '/', current_database())";

#[derive(Deserialize, Serialize)]
struct TokenContent {
    token: String,
}

impl ExtraRowContent for TokenContent {
    const KIND: ExtraRowKind = ExtraRowKind::Token;
}

/// Returns the stored token, or `None` if no instance has stored one yet.
#[boxed]
pub async fn read(
    session: &SqlSession,
    source: &PostgresConfig,
) -> Result<Option<StoredToken>, Failure> {
    match &source.sharding.set_name {
        Some(set) if has_table(session).await? => read_row(session, set).await,
        _ => Ok(None),
    }
}

/// Returns the stored token, after creating it if necessary. Returns `None` for a relay without
/// stored state, as before `init` and after `drop`.
#[boxed]
pub async fn read_or_create(
    session: &SqlSession,
    source: &PostgresConfig,
) -> Result<Option<StoredToken>, Failure> {
    let (Some(set), Some(slot)) = (&source.sharding.set_name, &source.slot) else {
        return Ok(None);
    };
    if !has_table(session).await? {
        return Ok(None);
    }
    if let Some(token) = read_row(session, set).await? {
        return Ok(Some(token));
    }

    // State in a newer format must stay untouched. An old table lacks the column `format`.
    let has_relay = format!(
        "EXISTS (SELECT FROM pgoutbox.relay WHERE slot = {}
                 AND coalesce((to_jsonb(relay) ->> 'format')::int, 0) <= {NEWEST_FORMAT})",
        literal(slot)
    );
    let insert = ExtraRow::<TokenContent>::of(set).insert_sql(NEW_CONTENT_SQL, &has_relay);
    // A token that a failover loses is created again, so this need not wait for a standby.
    let sql = format!(
        "SET LOCAL synchronous_commit = local;
         {insert} ON CONFLICT (slot) DO UPDATE SET polled = excluded.polled, updated_at = now()
         WHERE relay.polled IS NULL"
    );
    session.query_text_rows(WRITING, BRIEF_LOCK_WAIT, &sql).await?;
    read_row(session, set).await
}

/// A relay can start before `init`. Asking first keeps an error out of the server's log.
async fn has_table(session: &SqlSession) -> Result<bool, Failure> {
    let sql = "SELECT WHERE to_regclass('pgoutbox.relay') IS NOT NULL";
    session.has_rows(READING, BRIEF_LOCK_WAIT, sql).await
}

async fn read_row(session: &SqlSession, set: &str) -> Result<Option<StoredToken>, Failure> {
    let sql = format!("SELECT {}", columns_sql(set));
    let rows = session.query_text_rows(READING, BRIEF_LOCK_WAIT, &sql).await?;
    let field = |index: usize| rows.first().and_then(|row| row.get(index));
    parse(set, field(0), field(1).unwrap_or_default())
}

/// Returns the select list with the arguments of [`parse`].
pub(crate) fn columns_sql(set: &str) -> String {
    let json = ExtraRow::<TokenContent>::of(set).content_sql();
    format!("{json} AS token, {DATABASE_SQL} AS token_database")
}

pub(crate) fn parse(
    set: &str,
    json: Option<&str>,
    database: &str,
) -> Result<Option<StoredToken>, Failure> {
    // The parser's error is left out, because it could quote the token.
    let content = ExtraRowSnapshot::<TokenContent>::new(json).parse().map_err(|_| {
        let name = ExtraRow::<TokenContent>::of(set).name_sql;
        Failure::fixable(format!("{READING}: its row is invalid"))
            .fix(format!("`DELETE FROM pgoutbox.relay WHERE slot = {name}`"))
    })?;
    Ok(content.map(|it| StoredToken::new(Secret::new(it.token), database)))
}
