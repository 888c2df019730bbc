//! PgBouncer in transaction mode. It connects through the proxy, so that network faults apply to its clients too.

use std::net::TcpStream;
use std::path::Path;

use crate::Result;
use crate::common::blocking::pause;
use crate::common::port::free_port;
use crate::common::process::Process;
use crate::options::variable;
use crate::postgres::Cluster;

pub struct Pooler {
    pub port: u16,
    _process: Process,
}

impl Pooler {
    /// Runs as the owner of `cluster`, because PgBouncer refuses to run as root.
    pub fn start(cluster: &Cluster, upstream: u16, logs: &Path) -> Result<Self> {
        let port = free_port();
        let settings = format!(
            "[databases]\npostgres = host=127.0.0.1 port={upstream} user=relay\n[pgbouncer]\n\
             listen_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n\
             pool_mode = transaction\nserver_round_robin = 1\nserver_login_retry = 0\n\
             default_pool_size = 50\nmax_client_conn = 500\n"
        );
        cluster.write("pgbouncer.ini", &settings);
        let mut command = cluster.as_owner(variable("PGBOUNCER")?);
        command.arg("pgbouncer.ini");
        let mut process = Process::start(command, &logs.join("pgbouncer.log"));
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            if !process.is_running() {
                return Err("PgBouncer did not start; see pgbouncer.log".into());
            }
            pause(10);
        }
        Ok(Self { port, _process: process })
    }
}
