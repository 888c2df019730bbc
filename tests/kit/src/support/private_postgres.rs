//! Runs a PostgreSQL server for a single test, which may configure, stop, kill, replicate or
//! upgrade it.
//!
//! A [`Server`] selects the PostgreSQL version, and `settings` are names and values for
//! `postgresql.conf`. [`PostgresFiles`] is a temporary directory whose subdirectory `data` is the
//! data directory. Its method `as_owner` builds a command that runs in the temporary directory, as
//! the user who owns the files.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tokio::time::Instant;
use uuid::Uuid;

use super::{Cluster, Server};
use crate::common::namespace::Namespace;
use crate::common::port::free_port;
use crate::common::postgres::{CLEAR_COLUMN_OPTIONS, PASSWORD, PostgresFiles};
use crate::common::process::{Process, run};

/// A server; dropping it kills it and deletes its data.
#[derive(Debug)]
pub struct PrivatePostgres {
    process: Process,
    server: Server,
    port: u16,
    files: PostgresFiles,
}

/// The result of `pg_ctl stop`.
#[derive(Clone, Copy, Debug)]
pub struct StopOutcome {
    /// Whether the server has stopped.
    pub has_stopped: bool,
    /// How long `pg_ctl` took.
    pub took: Duration,
}

impl PrivatePostgres {
    /// Starts a fresh server with the settings.
    pub async fn start(server: Server, settings: &[(&str, &str)]) -> Self {
        Self::start_in_namespace(None, server, settings).await
    }

    /// Starts a fresh server inside the network `namespace`, or on the loopback interface if that
    /// is `None`.
    pub async fn start_in_namespace(
        namespace: Option<Namespace>,
        server: Server,
        settings: &[(&str, &str)],
    ) -> Self {
        let mut files = PostgresFiles::copy(server.programs(), &template(server)).unwrap();
        if namespace.is_some() {
            files.write("data/pg_hba.conf", "host all all samenet scram-sha-256");
        }
        files.namespace = namespace;
        Self::start_in(files, server, settings).await
    }

    /// Starts a standby that synchronizes this server's failover slots. From then on, those slots
    /// stream only the WAL that the standby has received.
    pub async fn start_failover_standby(&self) -> Self {
        let admin = self.cluster().connect("postgres").await;
        admin.value("SELECT pg_create_physical_replication_slot('standby', true)").await;
        let settings = [
            ("primary_slot_name", "standby"),
            ("hot_standby_feedback", "on"),
            ("sync_replication_slots", "on"),
        ];
        let standby = self.start_standby(&settings).await;
        admin.alter_system("synchronized_standby_slots", "standby").await;
        standby
    }

    /// Starts a streaming standby of this server.
    pub async fn start_standby(&self, settings: &[(&str, &str)]) -> Self {
        let files = PostgresFiles::empty(self.server.programs());
        let sql = self.cluster().connect("postgres").await;

        // This takes a base backup by hand, because the newest version is installed without
        // `pg_basebackup`.
        sql.run("SELECT pg_backup_start('standby', true)").await;
        let copy = r#"cp -a "$0" data && rm -r data/postmaster.pid data/pg_replslot && mkdir data/pg_replslot"#;
        run(files.as_owner("sh").args(["-c", copy]).arg(self.data_directory()));
        let label = sql.value("SELECT labelfile FROM pg_backup_stop(false)").await.unwrap();
        files.write("data/backup_label", &label);

        files.write("data/standby.signal", "");
        let primary = self.cluster().url("postgres");
        let settings = [settings, &[("primary_conninfo", &primary)]].concat();
        Self::start_in(files, self.server, &settings).await
    }

    /// Stops this server, upgrades it to the version `server` with `pg_upgrade`, and starts the
    /// upgraded server.
    pub async fn upgrade(mut self, server: Server) -> Self {
        self.clear_column_options().await;
        assert!(self.stop("fast").has_stopped);

        // The upgraded server needs a new system identifier, so this runs `initdb` instead of
        // copying the cached data directory (`template`), from which the old server may
        // have been copied too. Data checksums are on by default from PostgreSQL 18, but
        // `pg_upgrade` needs them to match the old server's.
        let is_from_older_version = self.server != server;
        let files =
            initdb(server, if is_from_older_version { &["--no-data-checksums"] } else { &[] });
        configure(&files, free_port(), server, &[]);
        files.upgrade_from(&self.files).unwrap();
        Self::start_in(files, server, &[]).await
    }

    /// Resets the per-column options (`pg_attribute.attoptions`) in every database. PostgreSQL
    /// 15.20 sets an option that 19rc1 refuses to restore, which would make `pg_upgrade` fail.
    async fn clear_column_options(&self) {
        let cluster = self.cluster();
        let query = "SELECT datname FROM pg_database WHERE datallowconn";
        for row in cluster.connect("postgres").await.rows(query).await {
            let sql = cluster.connect(row[0].as_ref().unwrap()).await;
            sql.run(CLEAR_COLUMN_OPTIONS).await;
        }
    }

    async fn start_in(files: PostgresFiles, server: Server, settings: &[(&str, &str)]) -> Self {
        let port = free_port();
        configure(&files, port, server, settings);
        let process = launch(&files, &[]);
        let mut this = Self { process, server, port, files };
        this.wait_ready().await;
        this
    }

    /// Returns a handle that connects to this server as the superuser.
    pub fn cluster(&self) -> Cluster {
        Cluster::new(&format!(
            "postgres://postgres:{PASSWORD}@{}:{}/postgres",
            self.files.host(),
            self.port
        ))
    }

    pub fn socket_directory(&self) -> &Path {
        self.files.directory()
    }

    pub fn data_directory(&self) -> PathBuf {
        self.files.data()
    }

    /// Runs `pg_ctl stop` in the shutdown `mode`, such as `fast`, and waits for at most 15 s.
    pub fn stop(&mut self, mode: &str) -> StopOutcome {
        let begin = Instant::now();
        let status = self
            .files
            .tool("pg_ctl")
            .arg("stop")
            .arg("-D")
            .arg(self.data_directory())
            .args(["-m", mode, "-t", "15", "-s"])
            .status()
            .unwrap();
        StopOutcome { has_stopped: status.success(), took: begin.elapsed() }
    }

    /// Kills the whole server as a crash of the machine would.
    pub fn kill(&mut self) {
        self.process.kill();
        // Another process may reuse the PID, and the stale file would then prevent the next start.
        let pid_file = self.data_directory().join("postmaster.pid");
        if pid_file.exists() {
            fs::remove_file(pid_file).unwrap();
        }
    }

    /// Copies the data directory, as a storage snapshot would. The server must be stopped or
    /// idle.
    pub fn take_snapshot(&self) {
        let data = self.data_directory();
        let snapshot = self.files.directory().join("snapshot");
        let copied = self.files.as_owner("cp").arg("-a").args([data, snapshot]).status().unwrap();
        assert!(copied.success());
        // The copy of a running server's PID file could prevent the start after the restore.
        let pid_file = self.files.directory().join("snapshot/postmaster.pid");
        if pid_file.exists() {
            fs::remove_file(pid_file).unwrap();
        }
    }

    /// Replaces the data directory with the copy that [`PrivatePostgres::take_snapshot`] made.
    pub fn restore_snapshot(&self) {
        fs::remove_dir_all(self.data_directory()).unwrap();
        fs::rename(self.files.directory().join("snapshot"), self.data_directory()).unwrap();
    }

    /// Restarts the server after [`PrivatePostgres::stop`] or [`PrivatePostgres::kill`], on the
    /// same port.
    pub async fn start_again(&mut self) {
        self.start_again_with(&[]).await;
    }

    /// Like [`PrivatePostgres::start_again`], but passes `arguments` to `postgres`.
    pub async fn start_again_with(&mut self, arguments: &[&str]) {
        self.process.wait().await;
        self.process = launch(&self.files, arguments);
        self.wait_ready().await;
    }

    /// Makes a standby the primary.
    pub async fn promote(&self) {
        self.cluster().connect("postgres").await.run("SELECT pg_promote()").await;
    }

    async fn wait_ready(&mut self) {
        let cluster = self.cluster();
        self.process.wait_ready(async |_| cluster.try_connect("postgres").await.is_ok()).await;
    }
}

fn launch(files: &PostgresFiles, arguments: &[&str]) -> Process {
    files.launch(arguments, &files.directory().join("log"))
}

fn configure(files: &PostgresFiles, port: u16, server: Server, settings: &[(&str, &str)]) {
    let mut text = format!(
        "listen_addresses = '{}'\nport = {port}\nunix_socket_directories = '{}'\n",
        files.host(),
        files.directory().display()
    );
    // With `mmap`, dynamic shared memory is in the data directory, so a killed server leaves none
    // of it behind in `/dev/shm`.
    text.push_str("fsync = off\nshared_buffers = 32MB\ndynamic_shared_memory_type = mmap\n");
    // From PostgreSQL 19, logical decoding works with the default `wal_level`.
    if server.major() < 19 {
        text.push_str("wal_level = logical\n");
    }
    for (name, value) in settings {
        text.push_str(&format!("{name} = '{}'\n", value.replace('\'', "''")));
    }

    // This file is included last, so it overrides `postgresql.conf`. `ALTER SYSTEM` still overrides
    // both.
    files.write("data/private.conf", &text);
    let main = files.data().join("postgresql.conf");
    let text = fs::read_to_string(&main).unwrap();
    if !text.contains("private.conf") {
        fs::write(&main, format!("{text}\ninclude 'private.conf'\n")).unwrap();
    }
}

/// Returns a pristine data directory of this version, which is created on first use. New servers
/// copy it, because that is much faster than running `initdb`, which takes about a second.
fn template(server: Server) -> PathBuf {
    let version = run(Command::new(server.programs().join("postgres")).arg("--version"));
    let version = version.trim().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    let template = crate::common::repo_path("target/tmp").join(version);
    if !template.exists() {
        fs::create_dir_all(template.parent().unwrap()).unwrap();
        let files = initdb(server, &[]);
        // Several tests may create the template at once. The first rename succeeds, and the others
        // discard their copies.
        let staging = template.with_extension(Uuid::new_v4().simple().to_string());
        run(Command::new("cp").arg("-a").arg(files.data()).arg(&staging));
        if fs::rename(&staging, &template).is_err() {
            fs::remove_dir_all(&staging).unwrap();
        }
    }
    template
}

fn initdb(server: Server, options: &[&str]) -> PostgresFiles {
    PostgresFiles::initdb(server.programs(), &[&["-A", "scram-sha-256"], options].concat()).unwrap()
}
