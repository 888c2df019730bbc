//! Finds free TCP ports for the servers that a test starts.

use std::net::TcpListener;
use std::ops::Range;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU16, Ordering};

/// This range is below the kernel's ephemeral ports, so no outgoing connection takes the port of a
/// server that is restarting. The shared test servers, which the script `dev/services` starts, use
/// the ports from 20000 on.
const PORTS: Range<u16> = 10_000..20_000;

/// Returns a port on which nothing listens, and which this process has not handed out recently.
pub fn free_port() -> u16 {
    free_ports(1)
}

/// Returns the first of `length` consecutive free ports.
pub fn free_ports(length: u16) -> u16 {
    // Each process starts at a random offset, so that concurrent test runs rarely choose the same
    // port.
    static NEXT_OFFSET: LazyLock<AtomicU16> = LazyLock::new(|| AtomicU16::new(rand::random()));

    let count = PORTS.end - PORTS.start;
    let mut candidates =
        std::iter::repeat_with(|| NEXT_OFFSET.fetch_add(length, Ordering::Relaxed) % count)
            .map(|index| PORTS.start + index)
            .take(count.into());
    let is_free = |port| PORTS.contains(&port) && TcpListener::bind(("127.0.0.1", port)).is_ok();
    candidates
        .find(|first| (*first..first + length).all(is_free))
        .expect("free ports from 10000 to 19999")
}
