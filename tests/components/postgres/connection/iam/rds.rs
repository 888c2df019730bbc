//! Mocks an RDS endpoint for the `aws_iam` tests. Like RDS, it requests a cleartext password over
//! TLS. It records that password, which is the IAM token, and can then forward the connection to a
//! real server.

use std::io;
use std::sync::{Arc, Mutex};

use bytes::BytesMut;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use postgres_protocol::message::frontend;
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;

/// The size of a message's length field. The length includes the field itself.
const LENGTH_BYTES: usize = 4;

/// The size of the code with which the body of an `Authentication` message begins.
const AUTH_CODE_BYTES: usize = 4;

/// The code of `AuthenticationCleartextPassword`.
const AUTH_CLEARTEXT_PASSWORD: u32 = 3;

/// A running mock, which stops listening when it is dropped.
pub(super) struct MockRds {
    pub(super) port: u16,
    logins: Logins,
    task: JoinHandle<()>,
}

/// The recorded login attempts, each as the text of its startup message and its password.
type Logins = Arc<Mutex<Vec<(String, String)>>>;

impl MockRds {
    /// Starts a mock that forwards connections to the PostgreSQL server at `upstream_port`. With
    /// `None`, it rejects each login as a server that is starting up does, so that the client
    /// tries its next host.
    pub(super) async fn start(upstream_port: Option<u16>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let logins = Logins::default();
        let tls = self_signed_tls_acceptor();
        let seen = Arc::clone(&logins);
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, tls.clone(), upstream_port, Arc::clone(&seen)));
            }
        });
        Self { port, logins, task }
    }

    /// Returns the startup message and password of each login attempt since the previous call.
    pub(super) fn take_logins(&self) -> Vec<(String, String)> {
        std::mem::take(&mut self.logins.lock().unwrap())
    }
}

impl Drop for MockRds {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn self_signed_tls_acceptor() -> TlsAcceptor {
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = rcgen::CertificateParams::default().self_signed(&key).unwrap();
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    let provider = Arc::new(pgoutbox_net::tls::crypto_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key.into());
    Arc::new(config.unwrap()).into()
}

/// Records one client's login, and then forwards or rejects its connection.
async fn serve(
    mut client: TcpStream,
    tls: TlsAcceptor,
    upstream_port: Option<u16>,
    logins: Logins,
) -> io::Result<()> {
    // Accept the client's `SSLRequest`.
    read_length_prefixed(&mut client).await?;
    client.write_all(b"S").await?;
    let mut client = tls.accept(client).await?;

    let startup = read_length_prefixed(&mut client).await?;
    client.write_all(&encode_message(b"R", &AUTH_CLEARTEXT_PASSWORD.to_be_bytes())).await?;
    let password = read_message(&mut client).await?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end_matches('\0').to_owned();
    logins.lock().unwrap().push((text(&startup), text(&password)));

    let Some(port) = upstream_port else {
        // Send an `ErrorResponse` with the code `cannot_connect_now`.
        client
            .write_all(&encode_message(b"E", b"SFATAL\0VFATAL\0C57P03\0Mstarting up\0\0"))
            .await?;
        return client.shutdown().await;
    };

    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    server.write_all(&encode_message(b"", &startup)).await?;
    log_in(&mut server).await?;
    copy_bidirectional(&mut client, &mut server).await.map(drop)
}

/// Authenticates to the real server by SCRAM, with the password that every test's relay role has.
/// The server's `AuthenticationOk` stays unread, so that it reaches the client.
async fn log_in(server: &mut TcpStream) -> io::Result<()> {
    // Skip `AuthenticationSASL`, which lists the mechanisms.
    read_message(server).await?;
    let mut scram = ScramSha256::new(b"relay", ChannelBinding::unsupported());
    let mut out = BytesMut::new();
    frontend::sasl_initial_response(SCRAM_SHA_256, scram.message(), &mut out)?;
    server.write_all(&out.split()).await?;

    let server_first = read_message(server).await?;
    scram.update(&server_first[AUTH_CODE_BYTES..])?;
    frontend::sasl_response(scram.message(), &mut out)?;
    server.write_all(&out).await?;

    let server_final = read_message(server).await?;
    scram.finish(&server_final[AUTH_CODE_BYTES..])
}

/// Encodes a protocol message. `tag` is its type byte, or empty for a startup message.
fn encode_message(tag: &[u8], body: &[u8]) -> Vec<u8> {
    [tag, &u32::try_from(body.len() + LENGTH_BYTES).unwrap().to_be_bytes(), body].concat()
}

/// Reads a message that begins with a type byte, and returns its body.
async fn read_message(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    stream.read_u8().await?;
    read_length_prefixed(stream).await
}

async fn read_length_prefixed(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut body = vec![0; stream.read_u32().await? as usize - LENGTH_BYTES];
    stream.read_exact(&mut body).await?;
    Ok(body)
}
