//! A private nginx.

use std::{env, fs};

use tempfile::TempDir;

use super::port::free_port;
use super::process::{Process, command, server_directory};

pub(crate) struct Nginx {
    pub port: u16,
    _process: Process,
    _dir: TempDir,
}

impl Nginx {
    /// `server` is the content of its `server` block.
    pub(crate) fn start(server: &str) -> Self {
        let dir = server_directory();
        let port = free_port();
        let ssl = if server.contains("ssl_certificate") { "ssl" } else { "" };
        let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|it| format!("{it}_temp_path {it};"))
            .concat();
        let config = format!(
            "daemon off; master_process off; pid pid; error_log stderr; events {{}}
             http {{ access_log off; {paths} server {{ listen 127.0.0.1:{port} {ssl}; {server} }} }}"
        );
        fs::write(dir.path().join("nginx.conf"), config).unwrap();
        let mut nginx = command(env::var("NGINX").expect("run `dev/services install nginx`"));
        nginx.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(dir.path());
        let mut process = Process::start(nginx, &dir.path().join("log"));
        process.wait_for_port(port);
        Self { port, _process: process, _dir: dir }
    }
}
