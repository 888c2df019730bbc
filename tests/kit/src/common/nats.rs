//! Starts a NATS server for one test or benchmark, and creates and reads its JetStream streams.

use std::time::Duration;
use std::{env, fs};

use async_nats::{Client, ConnectOptions};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::port::free_port;
use super::process::{Process, command, server_directory};
use super::received::ReceivedMessage;

const MAX_API_ATTEMPTS: usize = 200;
const API_RETRY_DELAY: Duration = Duration::from_millis(200);

pub struct NatsServer {
    pub port: u16,
    pub process: Process,
    _dir: TempDir,
}

impl NatsServer {
    /// Starts a server with JetStream, and waits until it listens. `extra_config` is appended to
    /// its configuration file.
    pub fn start(extra_config: &str) -> Self {
        let dir = server_directory();
        let port = free_port();
        let store = format!("store_dir: {:?}, max_file: 8G", dir.path());
        let file = dir.path().join("nats.conf");
        fs::write(
            &file,
            format!(
                "listen: 127.0.0.1:{port}\nserver_name: n{port}\njetstream {{ {store} }}\n{extra_config}\n"
            ),
        )
        .unwrap();

        let mut nats = command(env::var("NATS_SERVER").expect("run `dev/services install nats`"));
        nats.arg("-c").arg(file);
        let mut process = Process::start(nats, &dir.path().join("log"));
        process.wait_for_port(port);
        Self { port, process, _dir: dir }
    }

    pub fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port)
    }

    /// Connects a client for the server's streams.
    pub async fn streams(&self) -> Streams {
        let options = ConnectOptions::new().request_timeout(Some(Duration::from_secs(2)));
        let client = Box::pin(options.connect(self.url())).await.unwrap();
        Streams(client)
    }
}

/// A client of JetStream's stream API.
pub struct Streams(pub Client);

impl Streams {
    /// Sends a request to `$JS.API.STREAM.{method}`, and returns the response. It retries after an
    /// error, because a cluster may be electing a leader, and panics if no attempt succeeds.
    pub async fn api(&self, method: &str, body: Value) -> Value {
        let mut answer = Value::Null;
        for _ in 0..MAX_API_ATTEMPTS {
            let response =
                self.0.request(format!("$JS.API.STREAM.{method}"), body.to_string().into()).await;
            answer = response
                .map_or(Value::Null, |message| serde_json::from_slice(&message.payload).unwrap());
            if answer.is_object() && answer["error"].is_null() {
                return answer;
            }
            tokio::time::sleep(API_RETRY_DELAY).await;
        }
        panic!("{method}: {answer}");
    }

    /// Creates a stream with this name and these JetStream settings.
    pub async fn create(&self, name: &str, mut settings: Value) {
        settings["name"] = name.into();
        self.api(&format!("CREATE.{name}"), settings).await;
    }

    /// Returns the messages of `stream`, except for the first `skipped` ones.
    pub async fn read(&self, stream: &str, skipped: usize) -> Vec<ReceivedMessage> {
        let info = self.api(&format!("INFO.{stream}"), json!({})).await;
        let last_seq = info["state"]["last_seq"].as_u64().unwrap();
        let first_seq = skipped as u64 + 1;

        let mut messages = Vec::new();
        for seq in first_seq..=last_seq {
            let answer = self.api(&format!("MSG.GET.{stream}"), json!({"seq": seq})).await;
            let field = |name: &str| answer["message"][name].as_str().unwrap_or_default();
            let headers = String::from_utf8(STANDARD.decode(field("hdrs")).unwrap()).unwrap();
            let headers = headers
                .lines()
                .filter_map(|it| it.split_once(": "))
                .map(|(name, value)| (name.to_lowercase(), value.to_owned()));
            messages.push(ReceivedMessage {
                destination: field("subject").to_owned(),
                headers: headers.collect(),
                body: STANDARD.decode(field("data")).unwrap(),
            });
        }
        messages
    }
}
