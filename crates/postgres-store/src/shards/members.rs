//! Reads which shards of a set have stored state and which are running, for status reports and
//! configuration checks.
//!
//! An ordinary relay is a set of one.

use pgoutbox_config::Shard;
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_state::{Membership, ReplacedSet};
use pgoutbox_primitives::advice::{Advice, RESHARD, RUN};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use serde::{Deserialize, Serialize};

use crate::schema::{TableState, table_state};

/// Selects a [`Member`] for each relay of the set `$1`. Despite its name, the JSON column `resend`
/// of the state row holds the registry, including the membership under the key `shard`.
/// Rows are converted to JSON, because the table of an earlier release may lack some columns.
/// Every shard's name begins with the set's name, so the join skips all other state rows.
///
/// A relay is running if its polling lease (`held_until`) has not expired, or if its slot is
/// active. A relay without a membership forms a set that is named after its slot.
const MEMBERS_SQL: &str = "\
SELECT relay.slot, shard,
       coalesce((to_jsonb(relay) ->> 'held_until')::timestamptz > clock_timestamp(), false)
       OR EXISTS (SELECT FROM pg_replication_slots
                  WHERE slot_name::text = relay.slot AND database = current_database() AND active) AS is_running
FROM pgoutbox.relay
LEFT JOIN pgoutbox.relay AS state ON state.slot = relay.slot || '/state' AND starts_with(state.slot, $1),
LATERAL (SELECT to_jsonb(state) -> 'resend' -> 'shard' AS shard) AS stored
WHERE coalesce(shard ->> 'set', relay.slot) = $1
ORDER BY relay.slot";

#[derive(Clone, Debug, Deserialize)]
pub struct Member {
    pub slot: String,
    /// The relay's index in its set, and the set's size (`of`). It is `None` for a relay that has
    /// never been sharded.
    shard: Option<Membership>,
    /// Whether a process holds the member's slot or polling lease.
    pub is_running: bool,
}

/// All stored members of a set, including the pending ones.
#[derive(Clone, Debug, Default)]
pub struct Members(pub Vec<Member>);

/// The state of a set, as `/status` shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct SetStatus {
    /// The number of shards.
    pub of: u32,
    /// The indexes of the shards without a running relay. It is always empty for a set of one.
    pub inactive: Vec<u32>,
    /// The number of shards that an unfinished `reshard` is changing to, if there is one.
    pub resharding_to: Option<u32>,
}

impl Member {
    pub fn shard(&self) -> Shard {
        self.shard.as_ref().map_or(Shard::UNSHARDED, |it| Shard { index: it.index, count: it.of })
    }

    pub fn is_pending(&self) -> bool {
        self.shard.as_ref().is_some_and(|it| it.is_pending)
    }
}

impl Members {
    /// Reads the members of `set`, which is the slot name in their common configuration.
    #[boxed]
    pub async fn read(session: &SqlSession, set: &str) -> Result<Self, Failure> {
        if table_state(session, "relay", /* required_columns */ &[]).await? == TableState::Missing {
            return Ok(Self::default());
        }
        session.read("reading `pgoutbox.relay`", MEMBERS_SQL, &[&set]).await.map(Self)
    }

    /// Returns an SQL expression for the members of `set` as a JSON array.
    pub(crate) fn json_sql(set: &str) -> String {
        let select = MEMBERS_SQL.replace("$1", &literal(set));
        format!(
            "(SELECT coalesce(json_agg(members ORDER BY slot), '[]')::text FROM ({select}) AS members)"
        )
    }

    /// Returns the number of shards that the outbox is divided into now, or `None` if the set has
    /// no members except pending ones.
    pub fn count(&self) -> Option<u32> {
        self.0.iter().filter(|it| !it.is_pending()).map(|it| it.shard().count).max()
    }

    /// Returns the number of shards after the handover, or `None` if no shard is pending.
    pub fn pending_count(&self) -> Option<u32> {
        self.0.iter().find(|it| it.is_pending()).map(|it| it.shard().count)
    }

    /// Returns the previous set, if its slots and publications remain to be dropped.
    pub fn replaced(&self) -> Option<ReplacedSet> {
        self.0.iter().find_map(|it| it.shard.as_ref()?.replaces)
    }

    pub fn get(&self, shard: Shard) -> Option<&Member> {
        self.0.iter().find(|it| it.shard() == shard)
    }

    /// Summarizes the set. Returns `None` if there is at most one shard and no unfinished reshard.
    pub fn status(&self) -> Option<SetStatus> {
        let shard_count = self.count()?;
        let is_inactive = |shard: &Shard| {
            shard_count > 1 && self.get(*shard).is_none_or(|member| !member.is_running)
        };
        let inactive =
            Shard::all(shard_count).filter(is_inactive).map(|shard| shard.index).collect();

        let resharding_to = match self.pending_count() {
            // The handover is done, but the previous set remains to be dropped.
            None if self.replaced().is_some() => Some(shard_count),
            pending_count => pending_count,
        };
        let is_sharded = shard_count > 1 || resharding_to.is_some();
        is_sharded.then_some(SetStatus { of: shard_count, inactive, resharding_to })
    }
}

impl SetStatus {
    /// Describes the inactive shards and the fix, if there are any.
    pub fn inactive_shards_advice(&self) -> Option<Advice> {
        let first = self.inactive.first()?;
        let shard_count = self.of;
        let indexes: Vec<_> = self.inactive.iter().map(u32::to_string).collect();
        Some(Advice {
            cause: format!("no relay is running for shard {} of {shard_count}", indexes.join(", ")),
            fix: format!("start each one, as in `{RUN} --shard {first}`"),
        })
    }

    /// Describes the unfinished reshard and the fix, if there is one. It can be canceled only
    /// before the handover.
    pub fn unfinished_reshard(&self) -> Option<Advice> {
        let target_count = self.resharding_to?;
        let shard_count = self.of;
        let cancel = format!(", or cancel it with `{RESHARD} --url ADMIN --to {shard_count}`");
        Some(Advice {
            cause: format!(
                "the reshard to {target_count} is unfinished, so unused slots may retain WAL"
            ),
            fix: format!(
                "unless it is still running: `{RESHARD} --url ADMIN --to {target_count}`{}",
                if target_count == shard_count { "" } else { &cancel }
            ),
        })
    }
}
