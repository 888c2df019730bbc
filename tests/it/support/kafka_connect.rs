//! Runs a standalone Kafka Connect worker with Debezium. `make parity` compares the relay's
//! messages with Debezium's, and `make compare` compares their performance.

use std::fs;
use std::path::Path;

use pgoutbox::internals::lsn::Lsn;
use serde_json::Value;
use tempfile::TempDir;

use super::services::{debezium_libraries, java, kafka_log_settings};
use super::wait_while_progressing;
use crate::common::http;
use crate::common::port::free_port;
use crate::common::process::{Process, chown_to_server_account, server_command, server_directory};

/// A worker process, which is killed when it is dropped.
pub(crate) struct KafkaConnect {
    process: Process,
    port: u16,
    /// The arguments of `java`, which are kept for a restart.
    arguments: Vec<String>,
    dir: TempDir,
}

impl KafkaConnect {
    /// Starts a worker. Each of `connectors` is the configuration of one connector, including its
    /// `name`.
    pub(crate) async fn start(brokers: &str, connectors: &[&Value]) -> Self {
        let jvm_options = ["-Xmx2g", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"];
        let offset_flush_interval_ms = 500;
        Self::start_with(brokers, connectors, &jvm_options, offset_flush_interval_ms).await
    }

    /// Starts a worker like [`Self::start`], with these JVM options and this
    /// `offset.flush.interval.ms`.
    pub(crate) async fn start_with(
        brokers: &str,
        connectors: &[&Value],
        jvm_options: &[&str],
        offset_flush_interval_ms: u32,
    ) -> Self {
        let dir = server_directory();
        let port = free_port();
        // This writes a file into the worker's directory, and returns its path.
        let write = |name: &str, text: String| {
            let file = dir.path().join(name);
            fs::write(&file, text).unwrap();
            chown_to_server_account(&file);
            file.display().to_string()
        };

        let offsets = dir.path().join("offsets");
        let worker_properties = format!(
            "bootstrap.servers={brokers}\nplugin.discovery=service_load\nlisteners=http://127.0.0.1:{port}\n\
             offset.storage.file.filename={}\noffset.flush.interval.ms={offset_flush_interval_ms}\n\
             key.converter=org.apache.kafka.connect.storage.StringConverter\n\
             value.converter=org.apache.kafka.connect.storage.StringConverter\n",
            offsets.display()
        );

        let mut arguments: Vec<String> = jvm_options.iter().map(|it| (*it).to_owned()).collect();
        arguments.extend([
            format!("-Dlog4j2.configurationFile={}", kafka_log_settings()),
            "-cp".to_owned(),
            format!("{}/*", debezium_libraries()),
            "org.apache.kafka.connect.cli.ConnectStandalone".to_owned(),
            write("worker.properties", worker_properties),
        ]);
        for (index, connector) in connectors.iter().enumerate() {
            arguments.push(write(&format!("{index}.json"), connector.to_string()));
        }
        Self { process: launch(&arguments, dir.path(), port).await, port, arguments, dir }
    }

    /// Waits until the connector's stored offset has reached `last`, the LSN of the last row, and
    /// then returns `None`. If the connector fails instead, this returns the reason.
    pub(crate) async fn wait_until_sent_or_failed(
        &self,
        connector: &str,
        last: Lsn,
    ) -> Option<String> {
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
    pub(crate) fn pid(&self) -> u32 {
        self.process.pid()
    }

    pub(crate) async fn create_connector(&self, connector: &Value) {
        let body = serde_json::json!({"name": connector["name"], "config": connector});
        let answer = http::exchange(self.port, "POST", "/connectors", &body.to_string()).await;
        assert!(answer.as_ref().is_some_and(|(code, _)| *code == 201), "{answer:?}");
    }

    pub(crate) async fn delete_connector(&self, connector: &str) {
        let answer = http::exchange(
            self.port,
            "DELETE",
            &format!("/connectors/{connector}"),
            /* body */ "",
        )
        .await;
        assert!(answer.as_ref().is_some_and(|(code, _)| *code == 204), "{answer:?}");
    }

    pub(crate) fn kill(&mut self) {
        self.process.kill();
    }

    /// Restarts a killed worker with its stored offsets, and with only the connectors that it was
    /// first started with.
    pub(crate) async fn restart(&mut self) {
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
