//! Implements a TCP proxy that makes a local Kafka broker behave like a distant, replicated or slow
//! one, for the benchmarks `compare/…` and `distant/…`. It delays requests and responses, and never
//! reorders them.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use crate::delay::forward_with_delay;

/// A Kafka request starts with its length, which the API key follows.
const LENGTH_BYTES: usize = 4;
const PRODUCE_API_KEY: [u8; 2] = [0, 0];

/// The delays that the proxy adds to one connection.
#[derive(Clone, Copy, Default)]
pub(crate) struct Link {
    round_trip: Duration,
    /// How long each Produce request waits for the replicas. These waits add up, because a broker
    /// serves one request of a connection at a time.
    replication: Duration,
    /// A broker that writes to object storage takes this long for each request, but serves them
    /// concurrently.
    concurrent_write: Duration,
}

impl Link {
    pub(crate) const fn from_round_trip_and_replication_ms(
        round_trip_ms: u64,
        replication_ms: u64,
    ) -> Self {
        Self {
            round_trip: Duration::from_millis(round_trip_ms),
            replication: Duration::from_millis(replication_ms),
            concurrent_write: Duration::ZERO,
        }
    }

    /// Returns a link whose only delay is that of a broker that writes to object storage.
    pub(crate) const fn with_concurrent_writes(concurrent_write: Duration) -> Self {
        Self { concurrent_write, ..Self::from_round_trip_and_replication_ms(0, 0) }
    }
}

/// Starts forwarding the local `port` to the local port `target`. The returned sender sets the
/// delays of new connections.
pub(crate) async fn start(port: u16, target: u16) -> watch::Sender<Link> {
    let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
    let (sender, current) = watch::channel(Link::default());
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await
            && let Ok(server) = TcpStream::connect(("127.0.0.1", target)).await
        {
            let link = *current.borrow();
            let [(from_client, to_client), (from_server, to_server)] =
                [client, server].map(|stream| {
                    stream.set_nodelay(true).unwrap();
                    stream.into_split()
                });
            tokio::spawn(forward_requests(from_client, to_server, link));
            tokio::spawn(forward_with_delay(from_server, to_client, link.round_trip / 2));
        }
    });
    sender
}

/// Forwards each whole request after its delay, until the connection closes. It keeps reading while
/// earlier requests wait.
async fn forward_requests(from: OwnedReadHalf, mut to: OwnedWriteHalf, link: Link) {
    let (sender, mut waiting) = mpsc::unbounded_channel();
    let read = async move {
        let mut from = BufReader::new(from);
        let mut due = Instant::now();
        while let Ok(length) = from.read_u32().await {
            let mut request = vec![0; LENGTH_BYTES + length as usize];
            request[..LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());
            from.read_exact(&mut request[LENGTH_BYTES..]).await.ok()?;

            let arrival = Instant::now() + link.round_trip / 2;
            let api_key = &request[LENGTH_BYTES..LENGTH_BYTES + PRODUCE_API_KEY.len()];
            // `due` still holds the time at which the previous request is forwarded, and `max`
            // keeps this request behind it. A concurrent write counts from the
            // request's own arrival, so those delays overlap. The wait for the replicas begins only
            // after the previous request, so those delays add up.
            due = if api_key == PRODUCE_API_KEY {
                due.max(arrival + link.concurrent_write) + link.replication
            } else {
                due.max(arrival)
            };
            sender.send((due, request)).ok()?;
        }
        Some(())
    };
    let write = async move {
        while let Some((due, request)) = waiting.recv().await {
            sleep_until(due).await;
            to.write_all(&request).await.ok()?;
        }
        Some(())
    };
    tokio::join!(read, write);
}
