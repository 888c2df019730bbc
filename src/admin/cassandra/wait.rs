//! `pgoutbox wait`: compares each shard's stored cursors with the time of the call.

use super::ParkedEvents;
use crate::admin::wait::{DeliveryTarget, undeliverable};
use crate::cassandra::offset::Cursor;
use crate::cassandra::preflight::Connected;
use crate::cassandra::store::table::StatePartition;
use crate::config::{CassandraConfig, Config};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::show_duration;
use crate::relay::parked::{Fate, ParkedFilter};

/// The rows whose offsets precede a moment.
pub(in crate::admin) struct WrittenRows {
    time: Timestamp,
    connected: Connected,
    shards: Vec<StatePartition>,
}

impl WrittenRows {
    pub(in crate::admin) async fn until_now(
        config: &Config,
        cassandra: &CassandraConfig,
    ) -> Result<Self, Failure> {
        let time = Timestamp::now();
        let connected = Connected::open(cassandra).await?;
        let shards = match config.shard_flag {
            Some(_) => vec![connected.relay()],
            None => connected.registry.relays(&connected.group),
        };
        Ok(Self { time, connected, shards })
    }
}

impl DeliveryTarget for WrittenRows {
    async fn obstacle(&mut self) -> Result<Option<String>, Failure> {
        let end = Cursor::at(self.time);
        let mut obstacle = None;
        let cassandra = &self.connected.outbox.config;
        for relay in &self.shards {
            let topics = self.connected.lease(relay).await?.progress.topics;
            let is_behind = |name: &&String| topics.get(*name).is_none_or(|it| it.cursor < end);
            let delay = show_duration(cassandra.delay);
            let behind = cassandra.topics.iter().find(is_behind);
            obstacle = obstacle.or(behind.map(|name| format!("topic `{name}` is not delivered up to {}; the relay reads it with a delay of {delay}", self.time)));
            // After the cursors, which pass an event only once it is delivered or stored.
            let all = ParkedFilter { all: true, ..ParkedFilter::default() };
            let stored = ParkedEvents::of(relay, cassandra).await?;
            let mut parked =
                stored.find(&all, &[Fate::Parked, Fate::Halted, Fate::Dead], None, usize::MAX);
            parked.retain(|it| it.committed_at <= self.time);
            if let Some(first) = parked.first() {
                return Err(undeliverable(parked.len() as u64, &first.id, first.reason.as_deref()));
            }
        }
        self.connected.unread().await?.and_then(|it| it.failure()).map_or(Ok(obstacle), Err)
    }
}
