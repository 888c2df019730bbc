//! Starts an emulator of Amazon SQS or SNS on loopback, with one FIFO queue or topic, and reads its
//! messages with Amazon's SDK, boto3.
//!
//! ElasticMQ emulates SQS, including its order and deduplication. moto emulates SNS, but forgets a
//! deduplication ID once its message has been read. Neither verifies signatures or enforces all of
//! Amazon's limits.

use std::collections::BTreeMap;
use std::env;
use std::process::Command;

use serde::Deserialize;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::http;
use super::port::free_port;
use super::process::{Process, command, server_directory};

/// The environment of every process that uses an emulator. It keeps them away from the real
/// credentials of the host.
pub const DUMMY_AWS_ENVIRONMENT: [(&str, &str); 7] = [
    ("AWS_ACCESS_KEY_ID", "dummy-key-id"),
    ("AWS_SECRET_ACCESS_KEY", "dummy-secret"),
    ("AWS_REGION", REGION),
    ("AWS_DEFAULT_REGION", REGION),
    ("AWS_CONFIG_FILE", "/dev/null"),
    ("AWS_SHARED_CREDENTIALS_FILE", "/dev/null"),
    ("AWS_EC2_METADATA_DISABLED", "true"),
];

/// The name of each emulator's only queue or topic.
pub const FIFO_NAME: &str = "events.fifo";

const REGION: &str = "eu-west-1";
/// The account that owns everything in moto.
const MOTO_ACCOUNT: &str = "123456789012";
const CONSUMER_SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/common/amazon/consumer.py");
const SNS_SERVER_SCRIPT: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/src/common/amazon/sns_server.py");

/// An emulator and the consumer of its queue or topic. Dropping it kills both.
pub struct Emulator {
    pub port: u16,
    service: Service,
    /// The port on which the consumer hands out new messages.
    consumer_port: u16,
    /// The messages that [`Self::read_all`] has taken from the queue.
    received: Vec<QueueMessage>,
    _consumer: Process,
    _server: Process,
    _dir: TempDir,
}

#[derive(Clone, Copy)]
pub enum Service {
    Sqs,
    Sns,
}

#[derive(Debug, Deserialize)]
pub struct QueueMessage {
    /// The `MessageGroupId`.
    pub group: String,
    /// The message attributes, keyed by their names in lowercase.
    pub headers: BTreeMap<String, String>,
    pub body: String,
}

impl Emulator {
    /// Starts an emulator, and waits until its queue or topic exists.
    pub fn start(service: Service) -> Self {
        let dir = server_directory();
        let port = free_port();
        let (service_name, server_command) = match service {
            Service::Sqs => ("sqs", elasticmq_command(port)),
            Service::Sns => ("sns", moto_command(port)),
        };
        let mut server = Process::start(server_command, &dir.path().join("server.log"));
        server.wait_for_port(port);

        let consumer_port = free_port();
        let mut python = installed_command("AMAZON_PYTHON");
        python.args([CONSUMER_SCRIPT, service_name, FIFO_NAME]);
        python.args([port.to_string(), consumer_port.to_string()]);
        let mut consumer = Process::start(python, &dir.path().join("consumer.log"));
        consumer.wait_for_port(consumer_port);

        Self {
            port,
            service,
            consumer_port,
            received: Vec::new(),
            _consumer: consumer,
            _server: server,
            _dir: dir,
        }
    }

    /// Returns the settings of a sink that connects to `port`, which is that of the emulator or of
    /// a proxy for it.
    pub fn sink_through(&self, port: u16) -> Value {
        let endpoint = format!("http://127.0.0.1:{port}");
        let mut settings = json!({"endpoint": endpoint, "aws_iam": {"region": REGION}});
        match self.service {
            Service::Sqs => json!({"sqs": settings}),
            Service::Sns => {
                settings["account"] = MOTO_ACCOUNT.into();
                json!({"sns": settings})
            }
        }
    }

    /// Returns the settings of a route to the queue or topic.
    pub fn route(&self) -> Value {
        match self.service {
            Service::Sqs => json!({"queue": FIFO_NAME}),
            Service::Sns => json!({"topic": FIFO_NAME}),
        }
    }

    /// Returns every message that the emulator has accepted so far. They are in order within each
    /// message group.
    pub async fn read_all(&mut self) -> &[QueueMessage] {
        let response = http::exchange(self.consumer_port, "GET", "/", "").await;
        let (_code, body) = response.expect("the consumer has failed; see its log");
        self.received.extend(serde_json::from_str::<Vec<QueueMessage>>(&body).unwrap());
        &self.received
    }
}

fn elasticmq_command(port: u16) -> Command {
    let mut java = installed_command("JAVA");
    // These options reduce the JVM's use of CPU and memory.
    java.args(["-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-XX:-UsePerfData", "-Xmx256m"]);
    // By default, ElasticMQ listens on every interface.
    java.arg("-Drest-sqs.bind-hostname=127.0.0.1");
    java.arg(format!("-Drest-sqs.bind-port={port}"));
    java.arg("-Dnode-address.host=127.0.0.1").arg(format!("-Dnode-address.port={port}"));
    // The consumer does not retry, so its idle connection must not close just as it sends a
    // request.
    java.arg("-Dpekko.http.server.idle-timeout=infinite");
    java.arg("-cp").arg(format!("{}/*", installed_path("ELASTICMQ_LIBS")));
    java.arg("org.elasticmq.server.Main");
    java
}

fn moto_command(port: u16) -> Command {
    let mut python = installed_command("AMAZON_PYTHON");
    python.arg(SNS_SERVER_SCRIPT).arg(port.to_string());
    python
}

/// Returns a command with dummy credentials, for the program that the environment variable names.
fn installed_command(variable: &str) -> Command {
    let mut program = command(installed_path(variable));
    program.envs(DUMMY_AWS_ENVIRONMENT).env_remove("AWS_PROFILE");
    program
}

fn installed_path(variable: &str) -> String {
    env::var(variable)
        .unwrap_or_else(|_| panic!("{variable} is not set: run `dev/services install amazon`"))
}
