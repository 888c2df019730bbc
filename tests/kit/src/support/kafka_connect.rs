//! Runs a Kafka Connect worker with Debezium. `make parity` compares the relay's
//! messages with Debezium's, and `make compare` compares their performance.

use std::fs;
use std::path::Path;

use serde_json::Value;
use tempfile::TempDir;
use uuid::Uuid;

use super::services::{debezium_libraries, java, kafka_log_settings};
use super::{wait_until, wait_while_progressing};
use crate::common::http;
use crate::common::port::free_port;
use crate::common::process::{Process, chown_to_server_account, server_command, server_directory};
use crate::support::Lsn;

/// A worker process, which is killed when it is dropped.
pub struct KafkaConnect {
    process: Process,
    port: u16,
    /// The arguments of `java`, which are kept for a restart.
    arguments: Vec<String>,
    dir: TempDir,
}

impl KafkaConnect {
    /// Starts a standalone worker. Each of `connectors` is the configuration of one connector,
    /// including its `name`.
    pub async fn start(brokers: &str, connectors: &[&Value]) -> Self {
        let jvm_options = ["-Xmx2g", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"];
        let offset_flush_interval_ms = 500;
        Self::start_with(brokers, connectors, &jvm_options, offset_flush_interval_ms).await
    }

    /// Starts a worker like [`Self::start`], with these JVM options and this
    /// `offset.flush.interval.ms`.
    pub async fn start_with(
        brokers: &str,
        connectors: &[&Value],
        jvm_options: &[&str],
        offset_flush_interval_ms: u32,
    ) -> Self {
        let dir = server_directory();
        let properties = format!(
            "offset.storage.file.filename={}\noffset.flush.interval.ms={offset_flush_interval_ms}\n",
            dir.path().join("offsets").display()
        );
        Self::start_class("ConnectStandalone", dir, brokers, &properties, connectors, jvm_options)
            .await
    }

    /// Starts the main `class` of one of Kafka Connect's modes, with that mode's `properties`.
    async fn start_class(
        class: &str,
        dir: TempDir,
        brokers: &str,
        properties: &str,
        connectors: &[&Value],
        jvm_options: &[&str],
    ) -> Self {
        let port = free_port();
        // This writes a file into the worker's directory, and returns its path.
        let write = |name: &str, text: String| {
            let file = dir.path().join(name);
            fs::write(&file, text).unwrap();
            chown_to_server_account(&file);
            file.display().to_string()
        };

        let worker_properties = format!(
            "bootstrap.servers={brokers}\nplugin.discovery=service_load\nlisteners=http://127.0.0.1:{port}\n\
             key.converter=org.apache.kafka.connect.storage.StringConverter\n\
             value.converter=org.apache.kafka.connect.storage.StringConverter\n{properties}"
        );

        let mut arguments: Vec<String> = jvm_options.iter().map(|it| (*it).to_owned()).collect();
        arguments.extend([
            format!("-Dlog4j2.configurationFile={}", kafka_log_settings()),
            "-cp".to_owned(),
            format!("{}/*", debezium_libraries()),
            format!("org.apache.kafka.connect.cli.{class}"),
            write("worker.properties", worker_properties),
        ]);
        for (index, connector) in connectors.iter().enumerate() {
            arguments.push(write(&format!("{index}.json"), connector.to_string()));
        }
        Self { process: launch(&arguments, dir.path(), port).await, port, arguments, dir }
    }

    /// Waits until the connector's stored offset has reached `last`, the LSN of the last row, and
    /// then returns `None`. If the connector fails instead, this returns the reason.
    pub async fn wait_until_sent_or_failed(&self, connector: &str, last: Lsn) -> Option<String> {
        let port = self.port;
        wait_while_progressing(&format!("{connector} to send its last row"), async || {
            let get_json = async |resource: &str| -> Value {
                let answer = http::get(port, &format!("/connectors/{connector}/{resource}")).await;
                let body = answer.map_or_default(|(_, body)| body);
                serde_json::from_str(&body).unwrap_or_default()
            };
            let status = get_json("status").await;
            let offsets = get_json("offsets").await;
            if let Some(reason) = failure_reason(&status) {
                return Ok(Some(reason));
            }

            let sent = offsets["offsets"][0]["offset"]["lsn"].as_u64();
            match sent.is_some_and(|sent| Lsn::new(sent) >= last) {
                true => Ok(None),
                // The wait continues for as long as the offset or the worker's CPU time keeps
                // changing.
                false => Err((sent, self.process.cpu_seconds())),
            }
        })
        .await
    }
}

#[allow(dead_code, reason = "only `make compare` uses these")]
impl KafkaConnect {
    /// Starts a worker with `exactly.once.source.support`. That needs the distributed mode, so the
    /// worker is the only member of a new group, and keeps its state in topics.
    pub async fn start_exactly_once(
        brokers: &str,
        connectors: &[&Value],
        jvm_options: &[&str],
    ) -> Self {
        let group = format!("connect-{}", Uuid::new_v4().simple());
        let mut properties = format!("group.id={group}\nexactly.once.source.support=enabled\n");
        for state in ["config", "offset", "status"] {
            properties += &format!(
                "{state}.storage.topic={group}-{state}\n{state}.storage.replication.factor=1\n"
            );
        }
        properties += "offset.storage.partitions=1\nstatus.storage.partitions=1\n";
        // A restarted worker resumes once the killed one's session has expired, and the rebalance
        // delay has passed, which is 5 minutes by default. A broker accepts no shorter session.
        properties += "session.timeout.ms=6000\nheartbeat.interval.ms=2000\n";
        properties += "scheduled.rebalance.max.delay.ms=0\n";

        // This mode accepts connectors only through the REST API.
        let connector_files = [];
        let worker = Self::start_class(
            "ConnectDistributed",
            server_directory(),
            brokers,
            &properties,
            &connector_files,
            jvm_options,
        )
        .await;
        for connector in connectors {
            worker.create_connector(connector).await;
        }
        worker
    }

    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    pub async fn create_connector(&self, connector: &Value) {
        // A new worker listens before it serves its API, and before it has joined its group.
        wait_until("the worker to be healthy", async || {
            http::get(self.port, "/health").await.filter(|(code, _)| *code == 200)
        })
        .await;

        let body = serde_json::json!({"name": connector["name"], "config": connector});
        let answer = self.request("POST", "/connectors", &body.to_string()).await;
        assert!(answer.as_ref().is_some_and(|(code, _)| *code == 201), "{answer:?}");
    }

    pub async fn delete_connector(&self, connector: &str) {
        let path = format!("/connectors/{connector}");
        let answer = self.request("DELETE", &path, /* body */ "").await;
        assert!(answer.as_ref().is_some_and(|(code, _)| *code == 204), "{answer:?}");
    }

    /// Sends a request to the REST API, and repeats it while the answer is 409, with which a
    /// distributed worker says that it is rebalancing.
    async fn request(&self, method: &str, path: &str, body: &str) -> Option<(u16, String)> {
        wait_while_progressing("the end of a rebalance", async || {
            match http::exchange(self.port, method, path, body).await {
                Some((409, reason)) => Err(reason),
                answer => Ok(answer),
            }
        })
        .await
    }

    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Restarts a killed worker with its stored offsets. A standalone one has only the connectors
    /// that it was first started with.
    pub async fn restart(&mut self) {
        self.process = launch(&self.arguments, self.dir.path(), self.port).await;
    }
}

/// Starts the JVM, and waits until the REST API answers.
async fn launch(arguments: &[String], dir: &Path, port: u16) -> Process {
    let mut command = server_command(java());
    command.args(arguments);
    let mut process = Process::start(command, &dir.join("log"));
    process.wait_ready(async |_| http::get(port, "/connectors").await.is_some()).await;
    process
}

/// Returns the innermost cause in the stack trace of a failed connector or task, or `None` if
/// neither has failed.
fn failure_reason(status: &Value) -> Option<String> {
    let trace = status["connector"]["trace"].as_str().or(status["tasks"][0]["trace"].as_str())?;
    let mut causes = trace.lines().filter_map(|line| line.strip_prefix("Caused by: "));
    Some(causes.next_back().or(trace.lines().next())?.to_owned())
}
