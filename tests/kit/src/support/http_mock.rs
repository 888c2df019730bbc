//! Provides a mock HTTP server on loopback, which stands in for a webhook, a proxy or an AWS
//! service. It records every request, and answers with the response that the test's function
//! chooses.

use std::sync::{Arc, Mutex};

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

/// A running mock, which stops when it is dropped.
pub struct HttpMock {
    pub url: String,
    requests: Arc<Mutex<Vec<String>>>,
    task: JoinHandle<()>,
}

impl HttpMock {
    /// Starts the server. `respond` receives each whole request as text, and returns the status
    /// code and the body.
    pub async fn start(respond: fn(&str) -> (u16, String)) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let requests = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&requests);
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let mut stream = BufReader::new(stream);
                let Ok(request) = read_request(&mut stream).await else { continue };
                let (status, body) = respond(&request);
                recorded.lock().unwrap().push(request);

                let length = body.len();
                // Clients ignore the reason phrase, so every status gets the arbitrary word `So`.
                // The TTL header lets the mock act as EC2's instance metadata
                // service, which returns a token's lifetime in seconds.
                let head = format!(
                    "HTTP/1.1 {status} So\r\nContent-Length: {length}\r\nConnection: close\r\n\
                     x-aws-ec2-metadata-token-ttl-seconds: 21600\r\n\r\n"
                );
                stream.write_all((head + &body).as_bytes()).await.ok();
            }
        });
        Self { url, requests, task }
    }

    /// Returns the requests that have arrived since the last call.
    pub fn take_requests(&self) -> Vec<String> {
        std::mem::take(&mut self.requests.lock().unwrap())
    }
}

impl Drop for HttpMock {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn read_request(stream: &mut BufReader<TcpStream>) -> std::io::Result<String> {
    let mut request = String::new();
    // Read the headers, up to the empty line or the end of the stream.
    while stream.read_line(&mut request).await? > "\r\n".len() {}

    let head = request.to_ascii_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    stream.take(length.unwrap_or(0)).read_to_string(&mut request).await?;
    Ok(request)
}
