//! Manages the files of a PostgreSQL server that a test starts for itself, and runs PostgreSQL's
//! programs on them.
//!
//! The files belong to the *server account*: the current user, or an unprivileged one if the tests
//! run as root.

use std::ffi::OsStr;
use std::fs;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use ring::{digest, hmac, pbkdf2};
use tempfile::TempDir;

use super::Result;
use super::namespace::Namespace;
use super::process::{
    Process, chown_to_server_account, server_command, server_command_in_namespace,
    server_directory, try_run,
};

/// The password of the superuser `postgres`.
pub const PASSWORD: &str = "postgres";

/// This statement must run in each database before an upgrade. PostgreSQL 15.20 gives each column
/// the option `pg_attver`, which 19rc1 refuses to restore. Clearing all column options is safe,
/// because the tests set none.
pub const CLEAR_COLUMN_OPTIONS: &str =
    "UPDATE pg_attribute SET attoptions = NULL WHERE attoptions IS NOT NULL";

/// Returns the SCRAM verifier of `password` (RFC 5803), which PostgreSQL accepts in place of a
/// role's new password.
///
/// It makes a client hash the password once per login instead of 4,096 times, which matters because
/// the tests log in so often. The setting `scram_iterations` has the same effect, but PostgreSQL 15
/// lacks it.
pub fn cheap_scram_verifier(password: &str) -> String {
    let iterations = NonZeroU32::MIN;
    let salt = b"a salt for tests";
    let mut salted = [0; digest::SHA256_OUTPUT_LEN];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, salt, password.as_bytes(), &mut salted);

    let key = hmac::Key::new(hmac::HMAC_SHA256, &salted);
    let stored_key = digest::digest(&digest::SHA256, hmac::sign(&key, b"Client Key").as_ref());
    let server_key = hmac::sign(&key, b"Server Key");
    format!(
        "SCRAM-SHA-256${iterations}:{}${}:{}",
        BASE64_STANDARD.encode(salt),
        BASE64_STANDARD.encode(stored_key),
        BASE64_STANDARD.encode(server_key),
    )
}

/// A temporary directory whose subdirectory `data` is the data directory of a cluster.
#[derive(Debug)]
pub struct PostgresFiles {
    directory: TempDir,
    /// The `bin` directory of the server's PostgreSQL version.
    bin_directory: PathBuf,
    /// The network namespace in which the server runs, or `None` if it listens on loopback.
    pub namespace: Option<Namespace>,
}

impl PostgresFiles {
    /// Creates the temporary directory, without a data directory.
    pub fn empty(bin_directory: PathBuf) -> Self {
        Self { directory: server_directory(), bin_directory, namespace: None }
    }

    /// Creates a cluster with a new system identifier. `options` are further arguments of `initdb`.
    pub fn initdb(bin_directory: PathBuf, options: &[&str]) -> Result<Self> {
        let this = Self::empty(bin_directory);
        this.write("password", &cheap_scram_verifier(PASSWORD));
        let flags = "-D data -U postgres --pwfile=password -E UTF8 --no-locale --no-sync";
        try_run(this.tool("initdb").args(flags.split(' ')).args(options))?;
        Ok(this)
    }

    /// Creates a cluster by copying the data directory `data`, which is much cheaper than `initdb`.
    pub fn copy(bin_directory: PathBuf, data: &Path) -> Result<Self> {
        let this = Self::empty(bin_directory);
        // The copy needs no `chown`. For root, `cp -a` keeps the server account as the owner. Any
        // other user is itself the server account.
        try_run(Command::new("cp").arg("-a").arg(data).arg(this.data()))?;
        Ok(this)
    }

    pub fn host(&self) -> &str {
        self.namespace.as_ref().map_or("127.0.0.1", |it| &it.inner_address)
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub fn data(&self) -> PathBuf {
        self.directory().join("data")
    }

    /// Writes a file that the server account owns. `file` is relative to the temporary directory.
    pub fn write(&self, file: &str, text: &str) {
        let path = self.directory().join(file);
        fs::write(&path, text).unwrap();
        chown_to_server_account(&path);
    }

    /// Returns a command that runs `program` as the server account, in the temporary directory.
    pub fn as_owner(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = server_command(program);
        command.current_dir(self.directory());
        command
    }

    /// Returns a command like [`Self::as_owner`] for a program of this PostgreSQL version, such as
    /// `pg_ctl`.
    pub fn tool(&self, name: &str) -> Command {
        self.as_owner(self.bin_directory.join(name))
    }

    /// Starts the server, without waiting until it is ready.
    pub fn launch(&self, arguments: &[&str], log: &Path) -> Process {
        let mut command = match &self.namespace {
            Some(namespace) => {
                server_command_in_namespace(&namespace.name, self.bin_directory.join("postgres"))
            }
            None => self.tool("postgres"),
        };
        command.arg("-D").arg(self.data()).args(arguments);
        Process::start(command, log)
    }

    /// Runs `pg_upgrade` from a stopped server into this new cluster.
    pub fn upgrade_from(&self, old: &Self) -> Result {
        let mut upgrade = self.tool("pg_upgrade");
        upgrade.arg("-b").arg(&old.bin_directory).arg("-d").arg(old.data());
        upgrade.arg("-B").arg(&self.bin_directory).arg("-D").arg(self.data());
        upgrade.args(["-U", "postgres", "--no-sync"]).env("PGPASSWORD", PASSWORD);
        try_run(&mut upgrade).map(drop).map_err(|error| {
            // Quote the errors from pg_upgrade's logs, which will be deleted with the temporary
            // directory.
            let mut grep = Command::new("grep");
            grep.args(["-rh", "-A3", "error:"]).arg(self.data().join("pg_upgrade_output.d"));
            format!("{error}{}", try_run(&mut grep).unwrap_or_default()).into()
        })
    }
}
