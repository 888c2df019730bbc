//! The stored members of a set of shards. An ordinary relay is a set of one.

use serde::{Deserialize, Serialize};

use super::state::{Membership, ReplacedSet};
use crate::config::Shard;
use crate::postgres::client::SqlSession;
use crate::postgres::store::schema::{TableState, table_state};
use crate::primitives::advice::{Advice, RESHARD, RUN};
use crate::primitives::failure::Failure;

// By way of JSON, because the columns depend on the format.
const MEMBERS: &str = "\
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
    shard: Option<Membership>,
    /// A process holds its slot or its lease.
    pub is_running: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Members(pub Vec<Member>);

/// The state of a set, as `/status` shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct SetStatus {
    pub of: u32,
    /// The shards without a running relay, if there are several.
    pub inactive: Vec<u32>,
    /// The count for which `reshard` must be run to its end.
    pub resharding_to: Option<u32>,
}

impl Member {
    pub fn shard(&self) -> Shard {
        self.shard.as_ref().map_or(Shard::WHOLE, |it| Shard { index: it.index, of: it.of })
    }

    pub fn is_pending(&self) -> bool {
        self.shard.as_ref().is_some_and(|it| it.is_pending)
    }
}

impl Members {
    pub async fn read(session: &SqlSession, set: &str) -> Result<Self, Failure> {
        if table_state(session, "relay", &[]).await? == TableState::Missing {
            return Ok(Self::default());
        }
        session.read("reading `pgoutbox.relay`", MEMBERS, &[&set]).await.map(Self)
    }

    /// The number of shards that relay the outbox now.
    pub fn count(&self) -> Option<u32> {
        self.0.iter().filter(|it| !it.is_pending()).map(|it| it.shard().of).max()
    }

    /// The number of shards that wait for the handover.
    pub fn pending_count(&self) -> Option<u32> {
        self.0.iter().find(|it| it.is_pending()).map(|it| it.shard().of)
    }

    /// The previous set, if its objects remain to be dropped.
    pub fn replaced(&self) -> Option<ReplacedSet> {
        self.0.iter().find_map(|it| it.shard.as_ref()?.replaces)
    }

    pub fn get(&self, shard: Shard) -> Option<&Member> {
        self.0.iter().find(|it| it.shard() == shard)
    }

    /// `None` for an ordinary relay without a reshard.
    pub fn status(&self) -> Option<SetStatus> {
        let of = self.count()?;
        let is_inactive = |it: &Shard| of > 1 && self.get(*it).is_none_or(|it| !it.is_running);
        let inactive = Shard::all(of).filter(is_inactive).map(|it| it.index).collect();
        let resharding_to = self.pending_count().or(self.replaced().map(|_| of));
        (of > 1 || resharding_to.is_some()).then_some(SetStatus { of, inactive, resharding_to })
    }
}

impl SetStatus {
    /// The inactive shards in words, with the fix.
    pub fn inactivity(&self) -> Option<Advice> {
        let first = self.inactive.first()?;
        let of = self.of;
        let indexes: Vec<_> = self.inactive.iter().map(u32::to_string).collect();
        Some(Advice {
            cause: format!("no relay is running for shard {} of {of}", indexes.join(", ")),
            fix: format!("start each one, as in `{RUN} --shard {first}`"),
        })
    }

    /// The same for an unfinished reshard.
    pub fn unfinished_reshard(&self) -> Option<Advice> {
        let to = self.resharding_to?;
        let of = self.of;
        let cancel = format!(", or cancel it with `{RESHARD} --url ADMIN --to {of}`");
        Some(Advice {
            cause: format!("the reshard to {to} is unfinished, so unused slots may retain WAL"),
            fix: format!(
                "unless it is still running: `{RESHARD} --url ADMIN --to {to}`{}",
                if to == of { "" } else { &cancel }
            ),
        })
    }
}
