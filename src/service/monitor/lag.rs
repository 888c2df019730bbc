//! Reads how far a Cassandra group's stored cursor is behind, not counting the configured delay.

use std::convert::Infallible;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cassandra::offset::ago;
use crate::cassandra::preflight::Connected;
use crate::config::{CassandraConfig, Config};
use crate::postgres::monitor::SlotReport;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;

#[derive(Debug)]
pub struct LagMonitor {
    pub(super) reports: watch::Receiver<SlotReport>,
    _task: JoinSet<()>,
}

impl LagMonitor {
    pub(super) fn start(config: &Config, cassandra: &CassandraConfig) -> Self {
        let (config, cassandra, mut task) = (config.clone(), cassandra.clone(), JoinSet::new());
        let (sender, reports) = watch::channel(SlotReport::default());
        task.spawn(async move {
            loop {
                let Err(failure) = Box::pin(watch(&config, &cassandra, &sender)).await;
                sender.send_modify(|report| report.failure = Some(failure.to_string()));
                sleep(config.monitor.interval).await;
            }
        });
        Self { reports, _task: task }
    }
}

async fn watch(
    config: &Config,
    cassandra: &CassandraConfig,
    reports: &watch::Sender<SlotReport>,
) -> Result<Infallible, Failure> {
    let connected = Connected::open(config, cassandra).await?;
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
        reports.send_replace(SlotReport {
            looked_at: Some(Timestamp::now()),
            lag_seconds,
            ..SlotReport::default()
        });
        sleep(config.monitor.interval).await;
    }
}
