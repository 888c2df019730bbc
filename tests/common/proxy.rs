//! A TCP proxy on loopback that can freeze, cut or refuse connections.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;

use super::port::free_port;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Pass,
    /// Connections stay open and nothing passes, as in a network that drops packets.
    Freeze,
    /// The same for connections that were made before this time, as in a firewall that has forgotten them.
    Forget(Instant),
    /// Each read is delayed by this long, which also limits the bandwidth.
    Slow(Duration),
    /// New connections are closed at once.
    Cut,
    /// The same beyond this many.
    Limit(usize),
}

impl Mode {
    fn accepts(self, open: usize) -> bool {
        match self {
            Self::Limit(limit) => open < limit,
            mode => mode != Self::Cut,
        }
    }
}

/// Runs on the runtime that started it.
pub(crate) struct Proxy {
    ports: Ports,
    mode: watch::Sender<Mode>,
    resets: watch::Sender<()>,
    /// Owns the listener and all connections.
    task: Option<JoinHandle<()>>,
}

#[derive(Clone, Copy)]
struct Ports {
    own: u16,
    upstream: u16,
    /// Kafka advertises its address in metadata. Unless that is replaced, clients bypass the proxy.
    replaces_advertised: bool,
}

impl Proxy {
    /// Leads to `127.0.0.1:upstream`.
    pub(crate) async fn start(upstream: u16) -> Self {
        Self::start_at(free_port(), upstream).await
    }

    /// The same from a given port.
    pub(crate) async fn start_at(own: u16, upstream: u16) -> Self {
        Self::new(Ports { own, upstream, replaces_advertised: false }).await
    }

    /// Like [`Proxy::start`], and keeps the clients of a Kafka broker on the proxy.
    pub(crate) async fn start_for_broker(upstream: u16) -> Self {
        Self::new(Ports { own: free_port(), upstream, replaces_advertised: true }).await
    }

    async fn new(ports: Ports) -> Self {
        let mode = watch::Sender::new(Mode::Pass);
        let resets = watch::Sender::new(());
        let mut this = Self { ports, mode, resets, task: None };
        this.listen().await;
        this
    }

    pub(crate) fn port(&self) -> u16 {
        self.ports.own
    }

    /// Stops all traffic silently. Returns whether it was flowing.
    pub(crate) fn freeze(&self) -> bool {
        self.mode.send_replace(Mode::Freeze) != Mode::Freeze
    }

    /// Stops the traffic of the existing connections silently.
    pub(crate) fn forget(&self) {
        self.mode.send_replace(Mode::Forget(Instant::now()));
    }

    pub(crate) fn slow_down(&self, delay: Duration) {
        self.mode.send_replace(Mode::Slow(delay));
    }

    pub(crate) fn limit_connections(&self, count: usize) {
        self.mode.send_replace(Mode::Limit(count));
    }

    /// Closes the existing connections.
    pub(crate) fn reset(&self) {
        self.resets.send_replace(());
    }

    /// Closes every connection, and each new one.
    pub(crate) fn cut(&self) {
        self.mode.send_replace(Mode::Cut);
        self.reset();
    }

    /// Lets everything through again, including what was held up.
    pub(crate) fn resume(&self) {
        self.mode.send_replace(Mode::Pass);
    }

    /// Closes every connection, and refuses new ones until [`Proxy::listen`].
    pub(crate) async fn close(&mut self) {
        if let Some(task) = self.task.take() {
            task.abort();
            task.await.ok();
        }
    }

    pub(crate) async fn listen(&mut self) {
        let listener = TcpListener::bind(("127.0.0.1", self.ports.own)).await.unwrap();
        let ports = self.ports;
        let mode = self.mode.subscribe();
        let mut resets = self.resets.subscribe();
        self.task = Some(tokio::spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                tokio::select! {
                    biased;
                    Ok(()) = resets.changed() => connections.shutdown().await,
                    Some(_) = connections.join_next() => {}
                    Ok((client, _)) = listener.accept() => if mode.borrow().accepts(connections.len()) {
                        let link = Link { ports, mode: mode.clone(), made: Instant::now() };
                        connections.spawn(link.serve(client));
                    },
                    else => break,
                }
            }
        }));
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.iter().for_each(JoinHandle::abort);
    }
}

#[derive(Clone)]
struct Link {
    ports: Ports,
    mode: watch::Receiver<Mode>,
    made: Instant,
}

impl Link {
    async fn serve(mut self, mut client: TcpStream) -> Option<()> {
        // A shutdown of PostgreSQL waits for connections that have not sent their startup packet.
        self.until_open().await?;
        let mut server = TcpStream::connect(("127.0.0.1", self.ports.upstream)).await.ok()?;
        client.set_nodelay(true).and(server.set_nodelay(true)).ok()?;
        let (from_client, to_client) = client.split();
        let (from_server, to_server) = server.split();
        let requests = self.clone().forward(from_client, to_server);
        tokio::join!(requests, self.forward(from_server, to_client)).0
    }

    /// Copies one direction until it ends, and passes that end on.
    async fn forward(mut self, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>) -> Option<()> {
        let mut buffer = vec![0; 1 << 16];
        loop {
            let length = from.read(&mut buffer).await.unwrap_or(0);
            self.until_open().await?;
            self.replace_advertised(&mut buffer[..length]);
            if length == 0 || to.write_all(&buffer[..length]).await.is_err() {
                return to.shutdown().await.ok();
            }
        }
    }

    fn replace_advertised(&self, bytes: &mut [u8]) {
        if self.ports.replaces_advertised {
            replace_advertised_port(bytes, self.ports.upstream, self.ports.own);
        }
    }

    /// Waits out a freeze. `None` once the proxy is cut or dropped.
    async fn until_open(&mut self) -> Option<()> {
        let made = self.made;
        let is_silent = |mode: &Mode| match mode {
            Mode::Freeze => true,
            Mode::Forget(since) => made <= *since,
            Mode::Pass | Mode::Slow(_) | Mode::Cut | Mode::Limit(_) => false,
        };
        let mode = *self.mode.wait_for(|mode| !is_silent(mode)).await.ok()?;
        if let Mode::Slow(delay) = mode {
            tokio::time::sleep(delay).await;
        }
        (mode != Mode::Cut).then_some(())
    }
}

/// Replaces a Kafka broker's loopback address in its responses with that of a proxy.
pub(crate) fn replace_advertised_port(bytes: &mut [u8], broker_port: u16, proxy_port: u16) {
    let address = |port: u16| [&b"127.0.0.1\0\0"[..], &port.to_be_bytes()].concat();
    let advertised = address(broker_port);
    let own = address(proxy_port);
    // One read can hold several responses.
    for at in 0..(bytes.len() + 1).saturating_sub(own.len()) {
        if bytes[at] == b'1' && bytes[at..].starts_with(&advertised) {
            bytes[at..at + own.len()].copy_from_slice(&own);
        }
    }
}
