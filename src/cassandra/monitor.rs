//! Reads how far a Cassandra group's stored cursor is behind, not counting the configured delay.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::sleep;

use super::offset::ago;
use super::preflight::Connected;
use crate::config::CassandraConfig;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::report::lag::LagReport;

/// Publishes a report every `interval`, and never returns.
pub async fn run(config: CassandraConfig, interval: Duration, publish: impl Fn(LagReport) + Sync) {
    let mut latest = LagReport::default();
    loop {
        let Err(failure) = Box::pin(watch(&config, interval, &mut latest, &publish)).await;
        publish(LagReport { failure: Some(failure.to_string()), ..latest.clone() });
        sleep(interval).await;
    }
}

async fn watch(
    cassandra: &CassandraConfig,
    interval: Duration,
    latest: &mut LagReport,
    publish: &impl Fn(LagReport),
) -> Result<Infallible, Failure> {
    let connected = Connected::open(cassandra).await?;
    loop {
        let topics = connected.lease(&connected.relay()).await?.progress.topics;
        let cursor = |name: &String| {
            topics.get(name).map(|it| it.cursor).or(connected
                .group
                .topics
                .get(name)
                .map(|it| it.cursor))
        };
        let oldest = cassandra.topics.iter().filter_map(cursor).min();
        let lag_seconds = oldest.map(|cursor| ago(cassandra.delay).seconds_since(cursor.time()));
        let unread = connected.unread().await?.map(|it| it.status());
        *latest =
            LagReport { unread, looked_at: Some(Timestamp::now()), failure: None, lag_seconds };
        publish(latest.clone());
        sleep(interval).await;
    }
}
