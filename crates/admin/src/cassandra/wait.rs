//! Implements `pgoutbox wait` for Cassandra, which waits until the rows written before the command
//! are delivered.
//!
//! The wait is over once every shard's cursors have passed the start of the command, and no earlier
//! event is parked.

use pgoutbox_cassandra::offset::Cursor;
use pgoutbox_cassandra::preflight::GroupConnection;
use pgoutbox_cassandra::store::table::StatePartition;
use pgoutbox_config::{CassandraConfig, Config};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::show_duration;
use pgoutbox_relay::parked::{ParkedFilter, ParkedState};

use super::ParkedEvents;
use crate::wait::{AwaitedEvents, undeliverable};

/// The rows to wait for: those that were written up to `time`.
pub(crate) struct WrittenRows {
    time: Timestamp,
    connection: GroupConnection,
    /// The stored state of each shard to wait for.
    shards: Vec<StatePartition>,
}

impl WrittenRows {
    /// Selects the rows written so far, of the shard that `--shard` names or else of all shards.
    pub(crate) async fn until_now(
        config: &Config,
        cassandra: &CassandraConfig,
    ) -> Result<Self, Failure> {
        let time = Timestamp::now();
        let connection = GroupConnection::open(cassandra).await?;
        let shards = match config.shard_flag {
            Some(_) => vec![connection.own_state()],
            None => connection.registry.relay_states(&connection.group),
        };
        Ok(Self { time, connection, shards })
    }
}

impl AwaitedEvents for WrittenRows {
    /// Returns why the wait must continue, or `None` if all rows are delivered. Fails if waiting
    /// cannot help.
    async fn obstacle(&mut self) -> Result<Option<String>, Failure> {
        let end = Cursor::at(self.time);
        let mut obstacle = None;
        let cassandra = &self.connection.outbox.config;
        for shard in &self.shards {
            let topics = self.connection.read_lease(shard).await?.progress.topics;
            let is_behind =
                |name: &&String| topics.get(*name).is_none_or(|topic| topic.cursor < end);
            // The relay reads rows only once they are this old, so that slow writes have time to
            // arrive.
            let delay = show_duration(cassandra.delay);
            let behind = cassandra.topics.iter().find(is_behind);
            if obstacle.is_none()
                && let Some(name) = behind
            {
                obstacle = Some(format!(
                    "topic `{name}` is not delivered up to {}; the relay reads it with a delay of {delay}",
                    self.time
                ));
            }

            // Parked events are read after the cursors. A cursor passes an event only once it is
            // delivered or parked, so this order misses none.
            let all = ParkedFilter { all: true, ..ParkedFilter::default() };
            let stored = ParkedEvents::read_shard(shard, cassandra).await?;
            let undelivered_states = [ParkedState::Parked, ParkedState::Halted, ParkedState::Dead];
            let start_after = None;
            let limit = usize::MAX;
            let mut parked = stored.find(&all, &undelivered_states, start_after, limit);
            parked.retain(|it| it.committed_at <= self.time);
            if let Some(first) = parked.first() {
                return Err(undeliverable(parked.len() as u64, &first.id, first.reason.as_deref()));
            }
        }

        // Fail if the last audit has found stray rows. The relay does not read those, so waiting
        // would not deliver them.
        let last_audit = self.connection.last_audit_result().await?;
        if let Some(failure) = last_audit.and_then(|unread| unread.failure()) {
            return Err(failure);
        }
        Ok(obstacle)
    }
}
