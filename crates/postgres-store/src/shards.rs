//! Checks a shard's configuration against the stored state of its set, so that every row belongs to
//! exactly one shard (docs/scaling.md). `members` reads the stored set. The other submodules
//! implement `reshard`: `handover` moves the outbox from the old shards to the new ones, and
//! `transition` has the steps around that, such as cancelling a reshard or removing the slots of
//! the replaced shards.
//!
//! All shards must agree on their number, which the configuration and the state call `of`, and on
//! each table's *shard key*: the column and hash function that assign a row to a shard.
//!
//! A shard's stored state has a `membership`, with the name of its set and the number of shards.

pub mod members;
mod transition;
mod handover;

use pgoutbox_config::{PostgresConfig, Shard};
use pgoutbox_postgres_client::{HasSqlState as _, SqlSession, SqlState};
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_table::{Catalog, ShardKey, Table};
use pgoutbox_primitives::advice::{INIT, RESHARD};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;

pub use self::handover::Handover;
use self::members::Members;
pub use self::transition::{
    cancel, drop_pending_slot, drop_replaced_slots, forget_replaced, is_prepared, restart_pending,
};
use crate::relay_row::missing;
use crate::relay_row::stored::StoredState;

/// Fails if the configuration would divide the rows differently than the stored set, or cannot
/// divide them. Returns the stored members of the set.
#[boxed]
pub async fn verify(session: &SqlSession, source: &PostgresConfig) -> Result<Members, Failure> {
    let members = verify_count(session, source).await?;
    if source.sharding.has_multiple_shards() {
        let unconfigured_table_oids = Vec::new();
        let catalog = Catalog::read(session, source, unconfigured_table_oids).await?;
        let Members(stored_members) = &members;
        let relays =
            if stored_members.is_empty() { Vec::new() } else { StoredState::all(session).await? };
        // A peer has the same set name and count. During a reshard, the shards with the other count
        // are not compared.
        let is_peer = |relay: &&StoredState| {
            Some(relay.set_name()) == source.sharding.set_name.as_deref()
                && relay
                    .membership()
                    .is_some_and(|membership| membership.of == source.sharding.own_shard.count)
        };

        for table in catalog.tables.values() {
            // A table without a usable shard key is an error, with one exception: an existing shard
            // still starts if the table only matches a pattern. A new shard cannot, because its
            // publication needs a row filter for the table.
            let is_new_shard = members.get(source.sharding.own_shard).is_none();
            if (table.is_named || is_new_shard)
                && let Some(Err(failure)) = &table.shard_key
            {
                return Err(failure.clone());
            }

            for peer in relays.iter().filter(is_peer) {
                let key = peer.entry(table).and_then(|entry| entry.key.clone());
                // A restore from a dump may have changed the column's `attnum`, so it is looked up
                // again.
                let key =
                    key.map(|key| if peer.is_trusted { key } else { key.for_logical_copy(table) });
                verify_key(table, key)?;
            }
        }
    }
    Ok(members)
}

/// Like [`verify`], for a relay that is about to run: a shard must also have its state.
#[boxed]
pub async fn verify_member(
    session: &SqlSession,
    source: &PostgresConfig,
) -> Result<Members, Failure> {
    let members = verify(session, source).await?;
    // `slot` is `None` for a temporary slot, with which a relay stores no state.
    let needs_state = source.sharding.has_multiple_shards() && source.slot.is_some();
    if needs_state && members.get(source.sharding.own_shard).is_none() {
        return Err(missing_state_failure(session, source).await);
    }
    Ok(members)
}

/// Fails unless the configured number of shards is the stored or the pending one. Returns the
/// stored members of the set.
#[boxed]
pub async fn verify_count(
    session: &SqlSession,
    source: &PostgresConfig,
) -> Result<Members, Failure> {
    let Some(set) = &source.sharding.set_name else { return Ok(Members::default()) };
    let members = match Members::read(session, set).await {
        // The database role lacks the privilege to read the stored state. The caller's own read of
        // that state will fail too, and reports that with a fix.
        Err(failure) if failure.is(SqlState::INSUFFICIENT_PRIVILEGE) => Members::default(),
        members => members?,
    };
    let wanted = source.sharding.own_shard.count;
    match members.count() {
        Some(stored) if stored != wanted && members.pending_count() != Some(wanted) => {
            let stored_shards =
                if stored == 1 { "1 shard".to_owned() } else { format!("{stored} shards") };
            let next_step = if stored > 1 {
                format!("run one relay per shard, with `--shard 0` to `--shard {}`", stored - 1)
            } else {
                "restart or reload the relay".to_owned()
            };
            Err(Failure::fixable(format!(
                "`{set}` is relayed by {stored_shards}, but this configuration has {wanted}"
            ))
            .fix(format!(
                "set `source.postgres.shard: {{of: {stored}}}` and {next_step}; or change the count: \
                 `{RESHARD} --url ADMIN --to {wanted}`"
            )))
        }
        _ => Ok(members),
    }
}

/// Fails if the shard column of a table was replaced or converted since `state` recorded it.
pub fn verify_keys(state: &State, catalog: &Catalog) -> Result<(), Failure> {
    let stored = |table: &Table| state.entry(table.oid)?.key.clone();
    catalog.tables.values().try_for_each(|table| verify_key(table, stored(table)))
}

/// Fails if the table's current shard key assigns rows differently than `stored`. It passes if
/// either key is missing.
fn verify_key(table: &Table, stored: Option<ShardKey>) -> Result<(), Failure> {
    let keys = table.valid_shard_key().zip(stored);
    let Some((wanted, stored)) = keys.filter(|(wanted, stored)| !stored.agrees_with(wanted)) else {
        return Ok(());
    };
    let name = &table.name;
    let column = &stored.column;
    let (change, undo) = match *column == wanted.column {
        true => {
            ("that column was replaced or converted".to_owned(), "undo that migration".to_owned())
        }
        false => (
            format!("this configuration uses `{}`", wanted.column),
            format!("restore `shard.column` and `order_by` so that they select `{column}`"),
        ),
    };
    Err(Failure::fixable(format!("table `{name}` is sharded by column `{column}`, but {change}")).fix(format!(
        "{undo}; the column can change only while there is one shard, and when polling you can also go there now: \
         `{RESHARD} --url ADMIN --to 1`"
    )))
}

/// Returns the failure for a shard whose state does not exist. Unlike an ordinary relay, a shard
/// never creates its state from an existing slot.
#[boxed]
pub async fn missing_state_failure(session: &SqlSession, source: &PostgresConfig) -> Failure {
    let Shard { index, count: of } = source.sharding.own_shard;
    let set = source.sharding.set_name.as_deref().unwrap_or_default();
    let failure = Failure::fixable(format!("shard {index} of {of} of `{set}` has no relay state"));
    missing::list_relays(session, set, failure.fix(format!("`{INIT}`"))).await
}

/// Returns the name of a set whose stored shards may not cover all rows of `table`, if there is
/// one. Retention must not delete from the table then, because the uncovered rows may never have
/// been sent. `readers` are those of `all_relays` that read the table.
pub fn incomplete_set<'a>(
    readers: &[&'a StoredState],
    all_relays: &[StoredState],
    table: &Table,
) -> Option<&'a str> {
    let has_complete_set = |reader: &StoredState| {
        let Some(membership) = reader.membership().filter(|it| it.of > 1) else { return true };
        let shard_key =
            |relay| StoredState::entry(relay, table).and_then(|entry| entry.key.as_ref());
        // Every shard of the reader's set must exist, read the table, and agree on the shard key.
        Shard::all(membership.of).all(|shard| {
            let peer =
                all_relays.iter().find(|relay| relay.row.slot == shard.name_in(&membership.set));
            let Some(peer) = peer else { return false };
            let reads_table = readers.iter().any(|relay| relay.row.slot == peer.row.slot);
            reads_table
                && shard_key(peer)
                    .zip(shard_key(reader))
                    .is_none_or(|(theirs, ours)| theirs.agrees_with(ours))
        })
    };
    readers.iter().find(|reader| !has_complete_set(reader)).map(|reader| reader.set_name())
}
