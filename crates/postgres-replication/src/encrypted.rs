//! Provides TLS for the blocking socket of the replication connection.
//!
//! The walsender sends one TLS record per message, and OpenSSL reads each record's header and body
//! separately. To avoid two system calls per message, OpenSSL reads from a memory buffer, which one
//! system call fills with many records.

use std::io::{self, Read, Write};
use std::ops::Range;

use openssl::ssl::{self, ErrorCode, Ssl, SslRef, SslStream};

/// The maximum size of one read from the socket.
const INBOUND_BUFFER_BYTES: usize = 128 * 1024;

/// The TLS state of a connection. It does not own the socket, which the caller passes to each
/// method.
#[derive(Debug)]
pub(super) struct BufferedTls(SslStream<Records>);

impl BufferedTls {
    pub(super) fn new(session: Ssl) -> io::Result<Self> {
        let inbound = vec![0; INBOUND_BUFFER_BYTES].into();
        Ok(Self(SslStream::new(session, Records { inbound, unread: 0..0, outbound: Vec::new() })?))
    }

    pub(super) fn session(&self) -> &SslRef {
        self.0.ssl()
    }

    /// Advances the handshake with the bytes received so far. Returns its result, or `None` if the
    /// caller must call [`Self::receive`] and try again. The outer error comes from the socket.
    pub(super) fn continue_handshake(
        &mut self,
        socket: &mut impl Write,
    ) -> io::Result<Option<Result<(), ssl::Error>>> {
        let step = self.0.connect();
        let sent = self.flush_outbound(socket);
        match step {
            Ok(()) => sent.map(|()| Some(Ok(()))),
            Err(error) if error.code() == ErrorCode::WANT_READ => sent.map(|()| None),
            // The TLS error takes precedence over a failure to send its alert to the server.
            Err(error) => Ok(Some(Err(error))),
        }
    }

    /// Reads from the socket once, and returns the number of bytes, or 0 at end of file. It
    /// overwrites the inbound buffer, so OpenSSL must have consumed all of that.
    pub(super) fn receive(&mut self, socket: &mut impl Read) -> io::Result<usize> {
        let records = self.0.get_mut();
        let read = socket.read(&mut records.inbound)?;
        records.unread = 0..read;
        Ok(read)
    }

    /// Decrypts as much buffered data as fits into `buffer`. It reads from the socket only while it
    /// has decrypted nothing.
    pub(super) fn read(&mut self, socket: &mut impl Read, buffer: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        while let Some(room) = buffer.get_mut(filled..)
            && !room.is_empty()
        {
            match self.0.read(room) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                // OpenSSL has consumed the inbound buffer.
                Err(_) => {
                    if filled > 0 || self.receive(socket)? == 0 {
                        break;
                    }
                }
            }
        }
        Ok(filled)
    }

    pub(super) fn write(&mut self, socket: &mut impl Write, buffer: &[u8]) -> io::Result<usize> {
        let written = self.0.write(buffer)?;
        self.flush_outbound(socket).map(|()| written)
    }

    fn flush_outbound(&mut self, socket: &mut impl Write) -> io::Result<()> {
        let outbound = &mut self.0.get_mut().outbound;
        let sent = socket.write_all(outbound);
        outbound.clear();
        sent
    }
}

/// Buffers the encrypted bytes between OpenSSL and the socket. A read fails with `WouldBlock` when
/// none are left.
struct Records {
    inbound: Box<[u8]>,
    /// The part of `inbound` that OpenSSL has not read yet.
    unread: Range<usize>,
    outbound: Vec<u8>,
}

impl std::fmt::Debug for Records {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Records").field("unread", &self.unread).finish_non_exhaustive()
    }
}

impl Read for Records {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut unread = self.inbound.get(self.unread.clone()).unwrap_or_default();
        if unread.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let read = unread.read(buffer)?;
        self.unread.start += read;
        Ok(read)
    }
}

impl Write for Records {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.outbound.write(buffer)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;
    use std::thread;

    use openssl::pkey::PKey;
    use openssl::ssl::{SslContext, SslMethod};
    use openssl::x509::X509;

    use super::*;

    /// Completes a handshake, and returns the client's TLS state, the client's socket and the
    /// server's stream.
    fn connected() -> (BufferedTls, UnixStream, SslStream<UnixStream>) {
        let self_signed = rcgen::generate_simple_self_signed(["db".to_owned()]).unwrap();
        let key = PKey::private_key_from_der(&self_signed.signing_key.serialize_der()).unwrap();
        let mut context = SslContext::builder(SslMethod::tls()).unwrap();
        context.set_certificate(&X509::from_der(self_signed.cert.der()).unwrap()).unwrap();
        context.set_private_key(&key).unwrap();
        let context = context.build();

        let (mut client_socket, server_socket) = UnixStream::pair().unwrap();
        let mut client = BufferedTls::new(Ssl::new(&context).unwrap()).unwrap();
        let server =
            thread::spawn(move || Ssl::new(&context).unwrap().accept(server_socket).unwrap());
        while client.continue_handshake(&mut client_socket).unwrap().transpose().unwrap().is_none()
        {
            client.receive(&mut client_socket).unwrap();
        }
        (client, client_socket, server.join().unwrap())
    }

    #[test]
    fn one_socket_read_buffers_all_available_records() {
        let (mut client, mut socket, mut server) = connected();
        for number in 0..100 {
            server.write_all(&[number]).unwrap();
        }
        let mut buffer = [0; 200];
        assert_eq!(client.read(&mut socket, &mut buffer[..60]).unwrap(), 60);
        // The other 40 records are already buffered, so no socket is needed.
        assert_eq!(client.read(&mut io::empty(), &mut buffer[60..]).unwrap(), 40);
        assert!(buffer[..100].iter().copied().eq(0..100));
        drop(server);
        assert_eq!(client.read(&mut socket, &mut buffer).unwrap(), 0);
    }

    #[test]
    fn a_timeout_within_a_record_loses_nothing() {
        let (mut client, mut socket, mut server) = connected();
        server.write_all(b"whole").unwrap();
        socket.set_nonblocking(true).unwrap();
        let mut sent = Vec::new();
        let mut buffer = [0; 16];
        // This captures the encrypted record, and ends with `WouldBlock`.
        socket.read_to_end(&mut sent).unwrap_err();
        // The client receives all but the last byte, times out, and then receives that byte.
        let (all_but_last, mut last) = sent.split_at(sent.len() - 1);
        let timeout = client.read(&mut all_but_last.chain(&socket), &mut buffer).unwrap_err();
        assert_eq!(timeout.kind(), io::ErrorKind::WouldBlock);
        let read = client.read(&mut last, &mut buffer).unwrap();
        assert_eq!(&buffer[..read], b"whole");
    }
}
