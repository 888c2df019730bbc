//! Opens and closes the producers' sockets for librdkafka, so that a purged event does not reach a
//! broker later. A purge leaves the requests that librdkafka has already written in the kernel.
//!
//! This uses only librdkafka's public functions, so it does not depend on our patch.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_int, c_void};
use std::net::Shutdown;
use std::os::fd::{AsRawFd as _, RawFd};

use parking_lot::Mutex;
use pgoutbox_net::linger::discard_on_close;
use rdkafka::bindings::{
    rd_kafka_brokers_add, rd_kafka_conf, rd_kafka_conf_set_closesocket_cb,
    rd_kafka_conf_set_socket_cb, rd_kafka_opaque,
};
use rdkafka::client::Client;
use rdkafka::{ClientConfig, ClientContext};
use socket2::Socket;

/// The open sockets of all producers.
static SOCKETS: Mutex<BTreeMap<RawFd, ClientSocket>> = Mutex::new(BTreeMap::new());

struct ClientSocket {
    socket: Socket,
    /// The address of the client's context, by which librdkafka's callbacks identify the client.
    client: usize,
}

/// Removes the bootstrap servers from `properties`, and returns them for [`connect`].
///
/// It returns `None` and leaves the sockets to librdkafka if the servers' canonical names must be
/// looked up, because librdkafka does that only for the servers in its properties.
pub(super) fn take_bootstrap_servers(properties: &mut ClientConfig) -> Option<CString> {
    let needs_canonical_names = properties
        .get("client.dns.lookup")
        .is_some_and(|it| it.eq_ignore_ascii_case("resolve_canonical_bootstrap_servers_only"));
    if needs_canonical_names {
        return None;
    }
    let servers = CString::new(properties.get("bootstrap.servers")?).ok()?;
    properties.remove("bootstrap.servers");
    Some(servers)
}

/// Makes a client use this module's sockets, and gives it the `servers` that
/// [`take_bootstrap_servers`] has removed from its properties.
#[expect(unsafe_code, reason = "rdkafka does not expose the socket callbacks")]
pub(super) fn connect(client: &Client<impl ClientContext>, servers: &CStr) {
    // SAFETY: the pointers are valid while the client and `servers` are borrowed. The client's
    // configuration may be written, because only a thread that connects to a broker reads the
    // callbacks, and the client knows no broker before the last call.
    unsafe {
        let configuration = rd_kafka_conf(client.native_ptr()).cast_mut();
        rd_kafka_conf_set_socket_cb(configuration, Some(open));
        rd_kafka_conf_set_closesocket_cb(configuration, Some(close));
        rd_kafka_brokers_add(client.native_ptr(), servers.as_ptr());
    }
}

/// Makes the client close its connections now. Dropping the client is not enough, because a lookup
/// on another thread can keep it alive until that times out.
#[expect(unsafe_code, reason = "rdkafka does not expose the argument of the callbacks")]
pub(super) fn disconnect(client: &Client<impl ClientContext>) {
    // SAFETY: the pointer is valid while the client is borrowed, and the call only reads a field.
    let client = unsafe { rd_kafka_opaque(client.native_ptr()) }.addr();
    for ClientSocket { socket, .. } in SOCKETS.lock().values().filter(|it| it.client == client) {
        // librdkafka then reads the end of the stream, and closes the socket. An error means that
        // the socket is not connected, and so has nothing to send.
        socket.shutdown(Shutdown::Read).ok();
    }
}

/// Creates a socket like `socket(2)`, so a failure returns -1 and leaves its reason in `errno`.
extern "C" fn open(domain: c_int, kind: c_int, protocol: c_int, context: *mut c_void) -> c_int {
    let Ok(socket) = Socket::new(domain.into(), kind.into(), Some(protocol.into())) else {
        return -1;
    };
    if discard_on_close(&socket).is_err() {
        return -1;
    }
    let descriptor = socket.as_raw_fd();
    SOCKETS.lock().insert(descriptor, ClientSocket { socket, client: context.addr() });
    descriptor
}

/// Closes a socket from [`open`], and returns 0 for success.
extern "C" fn close(descriptor: c_int, _context: *mut c_void) -> c_int {
    SOCKETS.lock().remove(&descriptor);
    0
}
