//! Tests when requests share a connection, against an HTTPS server that answers with the number of
//! the connection.

use std::sync::Arc;
use std::{fs, io};

use pgoutbox_config::{HttpTls, TlsFiles};
use tempfile::NamedTempFile;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio_rustls::TlsAcceptor;

use crate::http_client::{HttpError, RelayPeer};
use crate::tls::server_config;

#[tokio::test]
async fn a_connection_is_reused_until_a_certificate_file_changes() {
    let (mut peer, ca_file) = start_server().await;
    // One file has both the client's certificate and its key.
    let identity = NamedTempFile::new().unwrap();
    write_new_certificate_and_key(&identity);
    peer.tls.identity = Some((identity.path().to_owned(), identity.path().to_owned()));
    assert_eq!(connection_of_get(&peer, "/a").await, "1");
    assert_eq!(connection_of_get(&peer, "/b").await, "1");

    // A new client certificate causes a new connection.
    write_new_certificate_and_key(&identity);
    assert_ne!(connection_of_get(&peer, "/a").await, "1");

    // So does a new CA file, with which the client no longer trusts the server.
    write_new_certificate_and_key(&ca_file);
    assert!(matches!(peer.get("/a").await, Err(HttpError::Tls(_))));
}

#[tokio::test]
async fn a_request_is_repeated_if_the_server_closes_the_reused_connection() {
    let (peer, _ca_file) = start_server().await;
    assert_eq!(connection_of_get(&peer, "/").await, "1");
    assert_ne!(connection_of_get(&peer, "/close-if-reused").await, "1");
}

#[tokio::test]
async fn a_command_that_must_not_be_repeated_gets_a_new_connection() {
    let (peer, _ca_file) = start_server().await;
    // A POST to a relay is such a command.
    for expected in ["1", "2"] {
        let response = peer.post_json("/", "".into()).await.unwrap();
        assert_eq!(response.headers()["x-connection"], expected);
    }
}

#[test]
fn a_request_does_not_use_the_connection_of_an_idle_runtime() {
    let server_runtime = Runtime::new().unwrap();
    let (peer, _ca_file) = server_runtime.block_on(start_server());
    // Only the runtime that opened a connection drives it. `first` is idle during the second
    // request, which would therefore hang on the same connection.
    let first = Builder::new_current_thread().enable_all().build().unwrap();
    let second = Builder::new_current_thread().enable_all().build().unwrap();
    assert_eq!(first.block_on(connection_of_get(&peer, "/")), "1");
    assert_eq!(second.block_on(connection_of_get(&peer, "/")), "2");
}

/// Sends a GET request, and returns the number of the connection on which it was answered.
async fn connection_of_get(peer: &RelayPeer, path: &str) -> String {
    let response = peer.get(path).await.unwrap();
    response.headers()["x-connection"].to_str().unwrap().to_owned()
}

fn write_new_certificate_and_key(file: &NamedTempFile) {
    let signed = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    fs::write(file, [signed.cert.pem(), signed.signing_key.serialize_pem()].concat()).unwrap();
}

/// Starts the server, and returns a client for it and that client's CA file.
async fn start_server() -> (RelayPeer, NamedTempFile) {
    let file = NamedTempFile::new().unwrap();
    write_new_certificate_and_key(&file);
    let path = file.path().to_owned();
    let files = HttpTls { cert_file: path.clone(), key_file: path.clone(), ca_file: None };
    let config = server_config(&files).unwrap();

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        let mut number = 0;
        while let Ok((socket, _)) = listener.accept().await {
            number += 1;
            tokio::spawn(serve(TlsAcceptor::from(Arc::clone(&config)), socket, number));
        }
    });
    let tls = TlsFiles { ca_file: Some(path), ..TlsFiles::default() };
    (RelayPeer { url, credentials: None, tls }, file)
}

/// Answers the requests of one connection. They must have no body.
async fn serve(acceptor: TlsAcceptor, socket: TcpStream, number: u32) -> io::Result<()> {
    let mut stream = acceptor.accept(socket).await?;
    let mut is_reused = false;
    loop {
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            request.push(stream.read_u8().await?);
        }
        if is_reused && request.starts_with(b"GET /close-if-reused ") {
            return Ok(());
        }
        let response = format!("HTTP/1.1 204 So\r\nx-connection: {number}\r\n\r\n");
        stream.write_all(response.as_bytes()).await?;
        stream.flush().await?;
        is_reused = true;
    }
}
