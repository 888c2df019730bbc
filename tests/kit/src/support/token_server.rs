//! An OAuth 2.0 token endpoint for the tests of Kafka's OAUTHBEARER login.
//!
//! It issues signed JWTs to the client `relay` with the secret `hush hush`, through the client
//! credentials grant (RFC 6749, section 4.4).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

/// A running endpoint, which signs all its tokens with one new key. Dropping it stops it.
pub struct TokenServer {
    port: u16,
    signer: Arc<Signer>,
    task: JoinHandle<()>,
}

struct Signer {
    key: EcdsaKeyPair,
    /// How long a token that is issued over HTTP stays valid.
    lifetime: Duration,
    issued_count: AtomicUsize,
}

impl Drop for TokenServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl TokenServer {
    pub async fn start(lifetime: Duration) -> Self {
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let random = SystemRandom::new();
        let key = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        let key = EcdsaKeyPair::from_pkcs8(algorithm, key.as_ref(), &random).unwrap();
        let signer = Arc::new(Signer { key, lifetime, issued_count: AtomicUsize::new(0) });

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let task_signer = Arc::clone(&signer);
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let _ignored_io_error = serve_token_request(stream, &task_signer).await;
            }
        });
        Self { port, signer, task }
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}/token", self.port)
    }

    /// Returns the JSON Web Key Set (RFC 7517) with which a broker can verify the tokens.
    pub fn keys(&self) -> Value {
        // The public key is an uncompressed curve point: a tag byte, and then 32 bytes each for x
        // and y.
        let (x, y) = self.signer.key.public_key().as_ref()[1..].split_at(32);
        let [x, y] = [x, y].map(|part| URL_SAFE_NO_PAD.encode(part));
        let key = json!({"kty": "EC", "crv": "P-256", "kid": "k", "alg": "ES256", "use": "sig", "x": x, "y": y});
        json!({ "keys": [key] })
    }

    /// Returns how many tokens have been issued over HTTP.
    pub fn issued_count(&self) -> usize {
        self.signer.issued_count.load(Ordering::SeqCst)
    }

    /// Signs a token for `audience` without an HTTP request. It is valid for an hour, so that a
    /// test never has to renew it.
    pub fn token(&self, audience: &str) -> String {
        self.signer.token(audience, Duration::from_secs(3600))
    }
}

impl Signer {
    fn token(&self, audience: &str, lifetime: Duration) -> String {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
        let encode = |part: Value| URL_SAFE_NO_PAD.encode(part.to_string());
        let header = encode(json!({"alg": "ES256", "kid": "k", "typ": "JWT"}));
        let claims = json!({
            "sub": "relay", "iss": "tests", "aud": audience, "scope": "write",
            "iat": now.as_secs(), "exp": (now + lifetime).as_secs(),
        });
        let signing_input = format!("{header}.{}", encode(claims));
        let signature = self.key.sign(&SystemRandom::new(), signing_input.as_bytes()).unwrap();
        format!("{signing_input}.{}", URL_SAFE_NO_PAD.encode(signature))
    }
}

async fn serve_token_request(mut stream: TcpStream, signer: &Signer) -> std::io::Result<()> {
    // The request is complete once this expected body has arrived.
    const FORM: &str = "grant_type=client_credentials&scope=write%3Aall";
    let mut request = String::new();
    while !request.ends_with(FORM) {
        let mut part = [0; 4096];
        let length = stream.read(&mut part).await?;
        if length == 0 {
            return Ok(());
        }
        request.push_str(std::str::from_utf8(&part[..length]).unwrap());
    }

    let login = format!("Basic {}", STANDARD.encode("relay:hush hush"));
    let (status, body) = if request.contains(&login) {
        signer.issued_count.fetch_add(1, Ordering::SeqCst);
        let lifetime = signer.lifetime.as_secs();
        (
            200,
            json!({"access_token": signer.token("kafka", signer.lifetime), "token_type": "Bearer", "expires_in": lifetime}),
        )
    } else {
        (401, json!({"error": "invalid_client"}))
    };

    let body = body.to_string();
    // `So` is an arbitrary reason phrase, which clients ignore.
    let head = format!(
        "HTTP/1.1 {status} So\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    );
    stream.write_all((head + &body).as_bytes()).await
}
