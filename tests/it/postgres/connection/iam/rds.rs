//! Stands in for RDS: asks for a cleartext password over TLS, and keeps it.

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

/// It ends when this is dropped.
pub(super) struct Rds {
    pub(super) port: u16,
    logins: Logins,
    task: JoinHandle<()>,
}

/// The startup message as text, and the password.
type Logins = Arc<Mutex<Vec<(String, String)>>>;

impl Rds {
    /// Passes sessions on to the server at the port `behind`. Without one, it says that it is starting up.
    pub(super) async fn start(behind: Option<u16>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let logins = Logins::default();
        let tls = acceptor();
        let seen = Arc::clone(&logins);
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, tls.clone(), behind, Arc::clone(&seen)));
            }
        });
        Self { port, logins, task }
    }

    /// Those since the last call.
    pub(super) fn take_logins(&self) -> Vec<(String, String)> {
        std::mem::take(&mut self.logins.lock().unwrap())
    }
}

impl Drop for Rds {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn acceptor() -> TlsAcceptor {
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = rcgen::CertificateParams::default().self_signed(&key).unwrap();
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key.into());
    Arc::new(config.unwrap()).into()
}

async fn serve(
    mut client: TcpStream,
    tls: TlsAcceptor,
    behind: Option<u16>,
    logins: Logins,
) -> io::Result<()> {
    body(&mut client).await?;
    client.write_all(b"S").await?;
    let mut client = tls.accept(client).await?;
    let startup = body(&mut client).await?;
    client.write_all(&framed(b"R", &3_u32.to_be_bytes())).await?;
    let password = message(&mut client).await?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end_matches('\0').to_owned();
    logins.lock().unwrap().push((text(&startup), text(&password)));
    let Some(port) = behind else {
        client.write_all(&framed(b"E", b"SFATAL\0VFATAL\0C57P03\0Mstarting up\0\0")).await?;
        return client.shutdown().await;
    };
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    server.write_all(&framed(b"", &startup)).await?;
    log_in(&mut server).await?;
    copy_bidirectional(&mut client, &mut server).await.map(drop)
}

/// With the password of the tests' relay roles, up to the server's `AuthenticationOk`.
async fn log_in(server: &mut TcpStream) -> io::Result<()> {
    message(server).await?;
    let mut scram = ScramSha256::new(b"relay", ChannelBinding::unsupported());
    let mut out = BytesMut::new();
    frontend::sasl_initial_response(SCRAM_SHA_256, scram.message(), &mut out)?;
    server.write_all(&out.split()).await?;
    scram.update(&message(server).await?[4..])?;
    frontend::sasl_response(scram.message(), &mut out)?;
    server.write_all(&out).await?;
    scram.finish(&message(server).await?[4..])
}

fn framed(tag: &[u8], body: &[u8]) -> Vec<u8> {
    [tag, &u32::try_from(body.len() + 4).unwrap().to_be_bytes(), body].concat()
}

async fn message(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    stream.read_u8().await?;
    body(stream).await
}

async fn body(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut body = vec![0; stream.read_u32().await? as usize - 4];
    stream.read_exact(&mut body).await?;
    Ok(body)
}
