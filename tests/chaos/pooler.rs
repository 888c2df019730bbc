//! Runs PgBouncer in transaction mode for the chaos test. It reaches PostgreSQL through the test's
//! proxy, so that network faults apply to its clients too.

use std::net::TcpStream;
use std::path::Path;

use crate::Result;
use crate::common::blocking::pause_ms;
use crate::common::port::free_port;
use crate::common::process::Process;
use crate::options::required_env;
use crate::postgres::Cluster;

pub struct Pooler {
    pub port: u16,
    _process: Process,
}

impl Pooler {
    /// Starts PgBouncer and waits until it listens. PgBouncer refuses to run as root, so it runs as
    /// the system user who owns the files of `cluster`. `upstream_port` is the port of the
    /// proxy in front of PostgreSQL.
    pub fn start(cluster: &Cluster, upstream_port: u16, log_dir: &Path) -> Result<Self> {
        let port = free_port();
        // `server_round_robin` spreads a client's transactions over the server connections. With
        // `server_login_retry = 0`, PgBouncer retries at once after a failed login to the server.
        let settings = format!(
            "[databases]\npostgres = host=127.0.0.1 port={upstream_port} user=relay\n[pgbouncer]\n\
             listen_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n\
             pool_mode = transaction\nserver_round_robin = 1\nserver_login_retry = 0\n\
             default_pool_size = 50\nmax_client_conn = 500\n"
        );
        cluster.write("pgbouncer.ini", &settings);

        let mut command = cluster.as_owner(required_env("PGBOUNCER")?);
        command.arg("pgbouncer.ini");
        let mut process = Process::start(command, &log_dir.join("pgbouncer.log"));
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            if !process.is_running() {
                return Err("PgBouncer did not start; see pgbouncer.log".into());
            }
            pause_ms(10);
        }
        Ok(Self { port, _process: process })
    }
}
