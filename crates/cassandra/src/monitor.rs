//! Measures the lag of a Cassandra relay, for the service's status and metrics.
//!
//! The lag is the age of the oldest of the topics' stored cursors, minus the configured `delay` by
//! which the relay deliberately stays behind. Each sample also rereads the stored token.

use std::convert::Infallible;
use std::time::Duration;

use pgoutbox_config::CassandraConfig;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::instances::InstanceChannel;
use pgoutbox_report::lag::LagReport;
use tokio::time::sleep;

use super::offset::ago;
use super::preflight::GroupConnection;
use super::store::token;

/// Calls `publish` with a report every `interval`, and never returns. After a failure, it repeats
/// the last values with the error.
pub async fn run(
    config: CassandraConfig,
    interval: Duration,
    instances: InstanceChannel,
    publish: impl Fn(LagReport) + Sync,
) {
    let mut latest = LagReport::default();
    loop {
        let Err(failure) =
            Box::pin(report_until_failure(&config, interval, &instances, &mut latest, &publish))
                .await;
        publish(LagReport { failure: Some(failure.to_string()), ..latest.clone() });
        sleep(interval).await;
    }
}

/// Connects, and then reports the lag until a query fails. It keeps the last successful report in
/// `latest`.
async fn report_until_failure(
    cassandra: &CassandraConfig,
    interval: Duration,
    instances: &InstanceChannel,
    latest: &mut LagReport,
    publish: &impl Fn(LagReport),
) -> Result<Infallible, Failure> {
    let connected = GroupConnection::open(cassandra).await?;
    loop {
        // For a topic without progress, the cursor is the starting point that is registered for the
        // group.
        let lease_row = connected.read_lease(&connected.own_state()).await?;
        // This follows the read of the lease, which fails once the group is dropped.
        let token = token::read_or_create(&connected.registry, &connected.group).await?;
        instances.set_stored_token(token);

        let cursor = |topic: &String| match lease_row.progress.topics.get(topic) {
            Some(progress) => Some(progress.cursor),
            None => connected.group.topics.get(topic).map(|start| start.cursor),
        };
        let oldest = cassandra.topics.iter().filter_map(cursor).min();
        let lag_seconds = oldest.map(|cursor| ago(cassandra.delay).seconds_since(cursor.time()));

        let unread = connected.last_audit_result().await?.map(|it| it.status());
        *latest =
            LagReport { unread, looked_at: Some(Timestamp::now()), failure: None, lag_seconds };
        publish(latest.clone());
        sleep(interval).await;
    }
}
