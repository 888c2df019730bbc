//! Starts an nginx on a free port for one test or benchmark. Dropping it stops the server and
//! deletes its files.

use std::{env, fs};

use tempfile::TempDir;

use super::port::free_port;
use super::process::{Process, command, server_directory};

pub struct Nginx {
    pub port: u16,
    _process: Process,
    _dir: TempDir,
}

impl Nginx {
    /// Starts nginx with `server` as the content of its `server` block, and waits until it listens.
    /// It uses TLS if that block names a certificate.
    pub fn start(server: &str) -> Self {
        let dir = server_directory();
        let port = free_port();
        let ssl = if server.contains("ssl_certificate") { "ssl" } else { "" };
        // Relative paths keep all temporary files in `dir` instead of the system's directories.
        let temp_paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|module| format!("{module}_temp_path {module};"))
            .concat();
        let config = format!(
            "daemon off; master_process off; pid pid; error_log stderr; events {{}}
             http {{ access_log off; {temp_paths} server {{ listen 127.0.0.1:{port} {ssl}; {server} }} }}"
        );
        fs::write(dir.path().join("nginx.conf"), config).unwrap();

        let mut nginx = command(env::var("NGINX").expect("run `dev/services install nginx`"));
        nginx.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(dir.path());
        let mut process = Process::start(nginx, &dir.path().join("log"));
        process.wait_for_port(port);
        Self { port, _process: process, _dir: dir }
    }
}
