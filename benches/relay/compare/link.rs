//! A proxy in front of the broker that imitates distance and replication.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use crate::delay::forward;

/// The API key that follows a request's length.
const PRODUCE: [u8; 2] = [0, 0];

#[derive(Clone, Copy, Default)]
pub(crate) struct Link {
    round_trip: Duration,
    /// A broker serves one request of a connection at a time, and waits this long for the replicas of each.
    replication: Duration,
    /// A broker that writes to object storage takes this long for each request, but serves them concurrently.
    concurrent_write: Duration,
}

impl Link {
    pub(crate) const fn from_millis(round_trip: u64, replication: u64) -> Self {
        Self {
            round_trip: Duration::from_millis(round_trip),
            replication: Duration::from_millis(replication),
            concurrent_write: Duration::ZERO,
        }
    }

    pub(crate) const fn with_concurrent_writes(concurrent_write: Duration) -> Self {
        Self { concurrent_write, ..Self::from_millis(0, 0) }
    }
}

/// Forwards `port` to `target`. The result sets the link of new connections.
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
            tokio::spawn(forward(from_server, to_client, link.round_trip / 2));
        }
    });
    sender
}

async fn forward_requests(from: OwnedReadHalf, mut to: OwnedWriteHalf, link: Link) {
    let (sender, mut waiting) = mpsc::unbounded_channel();
    let read = async move {
        let mut from = BufReader::new(from);
        let mut due = Instant::now();
        while let Ok(length) = from.read_u32().await {
            let mut request = vec![0; 4 + length as usize];
            request[..4].copy_from_slice(&length.to_be_bytes());
            from.read_exact(&mut request[4..]).await.ok()?;
            let arrival = Instant::now() + link.round_trip / 2;
            due = if request[4..6] == PRODUCE {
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
