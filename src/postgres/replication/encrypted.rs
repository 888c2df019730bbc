//! TLS on the blocking socket.
//!
//! The walsender sends a record for each message, and OpenSSL reads each record's header and body separately. So OpenSSL
//! works on memory: one read from the kernel brings many records, and one read from here decrypts all that fit.

use std::io::{self, Read, Write};
use std::ops::Range;

use openssl::ssl::{self, ErrorCode, Ssl, SslRef, SslStream};

/// The most that one read takes from the kernel.
const INBOUND_BYTES: usize = 128 * 1024;

/// The TLS state of a socket, which each call is given.
#[derive(Debug)]
pub(super) struct Encrypted(SslStream<Records>);

impl Encrypted {
    pub(super) fn new(session: Ssl) -> io::Result<Self> {
        let inbound = vec![0; INBOUND_BYTES].into();
        Ok(Self(SslStream::new(session, Records { inbound, unread: 0..0, outbound: Vec::new() })?))
    }

    pub(super) fn session(&self) -> &SslRef {
        self.0.ssl()
    }

    /// Continues the handshake with what has been received; `None` while it needs [`Self::receive`].
    pub(super) fn shake_hands(
        &mut self,
        socket: &mut impl Write,
    ) -> io::Result<Option<Result<(), ssl::Error>>> {
        let step = self.0.connect();
        let sent = self.send(socket);
        match step {
            // Whether or not the alert reached the server.
            Err(error) if error.code() != ErrorCode::WANT_READ => Ok(Some(Err(error))),
            step => sent.map(|()| step.ok().map(Ok)),
        }
    }

    /// Reads from the socket once, when OpenSSL has taken all that came before; 0 at its end.
    pub(super) fn receive(&mut self, socket: &mut impl Read) -> io::Result<usize> {
        let records = self.0.get_mut();
        let read = socket.read(&mut records.inbound)?;
        records.unread = 0..read;
        Ok(read)
    }

    /// Waits for the socket only while it has nothing to give.
    pub(super) fn read(&mut self, socket: &mut impl Read, buffer: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        while let Some(room @ [_, ..]) = buffer.get_mut(filled..) {
            match self.0.read(room) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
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
        self.send(socket).map(|()| written)
    }

    fn send(&mut self, socket: &mut impl Write) -> io::Result<()> {
        let outbound = &mut self.0.get_mut().outbound;
        let sent = socket.write_all(outbound);
        outbound.clear();
        sent
    }
}

/// Encrypted bytes between OpenSSL and the socket.
struct Records {
    inbound: Box<[u8]>,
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
        let Some(mut unread @ [_, ..]) = self.inbound.get(self.unread.clone()) else {
            return Err(io::ErrorKind::WouldBlock.into());
        };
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

    fn connected() -> (Encrypted, UnixStream, SslStream<UnixStream>) {
        let made = rcgen::generate_simple_self_signed(["db".to_owned()]).unwrap();
        let key = PKey::private_key_from_der(&made.signing_key.serialize_der()).unwrap();
        let mut context = SslContext::builder(SslMethod::tls()).unwrap();
        context.set_certificate(&X509::from_der(made.cert.der()).unwrap()).unwrap();
        context.set_private_key(&key).unwrap();
        let context = context.build();
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        let mut client = Encrypted::new(Ssl::new(&context).unwrap()).unwrap();
        let server = thread::spawn(move || Ssl::new(&context).unwrap().accept(theirs).unwrap());
        while client.shake_hands(&mut ours).unwrap().transpose().unwrap().is_none() {
            client.receive(&mut ours).unwrap();
        }
        (client, ours, server.join().unwrap())
    }

    #[test]
    fn one_read_brings_all_records_that_have_come() {
        let (mut client, mut socket, mut server) = connected();
        (0..100).for_each(|number| server.write_all(&[number]).unwrap());
        let mut buffer = [0; 200];
        assert_eq!(client.read(&mut socket, &mut buffer[..60]).unwrap(), 60);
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
        socket.read_to_end(&mut sent).unwrap_err();
        let (most, mut last) = sent.split_at(sent.len() - 1);
        let late = client.read(&mut most.chain(&socket), &mut buffer).unwrap_err();
        assert_eq!(late.kind(), io::ErrorKind::WouldBlock);
        let read = client.read(&mut last, &mut buffer).unwrap();
        assert_eq!(&buffer[..read], b"whole");
    }
}
