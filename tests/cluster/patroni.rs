//! Runs a PostgreSQL primary and standby under Patroni, with one etcd, for the cluster test.

use std::fs;
use std::path::Path;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::common::blocking::RUNTIME;
use crate::common::port::free_port;
use crate::common::process::{command, try_run};
use crate::options::env_variable;
use crate::report::{ensure, wait_until};
use crate::server::Server;
use crate::{Result, http, sql};

pub struct Patroni {
    pub members: [Member; 2],
    /// The index of the primary. Whoever causes a promotion updates it.
    pub primary: usize,
    _etcd: Server,
}

impl Patroni {
    /// Starts a cluster from the PostgreSQL programs in `bin_dir`, with these server settings, and
    /// creates the role `relay`.
    pub fn start(bin_dir: &str, parameters: &Value) -> Result<Self> {
        let (etcd, address) = start_etcd()?;
        let member = |name| Member::new(name, &address, bin_dir, parameters);
        let mut cluster = Self { members: [member("n1")?, member("n2")?], primary: 0, _etcd: etcd };
        cluster.members[0].start()?;
        wait_until("a primary", 120, || cluster.primary().ensure_api_returns_ok("/primary"))?;
        cluster.sql("CREATE ROLE relay LOGIN REPLICATION IN ROLE pg_monitor")?;
        cluster.members[1].start()?;
        cluster.wait_for_standby()?;
        Ok(cluster)
    }

    pub fn primary(&self) -> &Member {
        &self.members[self.primary]
    }

    pub fn standby(&self) -> &Member {
        &self.members[1 - self.primary]
    }

    /// Runs `sql` on the primary as the superuser, and returns the first value of the result.
    pub fn sql(&self, sql: &str) -> Result<String> {
        sql::value(self.primary().port, sql)
    }

    pub fn relay_url(&self) -> String {
        let [first, second] = self.members.each_ref().map(|member| member.port);
        format!("postgres://relay@127.0.0.1:{first},127.0.0.1:{second}/postgres?sslmode=disable")
    }

    /// Runs a shell command in which `patronictl` is configured for this cluster, and answers "y"
    /// to its prompt.
    pub fn shell(&self, line: &str) -> Result<String> {
        let mut shell = self.primary().server.command("sh");
        shell.env("PATH", format!("{}:/usr/bin:/bin", env_variable("CLUSTER_PATRONI_BIN")?));
        shell.env("PATRONICTL_CONFIG_FILE", self.primary().server.path("patroni.yml"));
        try_run(shell.arg("-c").arg(format!("echo y | {line}"))).map_err(|error| {
            // A Python traceback ends with the cause.
            let error = error.to_string();
            let lines: Vec<_> = error.lines().collect();
            format!("`{line}` failed: {}", lines[lines.len().saturating_sub(5)..].join("\n")).into()
        })
    }

    pub fn wait_for_standby(&self) -> Result {
        wait_until("a streaming standby", 120, || {
            self.standby().ensure_api_returns_ok("/replica")?;
            let state = sql::value(self.standby().port, "SELECT status FROM pg_stat_wal_receiver")?;
            ensure(state == "streaming", format!("its WAL receiver is `{state}`"))
        })
    }

    /// Succeeds if the standby has a copy of the relays' slot, `orders`, that would survive a
    /// promotion.
    pub fn ensure_slot_synchronized(&self) -> Result {
        // A synchronized slot stays temporary until the primary's slot has passed a
        // running-transactions WAL record. This writes one, which PostgreSQL otherwise does
        // only every 15 s.
        self.sql("SELECT pg_log_standby_snapshot()")?;
        // A slot that is not `synced` is stale: it is left over from the time when this member was
        // the primary.
        let state_query = "SELECT CASE WHEN NOT synced THEN 'stale' WHEN temporary THEN 'temporary' \
                    ELSE coalesce(invalidation_reason, 'valid') END \
                    FROM pg_replication_slots WHERE slot_name = 'orders'";
        let state = sql::value(self.standby().port, state_query)?;
        let copy = if state.is_empty() { "missing" } else { &state };
        ensure(copy == "valid", format!("the standby's slot is {copy}"))
    }
}

/// One Patroni process and the PostgreSQL server that it manages.
pub struct Member {
    /// The port of PostgreSQL.
    pub port: u16,
    /// The Patroni process and its working directory.
    pub server: Server,
    api_port: u16,
    /// The base content of `patroni.yml`.
    config: Value,
}

impl Member {
    fn new(name: &str, etcd: &str, bin_dir: &str, parameters: &Value) -> Result<Self> {
        let server = Server::new(name);
        let port = free_port();
        let api_port = free_port();
        let address = format!("127.0.0.1:{port}");
        let api = format!("127.0.0.1:{api_port}");
        let config = json!({
            "scope": "shop",
            "name": name,
            "etcd3": {"host": etcd},
            "restapi": {"listen": api, "connect_address": api},
            "watchdog": {"mode": "off"},
            "bootstrap": {
                "initdb": ["no-sync", "no-locale", "data-checksums", {"encoding": "UTF8"}],
                // A short `ttl` of the leader lock speeds up failovers, and 20 s is Patroni's minimum.
                "dcs": {"ttl": 20, "loop_wait": 2, "retry_timeout": 8, "postgresql": {
                    "use_pg_rewind": true,
                    "parameters": parameters,
                    "pg_hba": ["host all,replication all 127.0.0.1/32 trust"],
                }},
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "bin_dir": bin_dir,
                "data_dir": server.path("data"),
                "pgpass": server.path("pgpass"),
                "authentication": {
                    "superuser": {"username": "postgres"},
                    "replication": {"username": "replicator"},
                },
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                "parameters": {
                    "unix_socket_directories": server.directory(),
                    "fsync": "off",
                    "shared_buffers": "32MB",
                    // With `mmap`, a killed server leaves nothing behind in /dev/shm.
                    "dynamic_shared_memory_type": "mmap",
                },
            },
        });
        let member = Self { port, server, api_port, config };
        let extra_setting = None;
        member.write_config(extra_setting)?;
        Ok(member)
    }

    /// Writes `patroni.yml` with the base configuration and, if given, the name and value of one
    /// more PostgreSQL setting. It takes effect on reload.
    pub fn write_config(&self, setting: Option<(&str, &str)>) -> Result {
        let mut config = self.config.clone();
        if let Some((name, value)) = setting {
            config["postgresql"]["parameters"][name] = json!(value);
        }
        self.server.write("patroni.yml", &config.to_string(), 0o644)
    }

    /// Calls [`Self::write_config`], reloads Patroni, and waits until the additional setting, if
    /// any, is in effect.
    pub fn set_extra_setting(&mut self, setting: Option<(&str, &str)>) -> Result {
        self.write_config(setting)?;
        self.signal_patroni(Signal::HUP);
        setting.map_or(Ok(()), |(name, value)| self.wait_for_setting(name, value))
    }

    pub fn wait_for_setting(&self, name: &str, value: &str) -> Result {
        wait_until(&format!("`{name}` to be `{value}`"), 30, || {
            let actual = sql::value(self.port, &format!("SHOW {name}"))?;
            ensure(actual == value, format!("it is `{actual}`"))
        })
    }

    pub fn start(&mut self) -> Result {
        let patroni = Path::new(&env_variable("CLUSTER_PATRONI_BIN")?).join("patroni");
        let mut patroni = self.server.command(patroni);
        patroni.arg("patroni.yml");
        self.server.start(patroni);
        Ok(())
    }

    /// Shuts the member down cleanly, which releases the leader lock.
    pub fn stop(&mut self) -> Result {
        self.signal_patroni(Signal::TERM);
        // Unlike this test's own waits, `wait_for_exit` takes milliseconds.
        let status = self.server.process.as_mut().and_then(|patroni| patroni.wait_for_exit(60_000));
        ensure(status.is_some(), "Patroni did not stop within 60 s")
    }

    /// Signals Patroni and every PostgreSQL process.
    pub fn signal(&mut self, signal: Signal) {
        self.signal_patroni(signal);
        let Some(postmaster) = self.postmaster() else { return };
        // Suspend the postmaster first, so that it cannot start a child after its children have
        // been listed.
        kill_process(postmaster, Signal::STOP).ok();
        let children = try_run(command("pgrep").arg("-P").arg(postmaster.as_raw_pid().to_string()));
        for pid in children.unwrap_or_default().lines().filter_map(parse_pid).chain([postmaster]) {
            kill_process(pid, signal).ok();
        }
    }

    fn signal_patroni(&mut self, signal: Signal) {
        if let Some(patroni) = &mut self.server.process {
            patroni.try_signal(signal);
        }
    }

    /// Returns the PID of the running postmaster. The PID file outlives a killed server, so this
    /// also checks that the process runs in the data directory.
    fn postmaster(&self) -> Option<Pid> {
        let data = self.server.path("data").canonicalize().ok()?;
        let file = fs::read_to_string(data.join("postmaster.pid")).ok()?;
        let number = file.lines().next()?;
        let postmaster = parse_pid(number)?;
        let working_directory = fs::read_link(format!("/proc/{number}/cwd")).ok()?;
        (working_directory == data).then_some(postmaster)
    }

    fn ensure_api_returns_ok(&self, path: &str) -> Result {
        let answer = RUNTIME.block_on(http::get(self.api_port, path));
        ensure(matches!(answer, Some((200, _))), format!("Patroni answers {answer:?}"))
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

/// Starts etcd, and returns it with its client address.
fn start_etcd() -> Result<(Server, String)> {
    let mut server = Server::new("etcd");
    let port = free_port();
    let client = format!("http://127.0.0.1:{port}");
    let peer = format!("http://127.0.0.1:{}", free_port());
    let mut etcd = server.command(env_variable("CLUSTER_ETCD")?);
    etcd.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    etcd.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    etcd.args(["--initial-cluster", &format!("default={peer}")]);
    if cfg!(target_arch = "aarch64") {
        etcd.env("ETCD_UNSUPPORTED_ARCH", "arm64");
    }
    server.start(etcd);
    server.wait_for_log("ready to serve client requests")?;
    Ok((server, format!("127.0.0.1:{port}")))
}

fn parse_pid(number: &str) -> Option<Pid> {
    Pid::from_raw(number.parse().ok().filter(|number| *number > 0)?)
}
