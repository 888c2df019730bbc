//! A Cassandra node of a test's own, which it may stop and start.

use std::fs;

use tempfile::TempDir;

use crate::common::port::free_port;
use crate::common::process::{Process, give_away, server_command, server_directory};

const NODE: &str = include_str!("../../../dev/lib/cassandra-node");

pub(crate) struct PrivateCassandra {
    process: Option<Process>,
    dir: TempDir,
    /// Its address is `127.0.0.N`.
    number: u8,
    datacenter: &'static str,
    /// For storage and for CQL. A cluster's nodes share them.
    ports: [u16; 2],
}

impl PrivateCassandra {
    /// `yaml` is added to its configuration.
    pub(crate) async fn start(yaml: &str) -> Self {
        Self::create(1, "dc1", [free_port(), free_port()], yaml).await
    }

    /// Starts another node of the cluster.
    pub(crate) async fn start_peer(&self, number: u8, datacenter: &'static str) -> Self {
        Self::create(number, datacenter, self.ports, "").await
    }

    async fn create(number: u8, datacenter: &'static str, ports: [u16; 2], yaml: &str) -> Self {
        let mut this = Self { process: None, dir: server_directory(), number, datacenter, ports };
        let extra = this.dir.path().join("extra.yaml");
        fs::write(&extra, yaml).unwrap();
        give_away(&extra);
        this.restart().await;
        this
    }

    pub(crate) fn address(&self) -> String {
        format!("127.0.0.{}:{}", self.number, self.ports[1])
    }

    /// In an orderly way: a lone replica that is killed loses acknowledged writes.
    pub(crate) async fn stop(&mut self) {
        self.end("TERM").await;
    }

    pub(crate) async fn end(&mut self, signal: &str) {
        if let Some(mut process) = self.process.take() {
            process.signal(signal);
            process.wait().await;
        }
    }

    pub(crate) async fn restart(&mut self) {
        self.stop().await;
        let mut command = server_command("bash");
        let number = self.number;
        command.args(["-c", NODE, "cassandra-node"]).arg(self.dir.path());
        command
            .args([format!("127.0.0.{number}"), self.datacenter.to_owned()])
            .args(self.ports.map(|it| it.to_string()));
        // Otherwise a killed peer returns without its keyspaces.
        command.env("CASSANDRA_FLUSH_SCHEMA", (number > 1).to_string());
        let process = self.process.insert(Process::start(command, &self.dir.path().join("log")));
        process.wait_ready(async |log| log.contains("Startup complete")).await;
    }
}
