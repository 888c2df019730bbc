//! A PgBouncer of a test's own: each transaction gets whichever of a few server sessions is free.

use std::fs;

use tempfile::TempDir;

use super::services::pgbouncer;
use super::{Cluster, Database, wait_until};
use crate::common::port::free_port;
use crate::common::process::{Process, give_away, server_command, server_directory};

/// A pooler in transaction mode; dropping it kills it.
pub(crate) struct PrivatePooler {
    port: u16,
    _process: Process,
    _dir: TempDir,
}

impl PrivatePooler {
    /// So many server sessions are shared by all clients.
    pub(crate) const SESSIONS: u32 = 3;

    /// Starts one before the server of `database`, for its role.
    pub(crate) async fn start(database: &Database) -> Self {
        let dir = server_directory();
        let port = free_port();
        let role = database.name();
        let server = database.cluster().port();
        let users = dir.path().join("users.txt");
        let settings = format!(
            "[databases]\n* = host=127.0.0.1 port={server}\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
             listen_port = {port}\nunix_socket_dir =\nauth_type = trust\nauth_file = {}\n\
             pool_mode = transaction\ndefault_pool_size = {}\n",
            users.display(),
            Self::SESSIONS
        );
        let file = dir.path().join("pgbouncer.ini");
        for (path, text) in [(&users, format!("\"{role}\" \"relay\"\n")), (&file, settings)] {
            fs::write(path, text).unwrap();
            give_away(path);
        }
        let mut command = server_command(pgbouncer());
        command.arg(&file);
        let process = Process::start(command, &dir.path().join("log"));
        let this = Self { port, _process: process, _dir: dir };
        let cluster = Cluster::new(&database.relay_url_at(port));
        wait_until("a pooler that answers", async || cluster.try_connect(role).await.ok()).await;
        this
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }
}
