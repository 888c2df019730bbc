//! Keeps a set of shards whole: every row has exactly one shard, and only one shard count is active (docs/scaling.md).

mod transition;
mod handover;

pub use self::handover::Handover;
pub use self::transition::{
    cancel, drop_pending_slot, drop_replaced_slots, forget_replaced, is_prepared, restart_pending,
};
use crate::config::{PostgresConfig, Shard};
use crate::postgres::client::{HasSqlState as _, SqlSession, SqlState};
use crate::postgres::store::Stored;
use crate::postgres::store::members::Members;
use crate::postgres::store::state::State;
use crate::postgres::table::{Catalog, ShardKey, Table};
use crate::primitives::advice::{INIT, RESHARD};
use crate::primitives::failure::Failure;

/// Fails if the configuration would divide the rows differently than the stored set, or cannot divide them.
pub async fn verify(session: &SqlSession, source: &PostgresConfig) -> Result<Members, Failure> {
    let members = verify_count(session, source).await?;
    if source.sharding.is_split() {
        let catalog = Catalog::read(session, source, Vec::new()).await?;
        let relays = if members.0.is_empty() { Vec::new() } else { Stored::all(session).await? };
        let is_peer = |relay: &&Stored| {
            Some(relay.set()) == source.sharding.set.as_deref()
                && relay.membership().is_some_and(|it| it.of == source.sharding.own.of)
        };
        for table in catalog.tables.values() {
            // An unusable tenant keeps no relay from starting, but without a key it cannot be published either.
            if table.is_named || members.get(source.sharding.own).is_none() {
                table.shard_key.clone().transpose()?;
            }
            for peer in relays.iter().filter(is_peer) {
                let key = peer.entry(table).and_then(|entry| entry.key.clone());
                verify_key(
                    table,
                    key.map(|key| if peer.is_trusted { key } else { key.in_copy(table) }),
                )?;
            }
        }
    }
    Ok(members)
}

/// Like [`verify`], for a relay that is about to run: a shard must also have its state.
pub async fn verify_member(
    session: &SqlSession,
    source: &PostgresConfig,
) -> Result<Members, Failure> {
    let members = verify(session, source).await?;
    let needs_state = source.sharding.is_split() && source.slot.is_some();
    if needs_state && members.get(source.sharding.own).is_none() {
        return Err(no_state(source));
    }
    Ok(members)
}

/// Fails unless the configured count is the stored one, or that of a pending reshard.
pub async fn verify_count(
    session: &SqlSession,
    source: &PostgresConfig,
) -> Result<Members, Failure> {
    let Some(set) = &source.sharding.set else { return Ok(Members::default()) };
    let members = match Members::read(session, set).await {
        // The caller cannot use the state either, and reports the missing privilege with its fix.
        Err(failure) if failure.is(SqlState::INSUFFICIENT_PRIVILEGE) => Members::default(),
        members => members?,
    };
    let wanted = source.sharding.own.of;
    match members.count() {
        Some(stored) if stored != wanted && members.pending_count() != Some(wanted) => {
            let by = if stored == 1 { "1 shard".to_owned() } else { format!("{stored} shards") };
            Err(Failure::fixable(format!(
                "`{set}` is relayed by {by}, but this configuration has {wanted}"
            ))
            .fix(format!(
                "set `source.postgres.shard: {{of: {stored}}}` and restart or reload the relay; or change the count: \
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

/// The failure for a shard whose state does not exist. Unlike an ordinary relay, it never adopts a slot.
pub fn no_state(source: &PostgresConfig) -> Failure {
    let Shard { index, of } = source.sharding.own;
    let set = source.sharding.set.as_deref();
    Failure::fixable(format!(
        "shard {index} of {of} of `{}` has no relay state",
        set.unwrap_or_default()
    ))
    .fix(format!("`{INIT}`"))
}

/// A set among `readers` in which some rows of `table` may belong to no stored shard.
pub fn incomplete_set<'a>(
    readers: &[&'a Stored],
    all: &[Stored],
    table: &Table,
) -> Option<&'a str> {
    let is_whole = |reader: &Stored| {
        let Some(own) = reader.membership().filter(|it| it.of > 1) else { return true };
        let key = |relay| Stored::entry(relay, table).and_then(|entry| entry.key.as_ref());
        Shard::all(own.of).all(|shard| {
            let peer = all.iter().find(|it| it.row.slot == shard.name_in(&own.set));
            peer.is_some_and(|peer| {
                readers.iter().any(|it| it.row.slot == peer.row.slot)
                    && key(peer).zip(key(reader)).is_none_or(|(a, b)| a.agrees_with(b))
            })
        })
    };
    readers.iter().find(|reader| !is_whole(reader)).map(|reader| reader.set())
}
