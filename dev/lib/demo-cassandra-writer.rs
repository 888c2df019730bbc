//! The application of `make demo-cassandra`: writes events as docs/cassandra.md describes.
//!
//! Usage: `NODE SECONDS`. It creates the keyspace, and prints the offset, key and value of each inserted row.

use std::error::Error;
use std::io::{Write as _, stdout};
use std::time::Duration;

use scylla::client::session_builder::SessionBuilder;
use scylla::statement::Consistency;
use scylla::value::CqlTimeuuid;
use time::OffsetDateTime;
use tokio::time::Instant;

const KEYSPACE: &str = "CREATE KEYSPACE IF NOT EXISTS shop
    WITH replication = {'class': 'NetworkTopologyStrategy', 'dc1': 1}";
const INSERT: &str = "INSERT INTO shop.outbox_events (topic, partition_id, bucket, offset, key, value, payload_version)
    VALUES ('orders', ?, ?, ?, ?, ?, 1)";
const PARTITIONS: u32 = 4;
const ORDERS: u32 = 50;
/// 1970 in a UUID's unit, 100 ns since 1582-10-15.
const UNIX_EPOCH: u64 = 0x01B2_1DD2_1381_4000;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [node, seconds] = &arguments[..] else { return Err("usage: NODE SECONDS".into()) };
    let session = Box::pin(SessionBuilder::new().known_node(node).build()).await?;
    Box::pin(session.query_unpaged(KEYSPACE, ())).await?;
    let end = Instant::now() + Duration::from_secs(seconds.parse()?);
    if Instant::now() >= end {
        return Ok(());
    }
    let mut insert = Box::pin(session.prepare(INSERT)).await?;
    insert.set_consistency(Consistency::LocalQuorum);
    for sequence in (1_u32..).take_while(|_| Instant::now() < end) {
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

/// A version 1 UUID with a random node (RFC 9562, section 5.1).
fn timeuuid(time: OffsetDateTime) -> Result<CqlTimeuuid, Box<dyn Error>> {
    let ticks = u64::try_from(time.unix_timestamp_nanos() / 100)? + UNIX_EPOCH;
    let high = ticks << 32 | (ticks >> 32 & 0xFFFF) << 16 | 0x1000 | ticks >> 48;
    Ok(CqlTimeuuid::from_u64_pair(high, 1 << 63 | rand::random::<u64>() >> 2))
}
