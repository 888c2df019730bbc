//! Stores the *salt* of a relay's deduplication IDs: a random text that makes them differ from the
//! IDs of equal rows in another database.
//!
//! The salt is chosen when the relay is created and never changes, so a receiver recognizes a
//! redelivery by any instance. All shards of a set have the same one. A relay that an earlier
//! release created has none, and so keeps its IDs.
//!
//! The salt is in the state row's column `published_of`, which no release otherwise writes.
//! Version 0.9.0 would erase a new field of the state's JSON.

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::failure::Failure;

/// Gives the relay `$1` a salt, unless it already has a relay row. The salt is `$3` if the relay is
/// the first of the set `$2`. Otherwise it is that of the other members, even if they have none. A
/// relay without shards counts as a member of the set that has its name.
///
/// A state row that holds a checkpoint, which is stored in the column `polled`, is left alone. An
/// update would change its `xmin`, which makes it look as if it had been restored from a dump.
///
/// The call of `set_config` keeps the commit from waiting for a synchronous standby.
const ASSIGN_SQL: &str = "\
INSERT INTO pgoutbox.relay AS state (slot, system_identifier, timeline, created_lsn, home, published_of)
SELECT $1::text || '/state', '', 0, '0/0', NULL,
       CASE WHEN count(*) = 0 THEN $3::text ELSE max(published_of) FILTER (WHERE slot LIKE '%/state') END
FROM pgoutbox.relay AS member
WHERE slot = $2::text
   OR slot LIKE '%/state' AND polled IS NOT NULL AND (slot = $2 || '/state' OR resend #>> '{shard,set}' = $2)
HAVING NOT EXISTS (SELECT FROM pgoutbox.relay WHERE slot = $1)
ON CONFLICT (slot) DO UPDATE SET published_of = excluded.published_of
WHERE state.polled IS NULL AND state.published_of IS NULL
RETURNING set_config('synchronous_commit', 'local', true)";

/// Stores the salt of the relay `slot`, which is about to be created as a member of `set`. This
/// must precede the relay row, so that no session can start without the salt.
pub(super) async fn assign(session: &SqlSession, slot: &str, set: &str) -> Result<(), Failure> {
    let salt = format!("{:032x}", rand::random::<u128>());
    session.query("writing `pgoutbox.relay`", ASSIGN_SQL, &[&slot, &set, &salt]).await.map(drop)
}

/// Returns the salt of the relay `slot`, or `None` if it has none.
pub async fn read(session: &SqlSession, slot: &str) -> Result<Option<String>, Failure> {
    let sql = "SELECT published_of FROM pgoutbox.relay WHERE slot = $1 || '/state'";
    let row = session.query_opt("reading `pgoutbox.relay`", sql, &[&slot]).await?;
    Ok(row.and_then(|row| row.get(0)))
}
