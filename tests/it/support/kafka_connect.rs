//! Kafka Connect with Debezium in it, for `make parity` and `make compare`.

use std::fs;
use std::path::Path;

use pgoutbox::lsn::Lsn;
use serde_json::Value;
use tempfile::TempDir;

use super::services::{debezium_libraries, java, kafka_log_settings};
use super::wait_while_moving;
use crate::common::http;
use crate::common::port::free_port;
use crate::common::process::{Process, give_away, server_command, server_directory};

/// One worker; dropping it kills it.
pub(crate) struct KafkaConnect {
    process: Process,
    port: u16,
    /// Of `java`.
    arguments: Vec<String>,
    dir: TempDir,
}

impl KafkaConnect {
    /// Starts it with some connectors, each named by its setting `name`.
    pub(crate) async fn start(brokers: &str, connectors: &[&Value]) -> Self {
        let java = ["-Xmx2g", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"];
        Self::start_with(brokers, connectors, &java, 500).await
    }

    /// The same with options for the JVM, and `offset.flush.interval.ms`.
    pub(crate) async fn start_with(
        brokers: &str,
        connectors: &[&Value],
        java: &[&str],
        flush_ms: u32,
    ) -> Self {
        let dir = server_directory();
        let port = free_port();
        let write = |name: &str, text: String| {
            let file = dir.path().join(name);
            fs::write(&file, text).unwrap();
            give_away(&file);
            file.display().to_string()
        };
        let offsets = dir.path().join("offsets");
        let worker = format!(
            "bootstrap.servers={brokers}\nplugin.discovery=service_load\nlisteners=http://127.0.0.1:{port}\n\
             offset.storage.file.filename={}\noffset.flush.interval.ms={flush_ms}\n\
             key.converter=org.apache.kafka.connect.storage.StringConverter\n\
             value.converter=org.apache.kafka.connect.storage.StringConverter\n",
            offsets.display()
        );
        let mut arguments: Vec<String> = java.iter().map(|it| (*it).to_owned()).collect();
        arguments.extend([
            format!("-Dlog4j2.configurationFile={}", kafka_log_settings()),
            "-cp".to_owned(),
            format!("{}/*", debezium_libraries()),
            "org.apache.kafka.connect.cli.ConnectStandalone".to_owned(),
            write("worker.properties", worker),
        ]);
        for (index, connector) in connectors.iter().enumerate() {
            arguments.push(write(&format!("{index}.json"), connector.to_string()));
        }
        Self { process: launch(&arguments, dir.path(), port).await, port, arguments, dir }
    }

    /// Waits until a connector has sent all up to the record whose row is at `last` or behind it, or until
    /// it has failed: then with the reason.
    pub(crate) async fn wait_sent(&self, connector: &str, last: Lsn) -> Option<String> {
        let port = self.port;
        wait_while_moving(&format!("{connector} to send its last row"), async || {
            let ask = async |what: &str| -> Value {
                let answer = http::get(port, &format!("/connectors/{connector}/{what}")).await;
                let body = answer.map(|(_, body)| body).unwrap_or_default();
                serde_json::from_str(&body).unwrap_or_default()
            };
            let status = ask("status").await;
            let offsets = ask("offsets").await;
            if let Some(trace) = failure(&status) {
                return Ok(Some(trace));
            }
            let sent = offsets["offsets"][0]["offset"]["lsn"].as_u64();
            match sent.is_some_and(|sent| Lsn::new(sent) >= last) {
                true => Ok(None),
                false => Err((sent, self.process.work())),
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

    pub(crate) async fn create(&self, connector: &Value) {
        let body = serde_json::json!({"name": connector["name"], "config": connector});
        let answer = http::exchange(self.port, "POST", "/connectors", &body.to_string()).await;
        assert!(answer.as_ref().is_some_and(|(code, _)| *code == 201), "{answer:?}");
    }

    pub(crate) async fn delete(&self, connector: &str) {
        let answer =
            http::exchange(self.port, "DELETE", &format!("/connectors/{connector}"), "").await;
        assert!(answer.as_ref().is_some_and(|(code, _)| *code == 204), "{answer:?}");
    }

    pub(crate) fn kill(&mut self) {
        self.process.kill();
    }

    /// Starts a killed worker again, with its offsets and its first connectors.
    pub(crate) async fn restart(&mut self) {
        self.process = launch(&self.arguments, self.dir.path(), self.port).await;
    }
}

async fn launch(arguments: &[String], dir: &Path, port: u16) -> Process {
    let mut command = server_command(java());
    command.args(arguments);
    let mut process = Process::start(command, &dir.join("log"));
    process.wait_ready(async |_| http::get(port, "/connectors").await.is_some()).await;
    process
}

/// The innermost cause that a failed connector or task names.
fn failure(status: &Value) -> Option<String> {
    let trace = status["connector"]["trace"].as_str().or(status["tasks"][0]["trace"].as_str())?;
    let mut causes = trace.lines().filter_map(|line| line.strip_prefix("Caused by: "));
    Some(causes.next_back().or(trace.lines().next())?.to_owned())
}
