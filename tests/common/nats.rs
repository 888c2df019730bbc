//! A private NATS server, and a reader of its streams.

use std::time::Duration;
use std::{env, fs};

use async_nats::{Client, ConnectOptions};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::port::free_port;
use super::process::{Process, command, server_directory};
use super::received::Received;

pub(crate) struct NatsServer {
    pub port: u16,
    pub process: Process,
    _dir: TempDir,
}

impl NatsServer {
    /// `more` is appended to its configuration.
    pub(crate) fn start(more: &str) -> Self {
        let dir = server_directory();
        let port = free_port();
        let store = format!("store_dir: {:?}, max_file: 8G", dir.path());
        let file = dir.path().join("nats.conf");
        fs::write(
            &file,
            format!(
                "listen: 127.0.0.1:{port}\nserver_name: n{port}\njetstream {{ {store} }}\n{more}\n"
            ),
        )
        .unwrap();
        let mut nats = command(env::var("NATS_SERVER").expect("run `dev/services install nats`"));
        nats.arg("-c").arg(file);
        let mut process = Process::start(nats, &dir.path().join("log"));
        process.wait_for_port(port);
        Self { port, process, _dir: dir }
    }

    pub(crate) fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port)
    }

    pub(crate) async fn streams(&self) -> Streams {
        Streams(
            Box::pin(
                ConnectOptions::new()
                    .request_timeout(Some(Duration::from_secs(2)))
                    .connect(self.url()),
            )
            .await
            .unwrap(),
        )
    }
}

pub(crate) struct Streams(pub Client);

impl Streams {
    /// Retries, because a cluster may be electing a leader.
    pub(crate) async fn api(&self, method: &str, body: Value) -> Value {
        let mut answer = Value::Null;
        for _ in 0..200 {
            let response =
                self.0.request(format!("$JS.API.STREAM.{method}"), body.to_string().into()).await;
            answer =
                response.map_or(Value::Null, |it| serde_json::from_slice(&it.payload).unwrap());
            if answer.is_object() && answer["error"].is_null() {
                return answer;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        panic!("{method}: {answer}");
    }

    pub(crate) async fn create(&self, name: &str, mut settings: Value) {
        settings["name"] = name.into();
        self.api(&format!("CREATE.{name}"), settings).await;
    }

    /// The messages after the first `skipped`.
    pub(crate) async fn read(&self, stream: &str, skipped: usize) -> Vec<Received> {
        let last = self.api(&format!("INFO.{stream}"), json!({})).await["state"]["last_seq"]
            .as_u64()
            .unwrap();
        let mut messages = Vec::new();
        for seq in skipped as u64 + 1..=last {
            let answer = self.api(&format!("MSG.GET.{stream}"), json!({"seq": seq})).await;
            let text = |name: &str| answer["message"][name].as_str().unwrap_or_default();
            let headers = String::from_utf8(STANDARD.decode(text("hdrs")).unwrap()).unwrap();
            let headers = headers
                .lines()
                .filter_map(|it| it.split_once(": "))
                .map(|(name, value)| (name.to_lowercase(), value.to_owned()));
            messages.push(Received {
                destination: text("subject").to_owned(),
                headers: headers.collect(),
                body: STANDARD.decode(text("data")).unwrap(),
            });
        }
        messages
    }
}
