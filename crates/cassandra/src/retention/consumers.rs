//! Finds out whether any consumer still needs the rows of a minute, before retention deletes them.
//!
//! A consumer is either a relay of a registered group, or another application. Such an application
//! is known only by the offsets that it commits to the lock table.

use std::collections::BTreeMap;

use pgoutbox_config::Shard;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;

use crate::offset::{Cursor, Offset};
use crate::outbox::RowId;
use crate::preflight::GroupConnection;
use crate::scan::Chunk;
use crate::store::lease::LeaseRow;
use crate::store::locks::LockTable;
use crate::store::progress::TopicProgress;
use crate::store::registry::TopicStart;
use crate::store::requests::{ResendRequest, SweepRequest};
use crate::store::sent::SentLog;
use crate::store::table::StatePartition;

/// The reason why the rows of one minute cannot be deleted yet.
#[derive(Debug)]
pub struct KeptMinute {
    /// Who needs the rows, as a phrase that completes "held back by".
    pub by: String,
    /// How many rows they need.
    pub rows: u64,
    pub fix: String,
}

/// All consumers of one topic, each with the number of rows that it still needs.
pub(super) struct Consumers {
    topic: String,
    relays: Vec<RelayNeeds>,
    /// The groups of other applications, by name.
    external_groups: BTreeMap<String, ExternalNeeds>,
    locks: LockTable,
}

/// The progress of one relay, and the rows that it still needs, counted by reason.
struct RelayNeeds {
    group: String,
    shard: Shard,
    /// Where the group began to read. It never needs the rows up to each partition's floor.
    start: TopicStart,
    /// The relay's partition of the state table, in which sweep requests are stored.
    state: StatePartition,
    sent: SentLog,
    cursor: Cursor,
    /// The position up to which all sweeps are complete.
    swept: Cursor,
    /// The position at which the relay's unfinished resend starts, if it has one.
    resend_from: Option<Cursor>,
    /// Rows in a minute that the cursor has not left yet.
    unread: u64,
    /// Rows behind the cursor that are missing from the sent log.
    late: u64,
    /// Rows in a minute that still awaits a sweep.
    unswept: u64,
    /// Rows that the unfinished resend may read.
    awaiting_resend: u64,
}

/// The progress of another application's group, and the number of rows that it has not read.
#[derive(Default)]
struct ExternalNeeds {
    /// The committed offset by partition, or `None` if the group has not committed one.
    offsets: BTreeMap<u32, Option<Offset>>,
    unread: u64,
}

impl Consumers {
    /// Reads the progress of every consumer of `topic`. All counts start at zero.
    pub(super) async fn read(
        GroupConnection { outbox, registry, .. }: &GroupConnection,
        topic: &str,
    ) -> Result<Self, Failure> {
        let mut relays = Vec::new();
        let config = &outbox.config;
        for group in registry.groups().await? {
            // If our own group has not registered the topic yet, it needs all of its rows.
            let default_start = (group.name == config.group).then(TopicStart::default);
            let Some(start) = group.topics.get(topic).cloned().or(default_start) else { continue };
            for (index, state) in (0..).zip(registry.relay_states(&group)) {
                let progress = LeaseRow::read(&state).await?.map_or_default(|row| row.progress);
                let resend = ResendRequest::read_unfinished(&state, &progress).await?;
                relays.push(RelayNeeds {
                    group: group.name.clone(),
                    shard: Shard { index, count: group.shards },
                    start: start.clone(),
                    sent: SentLog::new(&state, config),
                    state,
                    cursor: progress.topics.get(topic).map_or_default(|it| it.cursor),
                    resend_from: resend.and_then(|it| it.from.get(topic).copied()),
                    unread: 0,
                    late: 0,
                    unswept: 0,
                    swept: progress.topics.get(topic).map_or_default(TopicProgress::swept_up_to),
                    awaiting_resend: 0,
                });
            }
        }

        // Every group in the lock table that has none of these relays belongs to another
        // application.
        let locks = LockTable::new(outbox);
        let mut others = BTreeMap::<_, ExternalNeeds>::new();
        for lock in locks.all().await? {
            if lock.topic == topic && relays.iter().all(|relay| relay.group != lock.group) {
                others.entry(lock.group).or_default().offsets.insert(lock.partition, lock.offset);
            }
        }
        if relays.is_empty() {
            return Err(crate::store::registry::missing_state_failure(&config.group));
        }
        Ok(Self { topic: topic.to_owned(), relays, external_groups: others, locks })
    }

    /// Counts the rows of `chunk`, which all belong to one minute, that each consumer still needs.
    pub(super) async fn count_needed_rows(&mut self, chunk: &Chunk) -> Result<(), Failure> {
        let count = |is_needed: &dyn Fn(RowId) -> bool| {
            chunk.rows.iter().filter(|row| is_needed(row.id)).count() as u64
        };
        for relay in &mut self.relays {
            let must_deliver = |id: RowId| {
                relay.shard.owns_partition(id.partition)
                    && id.offset > relay.start.floor(id.partition)
            };
            // The sent log counts only once the cursor has left the minute. Until then, even a
            // logged row is read again after a crash.
            if relay.cursor.minute <= chunk.minute {
                relay.unread += count(&must_deliver);
            } else {
                relay.late +=
                    relay.sent.unrecorded_in_chunk(&self.topic, chunk, must_deliver).await?.len()
                        as u64;
            }
            // A sweep that finds a late row also resends the later rows of its key, so those must
            // still exist.
            if relay.swept.minute <= chunk.minute {
                relay.unswept += count(&must_deliver);
            }
            if relay.resend_from.is_some_and(|from| from.minute <= chunk.minute) {
                relay.awaiting_resend += chunk.rows.len() as u64;
            }
        }

        for group in self.external_groups.values_mut() {
            let is_unread = |id: RowId| {
                let committed = group.offsets.get(&id.partition).copied().flatten();
                committed.is_none_or(|committed| committed < id.offset)
            };
            let unread = count(&is_unread);
            group.unread += unread;
        }
        Ok(())
    }

    /// Describes the first consumer that needs any of the counted rows. Returns `None` if they can
    /// all be deleted.
    pub(super) fn reason_to_keep(&self) -> Option<KeptMinute> {
        let keep_if_any =
            |rows: u64, by: String, fix: String| (rows > 0).then_some(KeptMinute { by, rows, fix });
        let kept_for_relay =
            |RelayNeeds { group, unread, late, unswept, awaiting_resend, .. }: &RelayNeeds| {
                let run_fix = "run its relays, or drop the group with its own configuration";
                keep_if_any(
                    *unread,
                    format!("group `{group}`, which has not read them"),
                    run_fix.to_owned(),
                )
                .or(keep_if_any(
                    *late,
                    format!("group `{group}`, whose sweeps have missed them"),
                    "its relay sweeps again after each cleaning; then clean again".to_owned(),
                ))
                .or(keep_if_any(
                    *unswept,
                    format!("group `{group}`, whose last sweep is pending"),
                    "keep its relays running".to_owned(),
                ))
                .or(keep_if_any(
                    *awaiting_resend,
                    format!("a resend of group `{group}`"),
                    "wait for it to end".to_owned(),
                ))
            };

        let kept_for_external =
            |(group, ExternalNeeds { offsets, unread }): (&String, &ExternalNeeds)| {
                let delete = self.locks.delete_statement(
                    group,
                    &self.topic,
                    &offsets.keys().copied().collect::<Vec<_>>(),
                );
                let by =
                    format!("group `{group}` in `{}`, which has not read them", self.locks.name);
                keep_if_any(
                    *unread,
                    by,
                    format!("run its consumers; if it is no longer needed: `{delete}`"),
                )
            };
        self.relays
            .iter()
            .find_map(kept_for_relay)
            .or_else(|| self.external_groups.iter().find_map(kept_for_external))
    }

    /// Asks each relay that has late rows to sweep the period between `from` and `to`.
    pub(super) async fn request_sweeps(&self, from: Cursor, to: Cursor) -> Result<(), Failure> {
        for relay in self.relays.iter().filter(|relay| relay.late > 0) {
            SweepRequest { asked_at: Timestamp::now(), from, to }
                .store(&relay.state, &self.topic)
                .await?;
        }
        Ok(())
    }

    /// Deletes a minute from the sent log of every relay.
    pub(super) async fn delete_sent_logs(&self, minute: i64) -> Result<(), Failure> {
        for relay in &self.relays {
            relay.sent.delete(&self.topic, minute).await?;
        }
        Ok(())
    }
}
