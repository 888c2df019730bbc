//! Opens the TCP or Unix socket to a PostgreSQL server, for both SQL and replication connections.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use pgoutbox_primitives::failure::Failure;
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::time::Instant;

use super::settings::{Host, Settings};

/// Connects to the first address of the host that answers. `prepare` gets each TCP socket before it
/// connects.
///
/// It blocks until `deadline` at most, except that the DNS lookup has no timeout.
pub fn dial(
    settings: &Settings,
    deadline: Instant,
    prepare: impl Fn(&Socket),
) -> Result<Socket, Failure> {
    let port = settings.port;
    let host = match &settings.host {
        Host::Tcp(host) => host,
        Host::Unix(directory) => {
            let path = format!("{}/.s.PGSQL.{port}", directory.display());
            return dial_unix(&path, deadline).map_err(|error| {
                Failure::transient(format!("cannot connect to `{path}`")).cause(error)
            });
        }
    };
    let failed =
        |error| Failure::transient(format!("cannot connect to `{host}` port {port}")).cause(error);
    let dial_tcp = |address: SocketAddr, time_left: Duration| {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        prepare(&socket);
        settings.keepalive.apply_to(&socket)?;
        socket.connect_timeout(&address.into(), time_left)?;
        socket.set_tcp_nodelay(true)?;
        Ok(socket)
    };
    let addresses: Vec<_> = (host.as_str(), port).to_socket_addrs().map_err(failed)?.collect();
    first_to_answer(&addresses, deadline, dial_tcp).map_err(failed)
}

/// Calls `connect` with each address and a timeout, until one call succeeds. Each address gets an
/// equal share of the remaining time, so that an unresponsive address cannot use it all.
fn first_to_answer<T>(
    addresses: &[SocketAddr],
    deadline: Instant,
    mut connect: impl FnMut(SocketAddr, Duration) -> io::Result<T>,
) -> io::Result<T> {
    let mut last_error =
        io::Error::new(io::ErrorKind::NotFound, "the host name did not resolve to any address");
    for (tried, address) in addresses.iter().enumerate() {
        let untried = u32::try_from(addresses.len() - tried).unwrap_or(u32::MAX);
        let share = deadline.saturating_duration_since(Instant::now()) / untried;
        if share.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        match connect(*address, share) {
            Ok(connected) => return Ok(connected),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Connects to a Unix socket. As in libpq, a path that begins with `@` is a name in Linux's
/// abstract namespace.
fn dial_unix(path: &str, deadline: Instant) -> io::Result<Socket> {
    let address = match path.strip_prefix('@') {
        Some(name) => SockAddr::unix(format!("\0{name}"))?,
        None => SockAddr::unix(path)?,
    };
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // `connect` blocks while the server's listen queue is full, and the write timeout limits that
    // wait. A timeout of zero would mean no limit.
    let time_left = deadline.saturating_duration_since(Instant::now());
    socket.set_write_timeout(Some(time_left.max(Duration::from_micros(1))))?;
    socket.connect(&address)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_address_leaves_time_for_those_after_it() {
        let addresses = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let mut shares = Vec::new();
        let deadline = Instant::now() + Duration::from_secs(12);
        let port = first_to_answer(&addresses, deadline, |address, share| {
            shares.push(share.as_secs());
            if address.port() == 3 { Ok(3) } else { Err(io::ErrorKind::ConnectionRefused.into()) }
        });
        // The clock is paused, so all 12 s remain each time. They are divided among three
        // addresses, then two, then one.
        assert_eq!((port.unwrap(), shares), (3, vec![4, 6, 12]));
    }
}
