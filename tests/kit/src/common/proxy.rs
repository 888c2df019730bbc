//! Provides a TCP proxy on loopback, with which tests simulate network faults between the relay and
//! a server. It can freeze, delay, close or refuse connections, and drop their packets.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;

use super::packet_filter::PacketFilter;
use super::port::free_port;

/// The bytes that clients have sent, by the client's port.
type Requests = BTreeMap<u16, Vec<u8>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// All traffic is forwarded.
    Pass,
    /// Connections stay open and nothing passes, as in a network that drops packets.
    Freeze,
    /// Connections that were made up to this time are frozen, as by a firewall that has forgotten
    /// them.
    FreezeOlderThan(Instant),
    /// Each read is delayed by this long, which also limits the bandwidth.
    Slow(Duration),
    /// Each connection carries at most this many bytes of requests per second.
    Narrow(usize),
    /// Nothing is forwarded, and new connections are closed immediately.
    Cut,
    /// New connections are closed immediately while this many are open.
    Limit(usize),
}

impl Mode {
    /// Whether a new connection is served.
    fn accepts(self, open_connections: usize) -> bool {
        match self {
            Self::Limit(limit) => open_connections < limit,
            mode => mode != Self::Cut,
        }
    }
}

/// A proxy that runs on the Tokio runtime that started it, until it is dropped.
pub struct Proxy {
    ports: Ports,
    /// The port that replaces `ports.upstream` for new connections, if any.
    redirection: Arc<Mutex<Option<u16>>>,
    mode: watch::Sender<Mode>,
    /// Each notification closes all open connections.
    resets: watch::Sender<()>,
    /// Covers the listener and the sockets that it has accepted.
    packet_filter: Arc<PacketFilter>,
    /// This is `None` unless requests are being recorded.
    recorded: Arc<Mutex<Option<Requests>>>,
    /// This task owns the listener and all connections. It is `None` while the proxy does not
    /// listen.
    task: Option<JoinHandle<()>>,
}

#[derive(Clone, Copy)]
struct Ports {
    listen: u16,
    upstream: u16,
    /// Whether a Kafka broker's advertised port is replaced in its metadata. Otherwise, its
    /// clients would bypass the proxy.
    replaces_advertised: bool,
}

impl Proxy {
    /// Starts a proxy on a free port, which forwards to `127.0.0.1:upstream`.
    pub async fn start(upstream: u16) -> Self {
        Self::start_at(free_port(), upstream).await
    }

    /// Starts a proxy on the port `listen`, which forwards to `127.0.0.1:upstream`.
    pub async fn start_at(listen: u16, upstream: u16) -> Self {
        Self::new(Ports { listen, upstream, replaces_advertised: false }).await
    }

    /// Starts a proxy for a Kafka broker. It rewrites the broker's advertised port, so that clients
    /// keep using the proxy.
    pub async fn start_for_broker(upstream: u16) -> Self {
        Self::new(Ports { listen: free_port(), upstream, replaces_advertised: true }).await
    }

    async fn new(ports: Ports) -> Self {
        let mode = watch::Sender::new(Mode::Pass);
        let resets = watch::Sender::new(());
        let mut this = Self {
            ports,
            redirection: Arc::default(),
            mode,
            resets,
            packet_filter: Arc::default(),
            recorded: Arc::default(),
            task: None,
        };
        this.listen().await;
        this
    }

    pub fn port(&self) -> u16 {
        self.ports.listen
    }

    /// Stops all traffic without closing any connection. Returns `false` if the proxy was already
    /// frozen.
    pub fn freeze(&self) -> bool {
        self.mode.send_replace(Mode::Freeze) != Mode::Freeze
    }

    /// Stops the traffic of the existing connections without closing them. New connections work.
    pub fn freeze_existing(&self) {
        self.mode.send_replace(Mode::FreezeOlderThan(Instant::now()));
    }

    pub fn slow_down(&self, delay: Duration) {
        self.mode.send_replace(Mode::Slow(delay));
    }

    /// Limits the rate at which each connection forwards requests.
    pub fn limit_bandwidth(&self, bytes_per_second: usize) {
        self.mode.send_replace(Mode::Narrow(bytes_per_second));
    }

    pub fn limit_connections(&self, count: usize) {
        self.mode.send_replace(Mode::Limit(count));
    }

    /// Forwards new connections to `127.0.0.1:upstream`, as a load balancer does after a failover.
    /// The existing ones keep their server.
    pub fn redirect(&self, upstream: u16) {
        *self.redirection.lock() = Some(upstream);
    }

    /// Closes the existing connections.
    pub fn reset(&self) {
        self.resets.send_replace(());
    }

    /// Closes every connection, and closes each new one as soon as it is accepted.
    pub fn cut(&self) {
        self.mode.send_replace(Mode::Cut);
        self.reset();
    }

    /// Lets everything through again, including what was held up.
    pub fn resume(&self) {
        self.mode.send_replace(Mode::Pass);
    }

    /// Starts or stops dropping the clients' packets. Unlike in a freeze, the proxy does not
    /// receive what a client sends meanwhile, so the client can still discard that.
    pub fn set_dropping_packets(&self, is_dropping: bool) -> io::Result<()> {
        self.packet_filter.set_dropping(is_dropping)
    }

    /// Starts to record what the clients send.
    pub fn record_requests(&self) {
        *self.recorded.lock() = Some(Requests::new());
    }

    /// Ends the recording, and returns it.
    pub fn take_recorded_requests(&self) -> Requests {
        self.recorded.lock().take().unwrap_or_default()
    }

    /// Closes every connection, and refuses new ones until [`Proxy::listen`].
    pub async fn close(&mut self) {
        if let Some(task) = self.task.take() {
            task.abort();
            task.await.ok();
        }
    }

    /// Binds the proxy's port, and starts to accept connections.
    pub async fn listen(&mut self) {
        let listener = TcpListener::bind(("127.0.0.1", self.ports.listen)).await.unwrap();
        let ports = self.ports;
        let redirection = Arc::clone(&self.redirection);
        let mode = self.mode.subscribe();
        let mut resets = self.resets.subscribe();
        let packet_filter = Arc::clone(&self.packet_filter);
        let recorded = Arc::clone(&self.recorded);
        let covered_listener = packet_filter.cover(&SockRef::from(&listener)).unwrap();
        self.task = Some(tokio::spawn(async move {
            let _covered_listener = covered_listener;
            let mut connections = JoinSet::new();
            loop {
                tokio::select! {
                    biased;
                    Ok(()) = resets.changed() => connections.shutdown().await,
                    Some(_) = connections.join_next() => {}
                    Ok((client, _)) = listener.accept() => if mode.borrow().accepts(connections.len()) {
                        let ports = Ports { upstream: redirection.lock().unwrap_or(ports.upstream), ..ports };
                        let link = ProxiedConnection { ports, mode: mode.clone(), accepted_at: Instant::now(), recorded: Arc::clone(&recorded) };
                        connections.spawn(link.serve(client, Arc::clone(&packet_filter)));
                    },
                    else => break,
                }
            }
        }));
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

#[derive(Clone)]
struct ProxiedConnection {
    ports: Ports,
    mode: watch::Receiver<Mode>,
    accepted_at: Instant,
    recorded: Arc<Mutex<Option<Requests>>>,
}

impl ProxiedConnection {
    /// Connects to the server, and forwards both directions until they end. The `Option` exists
    /// only to allow `?`, and the caller ignores it.
    async fn serve(mut self, mut client: TcpStream, filter: Arc<PacketFilter>) -> Option<()> {
        let _covered_client = filter.cover(&SockRef::from(&client)).ok()?;
        let client_port = client.peer_addr().ok().map(|address| address.port());

        // Do not connect during a freeze: PostgreSQL's shutdown waits for connections that have
        // sent no startup packet.
        self.wait_until_forwarding().await?;
        let mut server = TcpStream::connect(("127.0.0.1", self.ports.upstream)).await.ok()?;
        client.set_nodelay(true).and(server.set_nodelay(true)).ok()?;

        let (from_client, to_client) = client.split();
        let (from_server, to_server) = server.split();
        let requests = self.clone().forward(from_client, to_server, client_port);
        let responses = self.forward(from_server, to_client, None);
        let (outcome, _) = tokio::join!(requests, responses);
        outcome
    }

    /// Copies one direction until the end of the stream or an error, and then shuts down the
    /// writing side. As in [`Self::serve`], the result is ignored. `client_port` is `None` for the
    /// responses, which are not recorded.
    async fn forward(
        mut self,
        mut from: ReadHalf<'_>,
        mut to: WriteHalf<'_>,
        client_port: Option<u16>,
    ) -> Option<()> {
        let mut buffer = vec![0; 64 * 1024];
        loop {
            let length = from.read(&mut buffer).await.unwrap_or(0);
            self.record(client_port, &buffer[..length]);
            self.wait_until_forwarding().await?;
            self.replace_advertised(&mut buffer[..length]);
            let is_request = client_port.is_some();
            if length == 0 || self.write(&mut to, &buffer[..length], is_request).await.is_err() {
                return to.shutdown().await.ok();
            }
        }
    }

    /// Writes all `bytes`. While the bandwidth is limited, a request leaves in small pieces, so
    /// that the rest follows soon after the limit ends.
    async fn write(
        &self,
        to: &mut WriteHalf<'_>,
        mut bytes: &[u8],
        is_request: bool,
    ) -> io::Result<()> {
        const PIECES_PER_SECOND: usize = 10;

        while is_request && !bytes.is_empty() {
            let mode = *self.mode.borrow();
            let Mode::Narrow(bytes_per_second) = mode else { break };
            let length = bytes.len().min(bytes_per_second.div_ceil(PIECES_PER_SECOND));
            let (piece, rest) = bytes.split_at(length);
            let seconds = length as f64 / bytes_per_second as f64;
            tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
            to.write_all(piece).await?;
            bytes = rest;
        }
        to.write_all(bytes).await
    }

    fn record(&self, client_port: Option<u16>, bytes: &[u8]) {
        if let Some(port) = client_port
            && let Some(requests) = self.recorded.lock().as_mut()
        {
            requests.entry(port).or_default().extend_from_slice(bytes);
        }
    }

    fn replace_advertised(&self, bytes: &mut [u8]) {
        if self.ports.replaces_advertised {
            replace_advertised_port(bytes, self.ports.upstream, self.ports.listen);
        }
    }

    /// Waits until the connection is not frozen, and then for any configured delay. Returns `None`
    /// if the proxy is cut or dropped.
    async fn wait_until_forwarding(&mut self) -> Option<()> {
        let accepted_at = self.accepted_at;
        let is_frozen = |mode: &Mode| match mode {
            Mode::Freeze => true,
            Mode::FreezeOlderThan(since) => accepted_at <= *since,
            Mode::Pass | Mode::Slow(_) | Mode::Narrow(_) | Mode::Cut | Mode::Limit(_) => false,
        };
        let mode = *self.mode.wait_for(|mode| !is_frozen(mode)).await.ok()?;
        if let Mode::Slow(delay) = mode {
            tokio::time::sleep(delay).await;
        }
        (mode != Mode::Cut).then_some(())
    }
}

/// Replaces a Kafka broker's loopback address in its responses with that of a proxy.
pub fn replace_advertised_port(bytes: &mut [u8], broker_port: u16, proxy_port: u16) {
    // In Kafka's protocol, the host is followed by the port as a 32-bit integer, whose upper two
    // bytes are zero.
    let address = |port: u16| [&b"127.0.0.1\0\0"[..], &port.to_be_bytes()].concat();
    let advertised = address(broker_port);
    let replacement = address(proxy_port);
    // Try every offset at which the address fits, because one read can hold several responses.
    // Comparing the address's first byte, `1`, before the rest only saves time.
    for offset in 0..(bytes.len() + 1).saturating_sub(replacement.len()) {
        if bytes[offset] == b'1' && bytes[offset..].starts_with(&advertised) {
            bytes[offset..offset + replacement.len()].copy_from_slice(&replacement);
        }
    }
}
