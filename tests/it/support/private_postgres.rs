//! A PostgreSQL server of a test's own: one that may be configured, stopped, killed and replaced.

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
pub(crate) struct PrivatePostgres {
    process: Process,
    server: Server,
    port: u16,
    files: PostgresFiles,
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
        Self::start_behind(None, server, settings).await
    }

    /// The same in a network namespace.
    pub(crate) async fn start_behind(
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
        let files = PostgresFiles::empty(self.server.programs());
        let sql = self.cluster().connect("postgres").await;
        // As `pg_basebackup` does, which the newest version comes without.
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

    /// What `pg_upgrade` makes of this server with the programs of `server`.
    pub(crate) async fn upgrade(mut self, server: Server) -> Self {
        self.clear_column_options().await;
        assert!(self.stop("fast").done);
        // Not the copy that others are, which would have the system identifier of the old one. Checksums are on by
        // default from 18 on, and have to be as they were.
        let is_older = self.server != server;
        let files = init(server, if is_older { &["--no-data-checksums"] } else { &[] });
        configure(&files, free_port(), server, &[]);
        files.upgrade_from(&self.files).unwrap();
        Self::start_in(files, server, &[]).await
    }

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

    /// The administrator's way in.
    pub(crate) fn cluster(&self) -> Cluster {
        Cluster::new(&format!(
            "postgres://postgres:{PASSWORD}@{}:{}/postgres",
            self.files.host(),
            self.port
        ))
    }

    /// The directory of its unix socket.
    pub(crate) fn socket_directory(&self) -> &Path {
        self.files.directory()
    }

    /// Its data directory.
    pub(crate) fn data_directory(&self) -> PathBuf {
        self.files.data()
    }

    /// `pg_ctl stop -m MODE -t 15`.
    pub(crate) fn stop(&mut self, mode: &str) -> Stop {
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
        let data = self.data_directory();
        let snapshot = self.files.directory().join("snapshot");
        let copied = self.files.as_owner("cp").arg("-a").args([data, snapshot]).status().unwrap();
        assert!(copied.success());
    }

    /// Puts the storage back to [`PrivatePostgres::take_snapshot`].
    pub(crate) fn put_back(&self) {
        fs::remove_dir_all(self.data_directory()).unwrap();
        fs::rename(self.files.directory().join("snapshot"), self.data_directory()).unwrap();
    }

    /// Starts it again after [`PrivatePostgres::stop`] or [`PrivatePostgres::kill`], on the same
    /// port.
    pub(crate) async fn start_again(&mut self) {
        self.start_again_with(&[]).await;
    }

    /// The same with arguments on the command line.
    pub(crate) async fn start_again_with(&mut self, arguments: &[&str]) {
        self.process.wait().await;
        self.process = launch(&self.files, arguments);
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

fn launch(files: &PostgresFiles, arguments: &[&str]) -> Process {
    files.launch(arguments, &files.directory().join("log"))
}

fn configure(files: &PostgresFiles, port: u16, server: Server, settings: &[(&str, &str)]) {
    let mut text = format!(
        "listen_addresses = '{}'\nport = {port}\nunix_socket_directories = '{}'\n",
        files.host(),
        files.directory().display()
    );
    // With `mmap`, a killed server leaves no segments behind.
    text.push_str("fsync = off\nshared_buffers = 32MB\ndynamic_shared_memory_type = mmap\n");
    // From 19 on a server's default will do.
    if server.major() < 19 {
        text.push_str("wal_level = logical\n");
    }
    for (name, value) in settings {
        text.push_str(&format!("{name} = '{}'\n", value.replace('\'', "''")));
    }
    // The last line of a setting counts, and `ALTER SYSTEM` still comes after these.
    files.write("data/private.conf", &text);
    let main = files.data().join("postgresql.conf");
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
        let files = init(server, &[]);
        // Tests that do the same at the same time: the last one's remains.
        let part = template.with_extension(Uuid::new_v4().simple().to_string());
        run(Command::new("cp").arg("-a").arg(files.data()).arg(&part));
        if fs::rename(&part, &template).is_err() {
            fs::remove_dir_all(&part).unwrap();
        }
    }
    template
}

fn init(server: Server, options: &[&str]) -> PostgresFiles {
    PostgresFiles::initdb(server.programs(), &[&["-A", "scram-sha-256"], options].concat()).unwrap()
}
