//! A PostgreSQL server of a test's own: one that may be configured, stopped, killed and replaced.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;
use tokio::time::Instant;
use uuid::Uuid;

use super::port::free_port;
use super::process::{Process, give_away, run, server_command, server_directory};
use super::{Cluster, Server};

/// Of the administrator `postgres`.
const PASSWORD: &str = "postgres";

/// A server; dropping it kills it and deletes its data.
#[derive(Debug)]
pub(crate) struct PrivatePostgres {
    process: Process,
    server: Server,
    port: u16,
    dir: TempDir,
}

/// How a `pg_ctl stop` went.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stop {
    /// Whether the server has stopped.
    pub(crate) done: bool,
    /// How long `pg_ctl` took.
    pub(crate) took: Duration,
}

impl PrivatePostgres {
    /// Starts a fresh server with the settings.
    pub(crate) async fn start(server: Server, settings: &[(&str, &str)]) -> Self {
        let dir = server_directory();
        let data = dir.path().join("data");
        // Root keeps owners, everybody else is the owner.
        run(Command::new("cp").arg("-a").arg(template(server)).arg(&data));
        Self::start_in(dir, server, settings).await
    }

    /// Starts a standby that failover slots of this server are copied to, which then wait for it.
    pub(crate) async fn start_successor(&self) -> Self {
        let admin = self.cluster().connect("postgres").await;
        admin.value("SELECT pg_create_physical_replication_slot('standby', true)").await;
        let settings = [
            ("primary_slot_name", "standby"),
            ("hot_standby_feedback", "on"),
            ("sync_replication_slots", "on"),
        ];
        let standby = self.start_standby(&settings).await;
        admin.set("synchronized_standby_slots", "standby").await;
        standby
    }

    /// Starts a streaming standby of this server.
    pub(crate) async fn start_standby(&self, settings: &[(&str, &str)]) -> Self {
        let (dir, sql) = (server_directory(), self.cluster().connect("postgres").await);
        let data = dir.path().join("data");
        // As `pg_basebackup` does, which the newest version comes without.
        sql.run("SELECT pg_backup_start('standby', true)").await;
        let copy = r#"cp -a "$0" "$1" && rm -r "$1"/postmaster.pid "$1"/pg_replslot && mkdir "$1"/pg_replslot"#;
        run(server_command("sh").args(["-c", copy]).args([&self.data_directory(), &data]));
        let label = sql.value("SELECT labelfile FROM pg_backup_stop(false)").await.unwrap();
        for (name, text) in [("backup_label", &*label), ("standby.signal", "")] {
            fs::write(data.join(name), text).unwrap();
            give_away(&data.join(name));
        }
        let primary = self.cluster().url("postgres");
        let settings = [settings, &[("primary_conninfo", &primary)]].concat();
        Self::start_in(dir, self.server, &settings).await
    }

    /// What `pg_upgrade` makes of this server with the programs of `server`.
    pub(crate) async fn upgrade(mut self, server: Server) -> Self {
        self.clear_column_options().await;
        assert!(self.stop("fast").done);
        let (dir, programs, port) = (server_directory(), server.programs(), free_port());
        let data = dir.path().join("data");
        // Not the copy that others are, which would have the system identifier of the old one. Checksums are on by
        // default from 18 on, and have to be as they were.
        let is_older = self.server != server;
        init(dir.path(), server, if is_older { &["--no-data-checksums"] } else { &[] });
        configure(dir.path(), port, server, &[]);
        run(server_command(programs.join("pg_upgrade"))
            .arg("-b")
            .arg(self.server.programs())
            .arg("-B")
            .arg(&programs)
            .arg("-d")
            .arg(self.data_directory())
            .arg("-D")
            .arg(&data)
            .args(["-U", "postgres", "--no-sync"])
            .args(["-p", &self.port.to_string(), "-P", &port.to_string()])
            .arg("-s")
            .arg(dir.path())
            .env("PGPASSWORD", PASSWORD)
            .current_dir(dir.path()));
        Self::start_in(dir, server, &[]).await
    }

    /// PostgreSQL 15.20 gives each column the option `pg_attver`, which 19rc1 refuses to restore. Tests set no other.
    async fn clear_column_options(&self) {
        let (cluster, query) =
            (self.cluster(), "SELECT datname FROM pg_database WHERE datallowconn");
        for row in cluster.connect("postgres").await.rows(query).await {
            let sql = cluster.connect(row[0].as_ref().unwrap()).await;
            sql.run("UPDATE pg_attribute SET attoptions = NULL WHERE attoptions IS NOT NULL").await;
        }
    }

    async fn start_in(dir: TempDir, server: Server, settings: &[(&str, &str)]) -> Self {
        let port = free_port();
        configure(dir.path(), port, server, settings);
        let process = launch(dir.path(), server, &[]);
        let mut this = Self { process, server, port, dir };
        this.wait_ready().await;
        this
    }

    /// The administrator's way in.
    pub(crate) fn cluster(&self) -> Cluster {
        Cluster::new(&format!("postgres://postgres:{PASSWORD}@127.0.0.1:{}/postgres", self.port))
    }

    /// The directory of its unix socket.
    pub(crate) fn socket_directory(&self) -> &Path {
        self.dir.path()
    }

    /// Its data directory.
    pub(crate) fn data_directory(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// `pg_ctl stop -m MODE -t 15`.
    pub(crate) fn stop(&mut self, mode: &str) -> Stop {
        let begin = Instant::now();
        let status = server_command(self.server.programs().join("pg_ctl"))
            .arg("stop")
            .arg("-D")
            .arg(self.data_directory())
            .args(["-m", mode, "-t", "15", "-s"])
            .status()
            .unwrap();
        Stop { done: status.success(), took: begin.elapsed() }
    }

    /// Kills the whole server as a crash of the machine would.
    pub(crate) fn kill(&mut self) {
        self.process.kill();
        // Its number may be somebody else's by the next start.
        let pid_file = self.data_directory().join("postmaster.pid");
        if pid_file.exists() {
            fs::remove_file(pid_file).unwrap();
        }
    }

    /// Keeps the data of a server that is stopped, as a snapshot of its storage would.
    pub(crate) fn take_snapshot(&self) {
        let (data, snapshot) = (self.data_directory(), self.dir.path().join("snapshot"));
        let copied = server_command("cp").arg("-a").args([data, snapshot]).status().unwrap();
        assert!(copied.success());
    }

    /// Puts the storage back to [`PrivatePostgres::take_snapshot`].
    pub(crate) fn put_back(&self) {
        fs::remove_dir_all(self.data_directory()).unwrap();
        fs::rename(self.dir.path().join("snapshot"), self.data_directory()).unwrap();
    }

    /// Starts it again after [`PrivatePostgres::stop`] or [`PrivatePostgres::kill`], on the same
    /// port.
    pub(crate) async fn start_again(&mut self) {
        self.start_again_with(&[]).await;
    }

    /// The same with arguments on the command line.
    pub(crate) async fn start_again_with(&mut self, arguments: &[&str]) {
        self.process.wait().await;
        self.process = launch(self.dir.path(), self.server, arguments);
        self.wait_ready().await;
    }

    /// Makes a standby the primary.
    pub(crate) async fn promote(&self) {
        self.cluster().connect("postgres").await.run("SELECT pg_promote()").await;
    }

    async fn wait_ready(&mut self) {
        let cluster = self.cluster();
        self.process.wait_ready(async |_| cluster.try_connect("postgres").await.is_ok()).await;
    }
}

fn launch(dir: &Path, server: Server, arguments: &[&str]) -> Process {
    let mut command = server_command(server.programs().join("postgres"));
    command.arg("-D").arg(dir.join("data")).args(arguments);
    Process::start(command, &dir.join("log"))
}

fn configure(dir: &Path, port: u16, server: Server, settings: &[(&str, &str)]) {
    let mut text = format!(
        "listen_addresses = '127.0.0.1'\nport = {port}\nunix_socket_directories = '{}'\n",
        dir.display()
    );
    text.push_str("fsync = off\nshared_buffers = 32MB\n");
    // From 19 on a server's default will do.
    if server.or_fallback() != Server::Newest {
        text.push_str("wal_level = logical\n");
    }
    for (name, value) in settings {
        text.push_str(&format!("{name} = '{}'\n", value.replace('\'', "''")));
    }
    // The last line of a setting counts, and `ALTER SYSTEM` still comes after these.
    let file = dir.join("data/private.conf");
    fs::write(&file, text).unwrap();
    give_away(&file);
    let main = dir.join("data/postgresql.conf");
    let text = fs::read_to_string(&main).unwrap();
    if !text.contains("private.conf") {
        fs::write(&main, format!("{text}\ninclude 'private.conf'\n")).unwrap();
    }
}

/// A fresh data directory to copy: `initdb` takes a second, a copy next to nothing.
fn template(server: Server) -> PathBuf {
    let version = run(Command::new(server.programs().join("postgres")).arg("--version"));
    let version = version.trim().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    let template = Path::new(env!("CARGO_TARGET_TMPDIR")).join(version);
    if !template.exists() {
        let dir = server_directory();
        init(dir.path(), server, &[]);
        // Tests that do the same at the same time: the last one's remains.
        let part = template.with_extension(Uuid::new_v4().simple().to_string());
        run(Command::new("cp").arg("-a").arg(dir.path().join("data")).arg(&part));
        if fs::rename(&part, &template).is_err() {
            fs::remove_dir_all(&part).unwrap();
        }
    }
    template
}

fn init(dir: &Path, server: Server, options: &[&str]) {
    let password = dir.join("password");
    fs::write(&password, PASSWORD).unwrap();
    run(server_command(server.programs().join("initdb"))
        .arg("-D")
        .arg(dir.join("data"))
        .arg(format!("--pwfile={}", password.display()))
        .args(options)
        .args(["-U", "postgres", "-A", "scram-sha-256", "--no-locale", "-E", "UTF8", "--no-sync"]));
}
