//! A Cassandra node of a test's own, which it may stop and start.

use std::fs;

use tempfile::TempDir;

use crate::common::port::free_port;
use crate::common::process::{Process, give_away, server_command, server_directory};

const NODE: &str = include_str!("../../../dev/lib/cassandra-node");

pub(crate) struct PrivateCassandra {
    process: Option<Process>,
    dir: TempDir,
    /// Its address is `127.0.0.N`, and its data center `dcN`.
    number: u8,
    /// For storage and for CQL. A cluster's nodes share them.
    ports: [u16; 2],
}

impl PrivateCassandra {
    /// `yaml` is added to its configuration.
    pub(crate) async fn start(yaml: &str) -> Self {
        Self::create(1, [free_port(), free_port()], yaml).await
    }

    /// Starts the node of a second data center.
    pub(crate) async fn start_peer(&self) -> Self {
        Self::create(2, self.ports, "").await
    }

    async fn create(number: u8, ports: [u16; 2], yaml: &str) -> Self {
        let mut this = Self { process: None, dir: server_directory(), number, ports };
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
        if let Some(mut process) = self.process.take() {
            process.signal("TERM");
            process.wait().await;
        }
    }

    pub(crate) async fn restart(&mut self) {
        self.stop().await;
        let (mut command, number) = (server_command("bash"), self.number);
        command.args(["-c", NODE, "cassandra-node"]).arg(self.dir.path());
        command
            .args([format!("127.0.0.{number}"), format!("dc{number}")])
            .args(self.ports.map(|it| it.to_string()));
        let process = self.process.insert(Process::start(command, &self.dir.path().join("log")));
        process.wait_ready(async |log| log.contains("Startup complete")).await;
    }
}
