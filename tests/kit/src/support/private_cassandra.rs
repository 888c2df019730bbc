//! Runs Cassandra nodes for a single test, which may stop and restart them.

use std::fs;

use tempfile::TempDir;

use crate::common::port::free_port;
use crate::common::process::{Process, chown_to_server_account, server_command, server_directory};

/// The shell script that configures and runs a node. Its arguments are the node's directory,
/// address, data center, storage port and CQL port. It appends the directory's `extra.yaml` to
/// `cassandra.yaml`.
const NODE_SCRIPT: &str = include_str!("../../../../dev/lib/cassandra-node");

/// One node. Dropping it kills the process and deletes its data.
pub struct PrivateCassandra {
    /// This is `None` while the node is stopped.
    process: Option<Process>,
    dir: TempDir,
    /// The node's number in its cluster, from 1. The node listens on `127.0.0.{number}`.
    number: u8,
    datacenter: &'static str,
    /// The storage port and the CQL port, which are the same for all nodes of a cluster.
    ports: [u16; 2],
}

impl PrivateCassandra {
    /// Starts the first node of a new cluster, in the data center `dc1`. `yaml` is added to its
    /// configuration.
    pub async fn start(yaml: &str) -> Self {
        let number = 1;
        Self::create(number, "dc1", [free_port(), free_port()], yaml).await
    }

    /// Starts another node of the cluster.
    pub async fn start_peer(&self, number: u8, datacenter: &'static str) -> Self {
        let extra_yaml = "";
        Self::create(number, datacenter, self.ports, extra_yaml).await
    }

    async fn create(number: u8, datacenter: &'static str, ports: [u16; 2], yaml: &str) -> Self {
        let mut this = Self { process: None, dir: server_directory(), number, datacenter, ports };
        let extra = this.dir.path().join("extra.yaml");
        fs::write(&extra, yaml).unwrap();
        chown_to_server_account(&extra);
        this.restart().await;
        this
    }

    /// Returns the `host:port` for CQL clients.
    pub fn address(&self) -> String {
        let [_storage_port, cql_port] = self.ports;
        format!("127.0.0.{}:{}", self.number, cql_port)
    }

    /// Stops the node gracefully, because killing the only replica would lose acknowledged writes.
    pub async fn stop(&mut self) {
        self.stop_with_signal("TERM").await;
    }

    /// Sends `signal`, such as `KILL`, and waits for the node to exit. Does nothing if the node is
    /// stopped.
    pub async fn stop_with_signal(&mut self, signal: &str) {
        if let Some(mut process) = self.process.take() {
            process.signal(signal);
            process.wait().await;
        }
    }

    /// Stops the node if it is running, starts it, and waits until it is ready.
    pub async fn restart(&mut self) {
        self.stop().await;

        let mut command = server_command("bash");
        let number = self.number;
        // `cassandra-node` becomes the script's `$0`, and its arguments follow.
        command.args(["-c", NODE_SCRIPT, "cassandra-node"]).arg(self.dir.path());
        command
            .args([format!("127.0.0.{number}"), self.datacenter.to_owned()])
            .args(self.ports.map(|it| it.to_string()));
        // Tests kill the peers, which are all nodes but the first. A killed node restarts without
        // its keyspaces, unless it has flushed each schema change to disk.
        let is_peer = number > 1;
        command.env("CASSANDRA_FLUSH_SCHEMA", is_peer.to_string());

        let process = self.process.insert(Process::start(command, &self.dir.path().join("log")));
        process.wait_ready(async |log| log.contains("Startup complete")).await;
    }
}
