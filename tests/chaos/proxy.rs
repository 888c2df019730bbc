//! A TCP proxy between the relays and one server, which can stall, cut or refuse connections.

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use crate::Result;
use crate::system::{RUNTIME, free_port, wait};

pub struct Proxy {
    pub port: u16,
    upstream: u16,
    stalled: watch::Sender<bool>,
    cuts: watch::Sender<()>,
    /// Owns the listener and all connections.
    task: Option<JoinHandle<()>>,
}

impl Proxy {
    pub fn start(upstream: u16) -> Result<Self> {
        let (stalled, cuts) = (watch::Sender::new(false), watch::Sender::new(()));
        // No outgoing connection takes such a port while the listener is closed.
        let mut this = Self { port: free_port()?, upstream, stalled, cuts, task: None };
        this.listen()?;
        Ok(this)
    }

    pub fn listen(&mut self) -> Result {
        let Self { port, upstream, .. } = *self;
        let listener = wait(TcpListener::bind(("127.0.0.1", port)))?;
        let (gate, mut cut) = (self.stalled.subscribe(), self.cuts.subscribe());
        self.task = Some(RUNTIME.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                tokio::select! {
                    Ok((client, _)) = listener.accept() => {
                        connections.spawn(Link { gate: gate.clone(), upstream, port }.serve(client));
                    }
                    Ok(()) = cut.changed() => connections.shutdown().await,
                    else => break,
                }
            }
        }));
        Ok(())
    }

    /// Closes all connections, and refuses new ones until [`Self::listen`].
    pub fn close(&mut self) {
        if let Some(task) = self.task.take() {
            task.abort();
            RUNTIME.block_on(task).ok();
        }
    }

    /// Returns the previous setting.
    pub fn stall(&self, stalled: bool) -> bool {
        self.stalled.send_replace(stalled)
    }

    pub fn cut(&self) {
        self.cuts.send_replace(());
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.close();
    }
}

#[derive(Clone)]
struct Link {
    gate: watch::Receiver<bool>,
    upstream: u16,
    port: u16,
}

impl Link {
    async fn serve(mut self, mut client: TcpStream) -> io::Result<()> {
        // A shutdown of PostgreSQL waits for connections that have not sent their startup packet.
        self.gate.wait_for(|stalled| !stalled).await.map_err(io::Error::other)?;
        let mut server = TcpStream::connect(("127.0.0.1", self.upstream)).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
        tokio::select! {
            result = self.clone().copy(from_client, to_server) => result,
            result = self.copy(from_server, to_client) => result,
        }
    }

    async fn copy(mut self, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>) -> io::Result<()> {
        // Kafka advertises its address in metadata. Unless that is replaced, clients bypass the proxy.
        let address = |port: u16| [&b"127.0.0.1\0\0"[..], &port.to_be_bytes()].concat();
        let (advertised, own) = (address(self.upstream), address(self.port));
        let mut buffer = vec![0; 1 << 16];
        loop {
            let length = from.read(&mut buffer).await?;
            if length == 0 || self.gate.wait_for(|stalled| !stalled).await.is_err() {
                return Ok(());
            }
            // One read can hold several responses.
            for at in 0..(length + 1).saturating_sub(own.len()) {
                if buffer[at..].starts_with(&advertised) {
                    buffer[at..at + own.len()].copy_from_slice(&own);
                }
            }
            to.write_all(&buffer[..length]).await?;
        }
    }
}
