//! Keeps a closed socket from delivering events.
//!
//! After `close`, the kernel normally keeps retransmitting what the peer has not acknowledged, for
//! minutes and even if the process has died. When a network returns, those events would reach the
//! broker behind the newer ones that another connection or instance has sent meanwhile.

use std::io;
use std::time::Duration;

use pgoutbox_primitives::sabotage::{self, Fault};
use socket2::Socket;

/// Sets `SO_LINGER` to zero, so that closing the socket resets the connection and discards its
/// unsent data. Call this before the first write, which also covers a process that is killed.
pub fn discard_on_close(socket: &Socket) -> io::Result<()> {
    if sabotage::active(Fault::LingerAfterClose) {
        return Ok(());
    }
    socket.set_linger(Some(Duration::ZERO))
}
