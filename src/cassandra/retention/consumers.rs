//! Everyone who may still need a topic's rows: the registered relays, and other groups in the lock table.

use std::collections::BTreeMap;

use crate::cassandra::offset::{Cursor, Offset};
use crate::cassandra::outbox::RowId;
use crate::cassandra::preflight::Connected;
use crate::cassandra::scan::Chunk;
use crate::cassandra::store::lease::LeaseRow;
use crate::cassandra::store::locks::LockTable;
use crate::cassandra::store::progress::TopicProgress;
use crate::cassandra::store::registry::Start;
use crate::cassandra::store::requests::{ResendRequest, SweepRequest};
use crate::cassandra::store::sent::SentLog;
use crate::cassandra::store::table::StatePartition;
use crate::config::Shard;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;

/// Rows of one minute that must stay.
#[derive(Debug)]
pub struct Held {
    pub by: String,
    pub rows: u64,
    pub fix: String,
}

pub(super) struct Consumers {
    topic: String,
    relays: Vec<RelayNeeds>,
    /// By group.
    others: BTreeMap<String, OtherNeeds>,
    locks: LockTable,
}

struct RelayNeeds {
    group: String,
    shard: Shard,
    start: Start,
    state: StatePartition,
    sent: SentLog,
    cursor: Cursor,
    swept: Cursor,
    /// Where an open resend starts.
    resend: Option<Cursor>,
    unread: u64,
    late: u64,
    unswept: u64,
    resent: u64,
}

#[derive(Default)]
struct OtherNeeds {
    /// By partition.
    offsets: BTreeMap<u32, Option<Offset>>,
    unread: u64,
}

impl Consumers {
    pub(super) async fn read(
        Connected { outbox, registry, .. }: &Connected,
        topic: &str,
    ) -> Result<Self, Failure> {
        let mut relays = Vec::new();
        let config = &outbox.config;
        for group in registry.groups().await? {
            // The configured group needs a topic that it has yet to register.
            let unregistered = (group.name == config.group).then(Start::default);
            let Some(start) = group.topics.get(topic).cloned().or(unregistered) else { continue };
            for (index, state) in (0..).zip(registry.relays(&group)) {
                let progress =
                    LeaseRow::read(&state).await?.map(|row| row.progress).unwrap_or_default();
                let resend = ResendRequest::read_open(&state, &progress).await?;
                relays.push(RelayNeeds {
                    group: group.name.clone(),
                    shard: Shard { index, of: group.shards },
                    start: start.clone(),
                    sent: SentLog::new(&state, config),
                    state,
                    cursor: progress.topics.get(topic).map(|it| it.cursor).unwrap_or_default(),
                    resend: resend.and_then(|it| it.from.get(topic).copied()),
                    unread: 0,
                    late: 0,
                    unswept: 0,
                    swept: progress.topics.get(topic).map(TopicProgress::swept).unwrap_or_default(),
                    resent: 0,
                });
            }
        }
        let locks = LockTable::new(outbox);
        let mut others = BTreeMap::<_, OtherNeeds>::new();
        for lock in locks.all().await? {
            if lock.topic == topic && relays.iter().all(|relay| relay.group != lock.group) {
                others.entry(lock.group).or_default().offsets.insert(lock.partition, lock.offset);
            }
        }
        if relays.is_empty() {
            return Err(crate::cassandra::store::registry::no_state(&config.group));
        }
        Ok(Self { topic: topic.to_owned(), relays, others, locks })
    }

    /// Counts the rows that each consumer still needs.
    pub(super) async fn see(&mut self, chunk: &Chunk) -> Result<(), Failure> {
        let count = |is_needed: &dyn Fn(RowId) -> bool| {
            chunk.rows.iter().filter(|row| is_needed(row.id)).count() as u64
        };
        for relay in &mut self.relays {
            let is_owed = |id: RowId| {
                relay.shard.has(id.partition) && id.offset > relay.start.floor(id.partition)
            };
            // A row can be recorded before the cursor has passed it, and is then read again after a crash.
            if relay.cursor.minute <= chunk.minute {
                relay.unread += count(&is_owed);
            } else {
                relay.late += relay.sent.missing(&self.topic, chunk, is_owed).await?.len() as u64;
            }
            // A late row must find the later rows of its key.
            relay.unswept += count(&|id| relay.swept.minute <= chunk.minute && is_owed(id));
            relay.resent +=
                count(&|_| relay.resend.is_some_and(|from| from.minute <= chunk.minute));
        }
        for other in self.others.values_mut() {
            other.unread +=
                count(&|id| other.offsets.get(&id.partition).copied().flatten() < Some(id.offset));
        }
        Ok(())
    }

    /// The first consumer that needs a row.
    pub(super) fn held(&self) -> Option<Held> {
        let held =
            |rows: u64, by: String, fix: String| (rows > 0).then_some(Held { by, rows, fix });
        let of_relay = |RelayNeeds { group, unread, late, unswept, resent, .. }: &RelayNeeds| {
            let run = "run its relays, or drop the group with its own configuration";
            held(*unread, format!("group `{group}`, which has not read them"), run.to_owned())
                .or(held(
                    *late,
                    format!("group `{group}`, whose sweeps have missed them"),
                    "its relay sweeps again after each cleaning; then clean again".to_owned(),
                ))
                .or(held(
                    *unswept,
                    format!("group `{group}`, whose last sweep is pending"),
                    "keep its relays running".to_owned(),
                ))
                .or(held(
                    *resent,
                    format!("a resend of group `{group}`"),
                    "wait for it to end".to_owned(),
                ))
        };
        let of_other = |(group, OtherNeeds { offsets, unread }): (&String, &OtherNeeds)| {
            let delete = self.locks.delete_statement(
                group,
                &self.topic,
                &offsets.keys().copied().collect::<Vec<_>>(),
            );
            let by = format!("group `{group}` in `{}`, which has not read them", self.locks.name);
            held(*unread, by, format!("run its consumers; if it is no longer needed: `{delete}`"))
        };
        self.relays.iter().find_map(of_relay).or_else(|| self.others.iter().find_map(of_other))
    }

    /// Asks the relays that have missed a row to search the period.
    pub(super) async fn request_sweeps(&self, from: Cursor, to: Cursor) -> Result<(), Failure> {
        for relay in self.relays.iter().filter(|relay| relay.late > 0) {
            SweepRequest { asked_at: Timestamp::now(), from, to }
                .store(&relay.state, &self.topic)
                .await?;
        }
        Ok(())
    }

    /// Deletes the sent records of a minute.
    pub(super) async fn forget(&self, minute: i64) -> Result<(), Failure> {
        for relay in &self.relays {
            relay.sent.delete(&self.topic, minute).await?;
        }
        Ok(())
    }
}
