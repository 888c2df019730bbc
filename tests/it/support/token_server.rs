//! Signs tokens, and gives them by HTTP to the client `relay` with the secret `hush hush` (RFC 6749, section 4.4).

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

/// Its tokens are valid for one key; it ends when this is dropped.
pub(crate) struct TokenServer {
    port: u16,
    signer: Arc<Signer>,
    task: JoinHandle<()>,
}

struct Signer {
    key: EcdsaKeyPair,
    lifetime: Duration,
    given: AtomicUsize,
}

impl Drop for TokenServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl TokenServer {
    pub(crate) async fn start(lifetime: Duration) -> Self {
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let random = SystemRandom::new();
        let key = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        let key = EcdsaKeyPair::from_pkcs8(algorithm, key.as_ref(), &random).unwrap();
        let signer = Arc::new(Signer { key, lifetime, given: AtomicUsize::new(0) });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let signing = Arc::clone(&signer);
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let _gone = answer(stream, &signing).await;
            }
        });
        Self { port, signer, task }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://127.0.0.1:{}/token", self.port)
    }

    /// What its tokens can be checked with (RFC 7517).
    pub(crate) fn keys(&self) -> Value {
        // An uncompressed point: 4, x, y.
        let (x, y) = self.signer.key.public_key().as_ref()[1..].split_at(32);
        let [x, y] = [x, y].map(|part| URL_SAFE_NO_PAD.encode(part));
        let key = json!({"kty": "EC", "crv": "P-256", "kid": "k", "alg": "ES256", "use": "sig", "x": x, "y": y});
        json!({ "keys": [key] })
    }

    /// How many tokens were given by HTTP.
    pub(crate) fn given(&self) -> usize {
        self.signer.given.load(Ordering::SeqCst)
    }

    /// A token for `audience` that outlives the test, since nothing renews it.
    pub(crate) fn token(&self, audience: &str) -> String {
        self.signer.token(audience, Duration::from_secs(3600))
    }
}

impl Signer {
    fn token(&self, audience: &str, lifetime: Duration) -> String {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
        let encode = |part: Value| URL_SAFE_NO_PAD.encode(part.to_string());
        let head = encode(json!({"alg": "ES256", "kid": "k", "typ": "JWT"}));
        let claims = json!({
            "sub": "relay", "iss": "tests", "aud": audience, "scope": "write",
            "iat": now.as_secs(), "exp": (now + lifetime).as_secs(),
        });
        let text = format!("{head}.{}", encode(claims));
        let signature = self.key.sign(&SystemRandom::new(), text.as_bytes()).unwrap();
        format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature))
    }
}

async fn answer(mut stream: TcpStream, signer: &Signer) -> std::io::Result<()> {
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
        signer.given.fetch_add(1, Ordering::SeqCst);
        let lifetime = signer.lifetime.as_secs();
        (
            200,
            json!({"access_token": signer.token("kafka", signer.lifetime), "token_type": "Bearer", "expires_in": lifetime}),
        )
    } else {
        (401, json!({"error": "invalid_client"}))
    };
    let body = body.to_string();
    let head = format!(
        "HTTP/1.1 {status} So\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    );
    stream.write_all((head + &body).as_bytes()).await
}
