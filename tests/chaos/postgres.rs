//! A walk's private PostgreSQL server. Its replacements listen on the same port.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::{Signal, geteuid};
use tempfile::TempDir;
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};

use crate::Result;
use crate::options::variable;
use crate::system::{Process, RUNTIME, command, free_port, pause, run, wait};

const SETTINGS: &str = "listen_addresses = '127.0.0.1'\nunix_socket_directories = ''\nfsync = off
wal_level = logical\nshared_buffers = 16MB\nfull_page_writes = off\njit = off\nmax_wal_senders = 40
max_replication_slots = 20\nmax_connections = 250\nlog_line_prefix = '%m %p %a '\n";

/// The SQLSTATE `lock_not_available`.
pub const LOCK_TIMEOUT: &str = "55P03";

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Version {
    Oldest,
    Newest,
}

impl Version {
    fn programs(self) -> Result<PathBuf> {
        let name = if self == Self::Oldest { "POSTGRES_OLDEST_BIN" } else { "POSTGRES_BIN" };
        Ok(variable(name)?.into())
    }
}

pub struct Session(Client);

impl Session {
    pub fn execute(&self, sql: &str) -> Result {
        self.rows(sql).map(drop)
    }

    /// Returns values as text, and NULL as an empty string.
    pub fn rows(&self, sql: &str) -> Result<Vec<Vec<String>>> {
        let messages = wait(self.0.simple_query(sql)).map_err(|error| format!("{sql}: {error}"))?;
        let rows = messages.iter().filter_map(|message| {
            let SimpleQueryMessage::Row(row) = message else { return None };
            Some((0..row.len()).map(|i| row.get(i).unwrap_or_default().to_owned()).collect())
        });
        Ok(rows.collect())
    }

    /// Returns false after a lock timeout or deadlock.
    pub fn attempt(&self, sql: &str) -> Result<bool> {
        match self.execute(sql) {
            Err(error)
                if [LOCK_TIMEOUT, "40P01"].iter().any(|code| error.to_string().contains(code)) =>
            {
                Ok(false)
            }
            result => result.map(|()| true),
        }
    }
}

/// A temporary directory with a cluster in `data`. Under root, `postgres` owns it.
pub struct Cluster {
    dir: TempDir,
    pub version: Version,
}

impl Cluster {
    fn empty(version: Version) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("pgoutbox-chaos.").tempdir()?;
        if geteuid().is_root() {
            let id = |flag| -> Result<u32> {
                Ok(run(Command::new("id").args([flag, "postgres"]))?.trim().parse()?)
            };
            chown(dir.path(), Some(id("-u")?), Some(id("-g")?))?;
        }
        Ok(Self { dir, version })
    }

    /// Creates a cluster with a new system identifier.
    pub fn initdb(version: Version) -> Result<Self> {
        let this = Self::empty(version)?;
        let flags = "-D data -U postgres -A trust -E UTF8 -k --no-locale --no-sync --wal-segsize=1";
        run(this.tool("initdb")?.args(flags.split(' ')))?;
        fs::write(this.data().join("postgresql.conf"), SETTINGS)?;
        Ok(this)
    }

    pub fn directory(&self) -> &Path {
        self.dir.path()
    }

    fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    pub fn as_owner(&self, program: impl AsRef<OsStr>) -> Result<Command> {
        let (mut command, owner) = (command(program), fs::metadata(&self.dir)?);
        command.uid(owner.uid()).gid(owner.gid()).current_dir(&self.dir);
        Ok(command)
    }

    pub fn tool(&self, name: &str) -> Result<Command> {
        self.as_owner(self.version.programs()?.join(name))
    }
}

/// One cluster per version, because copying is much cheaper than `initdb`.
pub struct Templates([Cluster; 2]);

impl Templates {
    pub fn create() -> Result<Self> {
        Ok(Self([Cluster::initdb(Version::Oldest)?, Cluster::initdb(Version::Newest)?]))
    }

    pub fn copy(&self, version: Version) -> Result<Cluster> {
        let copy = Cluster::empty(version)?;
        run(copy.as_owner("cp")?.arg("-a").arg(self.0[version as usize].data()).arg("data"))?;
        Ok(copy)
    }
}

pub struct Server {
    process: Option<Process>,
    pub cluster: Cluster,
    pub port: u16,
    log: PathBuf,
    /// Statements for each new cluster.
    setup: String,
}

impl Server {
    pub fn create(cluster: Cluster, setup: String, logs: &Path) -> Result<Self> {
        let log = logs.join("postgres.log");
        let mut this = Self { process: None, cluster, port: free_port()?, log, setup };
        this.start()?.execute(&this.setup)?;
        Ok(this)
    }

    pub fn url(&self) -> String {
        format!("postgres://postgres@127.0.0.1:{}/postgres", self.port)
    }

    /// A session that gives up on a lock quickly, whatever the database's isolation level.
    pub fn connect(&self) -> Result<Session> {
        self.connect_with(r"-c lock_timeout=300 -c default_transaction_isolation=read\ committed")
    }

    /// A session with the database's isolation level. A relay may block it for 1 s; the rest is for a loaded machine.
    pub fn connect_as_application(&self) -> Result<Session> {
        self.connect_with("-c lock_timeout=2500")
    }

    fn connect_with(&self, options: &str) -> Result<Session> {
        let mut config: Config = self.url().parse()?;
        let (client, connection) = wait(config.options(options).connect(NoTls))?;
        RUNTIME.spawn(connection);
        Ok(Session(client))
    }

    pub fn start(&mut self) -> Result<Session> {
        let mut command = self.cluster.tool("postgres")?;
        command.args(["-D", "data", "-p", &self.port.to_string()]);
        self.process = Some(Process::start(&mut command, &self.log)?);
        let pid_file = self.cluster.data().join("postmaster.pid");
        while !fs::read_to_string(&pid_file).is_ok_and(|text| text.contains("\nready")) {
            if !self.process.as_mut().is_some_and(Process::is_running) {
                return Err("PostgreSQL did not start; see postgres.log".into());
            }
            pause(25);
        }
        self.connect()
    }

    /// `INT` is a fast shutdown; `QUIT` exits without a checkpoint.
    pub fn stop(&mut self, signal: Signal) {
        if let Some(mut process) = self.process.take() {
            process.signal(signal);
            process.wait(60_000);
        }
    }

    /// Creates a standby that receives no further WAL.
    pub fn standby(&self) -> Result<Cluster> {
        let standby = Cluster::empty(self.cluster.version)?;
        let flags = ["-D", "data", "-c", "fast", "--no-sync", "--no-manifest", "-d", &self.url()];
        run(standby.tool("pg_basebackup")?.args(flags))?;
        run(standby.as_owner("touch")?.arg("data/standby.signal"))?;
        Ok(standby)
    }

    pub fn replace(&mut self, cluster: Cluster) -> Result<Session> {
        self.stop(Signal::QUIT);
        self.cluster = cluster;
        self.start()
    }

    pub fn restore_into(&mut self, target: Cluster) -> Result {
        run(target.tool("pg_dump")?.args(["-Fc", "--no-sync", "-f", "dump", &self.url()]))?;
        self.replace(target)?.execute(&self.setup)?;
        run(self.cluster.tool("pg_restore")?.args(["-d", &self.url(), "dump"])).map(drop)
    }

    pub fn upgrade_into(&mut self, target: Cluster) -> Result {
        // PostgreSQL 15.20 gives each column the option `pg_attver`, which 19rc1 refuses to restore. Walks set no other.
        let reset = "UPDATE pg_attribute SET attoptions = NULL WHERE attoptions IS NOT NULL";
        self.connect()?.execute(reset)?;
        self.stop(Signal::INT);
        let mut upgrade = target.tool("pg_upgrade")?;
        upgrade.arg("-b").arg(self.cluster.version.programs()?).arg("-d").arg(self.cluster.data());
        upgrade.arg("-B").arg(target.version.programs()?).arg("-D").arg(target.data());
        run(upgrade.args(["-U", "postgres", "--no-sync"])).map_err(|error| {
            // Its logs are deleted with the cluster.
            let mut grep = command("grep");
            grep.args(["-rh", "-A3", "error:"]).arg(target.data().join("pg_upgrade_output.d"));
            format!("{error}{}", run(&mut grep).unwrap_or_default())
        })?;
        self.replace(target).map(drop)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop(Signal::QUIT);
    }
}
