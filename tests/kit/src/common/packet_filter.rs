//! Makes the kernel drop the packets that arrive at a set of TCP sockets, as a firewall would.
//!
//! A dropped segment is never acknowledged. Its bytes therefore stay in the sender's own socket,
//! whose kernel retransmits them with exponential backoff.

use std::io;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use socket2::{SockFilter, SockRef, Socket};

/// The BPF instruction `ret #0`, which keeps no byte of a packet.
const DROP_PACKET: SockFilter = SockFilter::new(0x06, 0, 0, 0);

#[derive(Default)]
pub struct PacketFilter(Mutex<FilterState>);

#[derive(Default)]
struct FilterState {
    is_dropping: bool,
    sockets: Vec<Weak<Socket>>,
}

impl PacketFilter {
    /// Applies the filter to `socket` for as long as the result exists. The result is a second
    /// descriptor, so the socket also stays open for that long.
    pub fn cover(&self, socket: &SockRef) -> io::Result<Arc<Socket>> {
        let socket = Arc::new(socket.try_clone()?);
        let mut state = self.0.lock();
        // An accepted socket has inherited the filter that its listener had during the handshake,
        // which may have changed since.
        apply(&socket, state.is_dropping)?;
        state.sockets.retain(|it| it.strong_count() > 0);
        state.sockets.push(Arc::downgrade(&socket));
        Ok(socket)
    }

    /// Starts or stops dropping. Recent kernels allow only root to filter a TCP socket.
    pub fn set_dropping(&self, is_dropping: bool) -> io::Result<()> {
        let mut state = self.0.lock();
        for socket in state.sockets.iter().filter_map(Weak::upgrade) {
            apply(&socket, is_dropping)?;
        }
        state.is_dropping = is_dropping;
        Ok(())
    }
}

fn apply(socket: &Socket, is_dropping: bool) -> io::Result<()> {
    if is_dropping {
        return socket.attach_filter(&[DROP_PACKET]);
    }
    // This fails if the socket has no filter.
    socket.detach_filter().ok();
    Ok(())
}
