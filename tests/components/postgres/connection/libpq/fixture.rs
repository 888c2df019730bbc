//! Provides the fixture that compares three clients: psql, the relay's SQL connection and its
//! replication connection. Its server has a role for each authentication method. Mismatches are
//! collected, so that one run shows all of them.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::process::Stdio;

use pgoutbox_postgres_client as postgres;
use pgoutbox_postgres_client::Settings;
use pgoutbox_postgres_replication::Connection;
use pgoutbox_primitives::failure::Failure;
use tokio::process::Command;
use tokio::task::block_in_place;

use super::files::{Leaf, TlsFiles};
use crate::support::{PrivatePostgres, Server, Sql, wait_until};

/// The server's access rules. Each role is named after how it logs in:
///
/// - `anyhow` may connect with or without TLS, `plain` only without it, and `encrypted` only with
///   it. None needs a password.
/// - `hashed` uses MD5, `clear` a cleartext password, `certified` a client certificate, and `scram`
///   the last rule's SCRAM.
/// - `twofold` needs SCRAM with TLS, but no password without it.
/// - `exposed` must send a cleartext password on an unencrypted connection.
const PG_HBA_CONF: &str = "\
host      all anyhow    all trust
hostnossl all plain     all trust
hostssl   all encrypted all trust
host      all hashed    all md5
host      all clear     all password
hostssl   all certified all cert
hostssl   all twofold   all scram-sha-256
hostnossl all twofold   all trust
hostnossl all exposed   all password
host      all plain,encrypted,certified,exposed all reject
host      all all       all scram-sha-256
";
/// The roles whose passwords are stored for SCRAM. The role `hashed` is created separately, with an
/// MD5 hash.
const ROLES: [&str; 8] =
    ["anyhow", "plain", "encrypted", "scram", "clear", "certified", "twofold", "exposed"];
const IS_ENCRYPTED_QUERY: &str =
    "SELECT ssl::text FROM pg_catalog.pg_stat_ssl WHERE pid = pg_catalog.pg_backend_pid()";

/// The outcome of a connection attempt: it fails, succeeds without TLS, or succeeds with TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Refused,
    Plain,
    Encrypted,
}

pub(super) struct Fixture {
    pub(super) postgres: PrivatePostgres,
    /// The clients' home directory, with the CA, certificates and keys.
    pub(super) files: TlsFiles,
    admin: Sql,
    /// A description of the server's current certificate, for failure messages.
    certificate_description: String,
    /// The number of configuration reloads so far.
    reloads: usize,
    /// A description of each case in which a client had an unexpected verdict.
    mismatches: Vec<String>,
}

impl Fixture {
    pub(super) async fn start() -> Self {
        let postgres = PrivatePostgres::start(Server::Newest, &[]).await;
        let admin = postgres.cluster().connect("postgres").await;
        let create = |role| format!("CREATE ROLE {role} LOGIN REPLICATION PASSWORD 'right';");
        admin.run(&ROLES.map(create).concat()).await;
        admin.run(&format!("SET password_encryption = md5; {}", create("hashed"))).await;
        let files = TlsFiles::new();
        let certificate_description = String::new();
        let mut this = Self {
            postgres,
            files,
            admin,
            certificate_description,
            reloads: 0,
            mismatches: Vec::new(),
        };
        this.write_server_file("pg_hba.conf", PG_HBA_CONF.as_bytes());
        this.write_server_file("ca.pem", &this.files.read("ca.pem"));
        this.admin.run("ALTER SYSTEM SET ssl_ca_file = 'ca.pem'").await;
        this.install_server_certificate(&Leaf::valid_for_localhost()).await;
        this
    }

    /// Issues the certificate that `leaf` describes, and makes the server use it.
    pub(super) async fn install_server_certificate(&mut self, leaf: &Leaf) {
        self.files.issue("server", leaf);
        self.write_server_file("server.crt", &self.files.read("server.pem"));
        self.write_server_file("server.key", &self.files.read("server.key"));
        self.certificate_description = format!("{leaf:?}");
        // Even if `ssl` is already on, the reload makes the server read the new files.
        self.set_server_parameter("ssl", "on").await;
    }

    /// Changes a server setting, and waits until new connections use it and the server's current
    /// files.
    ///
    /// A unique `log_line_prefix` shows when the reload has reached the administrator's SQL
    /// session. The postmaster has then begun its own reload, and accepts no connection until
    /// it has finished.
    pub(super) async fn set_server_parameter(&mut self, name: &str, value: &str) {
        self.reloads += 1;
        let unique_prefix = format!("reload {}", self.reloads);
        self.admin.run(&format!("ALTER SYSTEM SET {name} = '{value}'")).await;
        self.admin.alter_system("log_line_prefix", &unique_prefix).await;
        let has_reloaded = async || {
            self.admin.value("SHOW log_line_prefix").await.filter(|it| *it == unique_prefix)
        };
        wait_until("the reload", has_reloaded).await;
    }

    /// Records a mismatch unless all three clients reach `verdict` with these URL parameters.
    pub(super) async fn expect_verdict(&mut self, parameters: &str, verdict: Verdict) {
        self.expect_verdict_with_env(&[], parameters, verdict).await;
    }

    pub(super) async fn expect_verdict_with_env(
        &mut self,
        environment: &[(&str, &str)],
        parameters: &str,
        verdict: Verdict,
    ) {
        self.expect_psql_and_relay(environment, parameters, verdict, verdict).await;
    }

    /// Connects with each client, and records a mismatch unless it reaches its expected verdict.
    /// `parameters` is the URL's query string. In it and in `environment`, `$` expands to the
    /// home directory.
    pub(super) async fn expect_psql_and_relay(
        &mut self,
        environment: &[(&str, &str)],
        parameters: &str,
        psql_verdict: Verdict,
        relay_verdict: Verdict,
    ) {
        let port = self.postgres.cluster().port();
        let url = format!("postgres://anyhow:right@localhost:{port}/postgres?{parameters}");
        let url = self.files.expand_home(&url);
        let variables = environment.iter().chain(&[("HOME", "$")]);
        let variables: Vec<_> =
            variables.map(|(name, value)| (*name, self.files.expand_home(value))).collect();
        let look_up_variable = |wanted: &str| {
            variables.iter().find(|(name, _)| *name == wanted).map(|(_, value)| value.clone())
        };

        let password = None;
        let (sql_answer, replication_answer) =
            match Settings::parse_with_environment(&url, password, &look_up_variable) {
                Ok(settings) => (
                    query_with_sql_session(&settings).await,
                    block_in_place(|| query_with_replication_connection(&settings)),
                ),
                Err(failure) => (Err(failure.clone()), Err(failure)),
            };
        let sql_answer = sql_answer.map_err(|failure| failure.to_string());
        let replication_answer = replication_answer.map_err(|failure| failure.to_string());
        let answers = [query_with_psql(&url, &variables).await, sql_answer, replication_answer];

        if answers.each_ref().map(verdict) != [psql_verdict, relay_verdict, relay_verdict] {
            let expected =
                format!("{psql_verdict:?} from psql and {relay_verdict:?} from the relay");
            let case = format!("`{parameters}` {environment:?} {}", self.certificate_description);
            self.mismatches.push(format!("{case}: expected {expected}, got {answers:#?}"));
        }
    }

    pub(super) fn assert_no_mismatches(self) {
        assert!(self.mismatches.is_empty(), "{}", self.mismatches.join("\n"));
    }

    /// Writes a file to the data directory, readable only by the server's account.
    fn write_server_file(&self, name: &str, bytes: &[u8]) {
        let data = self.postgres.data_directory();
        let file = data.join(name);
        let owner = fs::metadata(&data).unwrap();
        fs::write(&file, bytes).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        chown(&file, Some(owner.uid()), Some(owner.gid())).unwrap();
    }
}

/// Interprets a client's answer, which is the result of `IS_ENCRYPTED_QUERY` or a connection error.
fn verdict(answer: &Result<String, String>) -> Verdict {
    match answer {
        Ok(is_encrypted) if is_encrypted.trim().parse().unwrap() => Verdict::Encrypted,
        Ok(_) => Verdict::Plain,
        Err(_) => Verdict::Refused,
    }
}

async fn query_with_psql(url: &str, variables: &[(&str, String)]) -> Result<String, String> {
    // `-XwAt` skips `.psqlrc`, never prompts for a password, and prints only the value.
    let output = Command::new(Server::Newest.programs().join("psql"))
        .args(["-XwAt", "-c", IS_ENCRYPTED_QUERY, url])
        .env_clear()
        .envs(variables.iter().cloned())
        .stdin(Stdio::null())
        .output()
        .await
        .unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

async fn query_with_sql_session(settings: &Settings) -> Result<String, Failure> {
    let session = postgres::connect(settings, "pgoutbox tests").await?;
    let step_description = "asking";
    Ok(session.query_one(step_description, IS_ENCRYPTED_QUERY, &[]).await.unwrap().get(0))
}

fn query_with_replication_connection(settings: &Settings) -> Result<String, Failure> {
    let wal_sender_timeout = None;
    let mut connection = Connection::connect(settings, "pgoutbox tests", wal_sender_timeout)?;
    let step_description = "ask";
    let rows = connection.query(step_description, IS_ENCRYPTED_QUERY).unwrap();
    // The result has only one value.
    Ok(rows.concat().into_iter().flatten().collect())
}
