//! Tests that requests shrink until they cross a slow path, and grow again when it is fast.

use std::time::Duration;

use pgoutbox_config::Secret;
use tokio::time::Instant;

use super::fixture::{Fixture, Partition};
use crate::sink::kafka_sink::broker::Broker;

const EVENT_BYTES: usize = 4_000;
/// A request of the default size takes more than twice the socket timeout at this rate.
const SLOW_BYTES_PER_SECOND: u32 = 200_000;
const SOCKET_TIMEOUT_MS: &str = "2000";
/// This exceeds the lowered limit, but crosses the slow path in time.
const LARGE_EVENT_BYTES: usize = 50_000;

#[tokio::test(flavor = "multi_thread")]
async fn requests_shrink_on_a_slow_path_and_grow_again() {
    let partitions = Partition::create(&Broker::shared(), 2, &[]).await;
    let mut fixture = Fixture::start(&partitions, |config, _| {
        config.properties.insert("socket.timeout.ms".to_owned(), Secret::new(SOCKET_TIMEOUT_MS));
    })
    .await;

    // The backlog waits behind a full connection, so that it leaves in requests of the full size.
    fixture.fill_connection().await;
    fixture.proxy.faults().request_bytes_per_second = Some(SLOW_BYTES_PER_SECOND);
    push_backlog(&mut fixture, &partitions);
    fixture.push(&partitions[0], LARGE_EVENT_BYTES);
    fixture.proxy.release_responses();
    fixture.driver.run_until_settled().await;
    assert!(fixture.driver.resets > 0, "smaller requests need new producers");
    assert!(fixture.driver.poison.is_empty(), "{:?}", fixture.driver.poison);

    // The latency only keeps the volume of the test small.
    fixture.proxy.faults().request_bytes_per_second = None;
    fixture.proxy.faults().produce_latency = Duration::from_millis(20);
    fixture.proxy.reset_counts();
    let deadline = Instant::now() + Duration::from_secs(60);
    while fixture.proxy.produced().max_request_bytes <= LARGE_EVENT_BYTES {
        assert!(Instant::now() < deadline, "{:?}", fixture.proxy.produced());
        push_backlog(&mut fixture, &partitions);
        fixture.driver.run_until_settled().await;
    }
    fixture.stop_and_assert_delivered("a slow path").await;
}

/// Gives the sink a little more than one request of the default size holds.
fn push_backlog(fixture: &mut Fixture, partitions: &[Partition]) {
    for _ in 0..150 {
        fixture.push_to_each(partitions, EVENT_BYTES);
    }
}
