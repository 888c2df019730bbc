//! Runs PgBouncer for a single test. Each transaction gets whichever of a few server connections is
//! free.

use std::fs;

use tempfile::TempDir;

use super::services::pgbouncer;
use super::{Cluster, Database, wait_until};
use crate::common::port::free_port;
use crate::common::process::{Process, chown_to_server_account, server_command, server_directory};

/// A pooler in transaction mode; dropping it kills it.
pub struct PrivatePooler {
    port: u16,
    _process: Process,
    _dir: TempDir,
}

impl PrivatePooler {
    /// The number of server connections that all clients share.
    pub const POOL_SIZE: u32 = 3;

    /// Starts PgBouncer in front of the server of `database`, and waits until the relay's role can
    /// log in through it.
    pub async fn start(database: &Database) -> Self {
        let dir = server_directory();
        let port = free_port();
        // The relay's role has the name of its database, and the password `relay`.
        let role = database.name();
        let server_port = database.cluster().port();
        let users = dir.path().join("users.txt");
        let settings = format!(
            "[databases]\n* = host=127.0.0.1 port={server_port}\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
             listen_port = {port}\nunix_socket_dir =\nauth_type = trust\nauth_file = {}\n\
             pool_mode = transaction\ndefault_pool_size = {}\n",
            users.display(),
            Self::POOL_SIZE
        );
        let file = dir.path().join("pgbouncer.ini");
        for (path, text) in [(&users, format!("\"{role}\" \"relay\"\n")), (&file, settings)] {
            fs::write(path, text).unwrap();
            chown_to_server_account(path);
        }

        let mut command = server_command(pgbouncer());
        command.arg(&file);
        let process = Process::start(command, &dir.path().join("log"));
        let this = Self { port, _process: process, _dir: dir };

        let relay_url_through_pooler = database.relay_url_at(port);
        let cluster = Cluster::new(&relay_url_through_pooler);
        let database_name = database.name();
        wait_until("a pooler that answers", async || cluster.try_connect(database_name).await.ok())
            .await;
        this
    }

    pub fn port(&self) -> u16 {
        self.port
    }
}
