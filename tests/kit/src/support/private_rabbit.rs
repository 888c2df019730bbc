//! Runs a RabbitMQ node for one test at a time, which may configure, stop or kill it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rustix::process::getpgrp;
use tempfile::TempDir;

use super::Certificates;
use super::management::Management;
use super::pool::{Lent, Pool};
use super::rabbit_node::RabbitNode;
use super::services::{RabbitVersion, rabbit_port_mapper};
use crate::common::port::free_port;
use crate::common::process::{Process, chown_to_server_account, server_command, server_directory};

/// The shell script that runs a node or one of its CLI tools. It is copied into the node's
/// directory as `run`, and reads `node.env` there.
const SCRIPT: &str = include_str!("../../../../dev/lib/rabbitmq-node");

/// A node; dropping it kills it and deletes its data.
pub struct PrivateRabbit {
    process: Process,
    node: RabbitNode,
    dir: TempDir,
}

impl PrivateRabbit {
    /// Borrows the pooled node of this version. A test that raises a resource alarm must clear it,
    /// because the next test reuses the node.
    pub async fn from_pool(version: RabbitVersion) -> Lent<Self> {
        const MAX_NODES_PER_VERSION: usize = 1;
        static OLDEST: Pool<PrivateRabbit> = Pool::new(MAX_NODES_PER_VERSION);
        static NEWEST: Pool<PrivateRabbit> = Pool::new(MAX_NODES_PER_VERSION);
        let pool = match version {
            RabbitVersion::Oldest => &OLDEST,
            RabbitVersion::Newest => &NEWEST,
        };
        pool.lend(async || Self::start(version, &[]).await, Self::heal).await
    }

    /// Restarts or resumes a node that the last test killed or froze.
    async fn heal(&mut self) -> Result<(), String> {
        if self.process.exit_status().is_some() {
            self.process = launch(self.dir.path());
        }
        self.signal("CONT");
        self.process.try_ready(has_started).await
    }

    /// Starts a fresh node, with `settings` added to `rabbitmq.conf` as names and values.
    pub async fn start(version: RabbitVersion, settings: &[(&str, &str)]) -> Self {
        Self::start_with_files(version, settings, &[]).await
    }

    /// Starts a node that also accepts OAuth 2 tokens for the audience `rabbitmq`, signed with
    /// HS256 under the key ID `k`. `backend_settings` put the OAuth 2 backend into
    /// `auth_backends.2`, directly or behind the cache.
    pub async fn start_with_oauth(
        version: RabbitVersion,
        signing_key: &[u8],
        backend_settings: &[(&str, &str)],
    ) -> Self {
        // A channel notices an expired token at its next tick, which by default comes once per
        // minute.
        let advanced = r#"[
            {rabbit, [{channel_tick_interval, 500}]},
            {rabbitmq_auth_backend_oauth2, [
                {resource_server_id, <<"rabbitmq">>},
                {key_config, [{signing_keys, #{<<"k">> => {map,
                    #{<<"kty">> => <<"oct">>, <<"alg">> => <<"HS256">>, <<"k">> => <<"$KEY">>}
                }}}]}
            ]}
        ].
        "#;
        let advanced = advanced.replace("$KEY", &URL_SAFE_NO_PAD.encode(signing_key));
        let files = [
            (
                "enabled_plugins",
                "[rabbitmq_management,rabbitmq_auth_backend_oauth2,rabbitmq_auth_backend_cache].",
            ),
            ("advanced.config", advanced.as_str()),
        ];
        let settings = [&[("auth_backends.1", "internal")], backend_settings].concat();
        Self::start_with_files(version, &settings, &files).await
    }

    /// Like [`Self::start`], but first adds or replaces `files` in the node's directory, given as
    /// names and contents.
    async fn start_with_files(
        version: RabbitVersion,
        settings: &[(&str, &str)],
        files: &[(&str, &str)],
    ) -> Self {
        let dir = server_directory();
        let node = RabbitNode {
            port: free_port(),
            tls_port: free_port(),
            management: Management::new(free_port()),
            script: dir.path().join("run"),
            is_private: true,
        };
        configure(dir.path(), version, &node, settings);
        for (name, text) in files {
            let file = dir.path().join(name);
            fs::write(&file, text).unwrap();
            chown_to_server_account(&file);
        }

        let process = launch(dir.path());
        let mut this = Self { process, node, dir };
        this.wait_ready().await;
        this
    }

    /// Starts a node that also listens with TLS. Through SASL EXTERNAL, it accepts client
    /// certificates from the CA of `certificates`, and takes the common name as the user name.
    pub async fn start_with_tls(
        version: RabbitVersion,
        certificates: &Certificates,
        settings: &[(&str, &str)],
    ) -> Self {
        let path = |path: std::path::PathBuf| path.to_str().unwrap().to_owned();
        let files = [
            ("ssl_options.cacertfile", path(certificates.ca_certificate())),
            ("ssl_options.certfile", path(certificates.certificate())),
            ("ssl_options.keyfile", path(certificates.key())),
        ];
        let mut all_settings: Vec<(&str, &str)> = vec![
            ("ssl_options.verify", "verify_peer"),
            ("ssl_cert_login_from", "common_name"),
            ("auth_mechanisms.1", "EXTERNAL"),
            ("auth_mechanisms.2", "PLAIN"),
        ];
        all_settings.extend(files.iter().map(|(name, path)| (*name, path.as_str())));
        all_settings.extend(settings);
        Self::start(version, &all_settings).await
    }

    /// Returns the handle that provides the node's ports, management API and CLI tools.
    pub fn node(&self) -> &RabbitNode {
        &self.node
    }

    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Stops the node gracefully, and waits for it to exit.
    pub async fn stop(&mut self) {
        self.process.signal("TERM");
        self.process.wait().await;
    }

    /// Restarts the node after [`PrivateRabbit::kill`] or [`PrivateRabbit::stop`], with its data
    /// and ports.
    pub async fn start_again(&mut self) {
        self.process = launch(self.dir.path());
        self.wait_ready().await;
    }

    /// Sends a signal by its name without `SIG`. `STOP` simulates a hanging broker.
    pub fn signal(&self, signal: &str) {
        self.process.signal(signal);
    }

    async fn wait_ready(&mut self) {
        self.process.wait_ready(has_started).await;
    }
}

async fn has_started(log: &str) -> bool {
    log.contains("Server startup complete")
}

fn launch(dir: &Path) -> Process {
    let script = dir.join("run");
    let is_benchmark = !cfg!(debug_assertions);
    let mut command =
        if is_benchmark { server_command(script) } else { command_for_busy_machine(&script) };
    command.arg("rabbitmq-server");
    Process::start(command, &dir.join("log"))
}

/// Returns a command that runs the node so that it stays responsive while many tests run in
/// parallel.
///
/// Linux's autogroup scheduling divides the CPU equally among process sessions, so `setsid` gives
/// the node a session of its own. Otherwise the node would split one share with all tests and their
/// processes, and delay the tests that wait to borrow it.
fn command_for_busy_machine(script: &Path) -> Command {
    let mut command = server_command("setsid");
    command.arg(script);
    // `server_command` starts a new process group by default. As a group's leader, `setsid` would
    // fork, and the node would not have the PID to which tests send signals. So the command
    // starts in the process group of the tests instead.
    command.process_group(getpgrp().as_raw_nonzero().get());
    // Erlang synchronizes all its schedulers whenever it loads a module, which is slow on a busy
    // machine. So the node gets one scheduler of each kind, which is not bound to a CPU (`u`).
    command.env("ERL_FLAGS", "+S 1 +SDcpu 1 +SDio 1").env("RABBITMQ_SCHEDULER_BIND_TYPE", "u");
    command
}

/// Writes the node's script and configuration files into `dir`. `settings` come last, so they
/// override the defaults.
fn configure(dir: &Path, version: RabbitVersion, node: &RabbitNode, settings: &[(&str, &str)]) {
    let name = dir.file_name().unwrap().to_str().unwrap().replace('.', "-");
    let environment = format!(
        "AMQP_HOME='{}'\nRABBITMQ_NODENAME={name}@localhost\nRABBITMQ_DIST_PORT={}\n\
         ERL_EPMD_PORT={}\n",
        version.home().display(),
        free_port(),
        rabbit_port_mapper(),
    );

    let mut text = format!(
        "listeners.tcp.1 = 127.0.0.1:{}\nmanagement.tcp.ip = 127.0.0.1\n\
         management.tcp.port = {}\nlog.console = true\nlog.console.use_colors = off\n\
         log.file = false\ndisk_free_limit.absolute = 50MB\n",
        node.port,
        node.management.port(),
    );
    if settings.iter().any(|(name, _)| name.starts_with("ssl_options")) {
        text.push_str(&format!("listeners.ssl.1 = 127.0.0.1:{}\n", node.tls_port));
    }
    text.extend(settings.iter().map(|(name, value)| format!("{name} = {value}\n")));

    for (file, text) in [
        ("run", SCRIPT),
        ("node.env", &environment),
        ("enabled_plugins", "[rabbitmq_management,rabbitmq_auth_mechanism_ssl]."),
        ("rabbitmq.conf", &text),
    ] {
        let file = dir.join(file);
        fs::write(&file, text).unwrap();
        chown_to_server_account(&file);
    }
    fs::set_permissions(dir.join("run"), fs::Permissions::from_mode(0o755)).unwrap();
}
