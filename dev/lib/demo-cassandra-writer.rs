//! Acts as the application in `make demo-cassandra`, and writes events to the outbox as
//! docs/cassandra.md describes.
//!
//! The arguments are `NODE SECONDS`: a Cassandra node's address, and how long to write. The program
//! creates the keyspace, and prints the offset, key and value of each inserted row. With 0 seconds,
//! it only creates the keyspace.
//!
//! A row's *offset* is a `timeuuid` that orders the events, and its *bucket* is the UTC minute of
//! that offset.

use std::error::Error;
use std::io::{Write as _, stdout};
use std::time::Duration;

use scylla::client::session_builder::SessionBuilder;
use scylla::statement::Consistency;
use scylla::value::CqlTimeuuid;
use time::OffsetDateTime;
use tokio::time::Instant;

const CREATE_KEYSPACE: &str = "CREATE KEYSPACE IF NOT EXISTS shop
    WITH replication = {'class': 'NetworkTopologyStrategy', 'dc1': 1}";
const INSERT: &str = "INSERT INTO shop.outbox_events (topic, partition_id, bucket, offset, key, value, payload_version)
    VALUES ('orders', ?, ?, ?, ?, ?, 1)";
const PARTITIONS: u32 = 4;
/// The number of shop orders, each of which is one ordering key.
const ORDERS: u32 = 50;
/// The Unix epoch as a UUID timestamp, which counts ticks of 100 ns since 1582-10-15.
const UNIX_EPOCH: u64 = 0x01B2_1DD2_1381_4000;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [node, seconds] = &arguments[..] else { return Err("usage: NODE SECONDS".into()) };
    let session = Box::pin(SessionBuilder::new().known_node(node).build()).await?;
    Box::pin(session.query_unpaged(CREATE_KEYSPACE, ())).await?;
    let end = Instant::now() + Duration::from_secs(seconds.parse()?);
    if Instant::now() >= end {
        return Ok(());
    }

    let mut insert = Box::pin(session.prepare(INSERT)).await?;
    insert.set_consistency(Consistency::LocalQuorum);
    let mut sequence: u32 = 0;
    while Instant::now() < end {
        sequence += 1;
        let now = OffsetDateTime::now_utc();
        let order = sequence % ORDERS;
        let key = format!("ord-{order}");
        let value = format!(r#"{{"sequence": {sequence}}}"#);
        let bucket = format!("{}T{:02}:{:02}", now.date(), now.hour(), now.minute());
        let partition = (order % PARTITIONS).cast_signed();
        let offset = timeuuid(now)?;

        Box::pin(session.execute_unpaged(
            &insert,
            (partition, bucket, offset, key.as_bytes(), value.as_bytes()),
        ))
        .await?;
        writeln!(stdout(), "{offset}\t{key}\t{value}")?;
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    Ok(())
}

/// Returns a version 1 UUID for `time`, with a random clock sequence and node (RFC 9562, section
/// 5.1).
fn timeuuid(time: OffsetDateTime) -> Result<CqlTimeuuid, Box<dyn Error>> {
    let ticks = u64::try_from(time.unix_timestamp_nanos() / 100)? + UNIX_EPOCH;
    // Each field is shifted to its position in its half of the UUID.
    let time_low = ticks << 32;
    let time_mid = ((ticks >> 32) & 0xFFFF) << 16;
    let version = 0x1000;
    let time_high = ticks >> 48;

    let variant: u64 = 1 << 63;
    let clock_sequence_and_node = rand::random::<u64>() >> 2;
    Ok(CqlTimeuuid::from_u64_pair(
        time_low | time_mid | version | time_high,
        variant | clock_sequence_and_node,
    ))
}
