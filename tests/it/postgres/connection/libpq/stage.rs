//! A server with a role for each way to log in, and the three clients that are compared on it.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::process::Stdio;

use pgoutbox::internals::failure::Failure;
use pgoutbox::internals::postgres::{self, Settings};
use pgoutbox::internals::replication::Connection;
use tokio::process::Command;
use tokio::task::block_in_place;

use super::files::{Files, Leaf};
use crate::support::{PrivatePostgres, Server, Sql, wait_until};

const RULES: &str = "\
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
const ROLES: [&str; 8] =
    ["anyhow", "plain", "encrypted", "scram", "clear", "certified", "twofold", "exposed"];
const IS_ENCRYPTED: &str =
    "SELECT ssl::text FROM pg_catalog.pg_stat_ssl WHERE pid = pg_catalog.pg_backend_pid()";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Refused,
    Plain,
    Encrypted,
}

pub(super) struct Stage {
    pub(super) postgres: PrivatePostgres,
    pub(super) files: Files,
    admin: Sql,
    /// What the server presents, for messages.
    leaf: String,
    reloads: usize,
    mismatches: Vec<String>,
}

impl Stage {
    pub(super) async fn start() -> Self {
        let postgres = PrivatePostgres::start(Server::Newest, &[]).await;
        let admin = postgres.cluster().connect("postgres").await;
        let create = |role| format!("CREATE ROLE {role} LOGIN REPLICATION PASSWORD 'right';");
        admin.run(&ROLES.map(create).concat()).await;
        admin.run(&format!("SET password_encryption = md5; {}", create("hashed"))).await;
        let files = Files::new();
        let leaf = String::new();
        let mut this = Self { postgres, files, admin, leaf, reloads: 0, mismatches: Vec::new() };
        this.install("pg_hba.conf", RULES.as_bytes());
        this.install("ca.pem", &this.files.read("ca.pem"));
        this.admin.run("ALTER SYSTEM SET ssl_ca_file = 'ca.pem'").await;
        this.present(&Leaf::usual()).await;
        this
    }

    /// Gives the server a new certificate.
    pub(super) async fn present(&mut self, leaf: &Leaf) {
        self.files.issue("server", leaf);
        self.install("server.crt", &self.files.read("server.pem"));
        self.install("server.key", &self.files.read("server.key"));
        self.leaf = format!("{leaf:?}");
        self.set("ssl", "on").await;
    }

    /// Returns when new connections get the setting, and the server's files as they are now: the postmaster accepts
    /// none during the reload that it has passed on to our session.
    pub(super) async fn set(&mut self, name: &str, value: &str) {
        self.reloads += 1;
        let mark = format!("reload {}", self.reloads);
        self.admin.run(&format!("ALTER SYSTEM SET {name} = '{value}'")).await;
        self.admin.set("log_line_prefix", &mark).await;
        let shown =
            async || self.admin.value("SHOW log_line_prefix").await.filter(|it| *it == mark);
        wait_until("the reload", shown).await;
    }

    pub(super) async fn agree(&mut self, parameters: &str, verdict: Verdict) {
        self.agree_with(&[], parameters, verdict).await;
    }

    pub(super) async fn agree_with(
        &mut self,
        environment: &[(&str, &str)],
        parameters: &str,
        verdict: Verdict,
    ) {
        self.compare(environment, parameters, verdict, verdict).await;
    }

    /// Notes it unless psql comes to `theirs`, and both connections of the relay to `ours`.
    pub(super) async fn compare(
        &mut self,
        environment: &[(&str, &str)],
        parameters: &str,
        theirs: Verdict,
        ours: Verdict,
    ) {
        let port = self.postgres.cluster().port();
        let url = format!("postgres://anyhow:right@localhost:{port}/postgres?{parameters}");
        let url = self.files.expand(&url);
        let variables = environment.iter().chain(&[("HOME", "$")]);
        let variables: Vec<_> =
            variables.map(|(name, it)| (*name, self.files.expand(it))).collect();
        let variable = |name: &str| variables.iter().find(|it| it.0 == name).map(|it| it.1.clone());
        let (ordinary, replication) = match Settings::complete(&url, None, &variable) {
            Ok(settings) => (ordinary(&settings).await, block_in_place(|| replication(&settings))),
            Err(failure) => (Err(failure.clone()), Err(failure)),
        };
        let [ordinary, replication] =
            [ordinary, replication].map(|it| it.map_err(|it| it.to_string()));
        let answers = [psql(&url, &variables).await, ordinary, replication];
        if answers.each_ref().map(verdict) != [theirs, ours, ours] {
            let expected = format!("{theirs:?} from psql and {ours:?} from the relay");
            let case = format!("`{parameters}` {environment:?} {}", self.leaf);
            self.mismatches.push(format!("{case}: expected {expected}, got {answers:#?}"));
        }
    }

    pub(super) fn finish(self) {
        assert!(self.mismatches.is_empty(), "{}", self.mismatches.join("\n"));
    }

    fn install(&self, name: &str, bytes: &[u8]) {
        let data = self.postgres.data_directory();
        let file = data.join(name);
        let owner = fs::metadata(&data).unwrap();
        fs::write(&file, bytes).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        chown(&file, Some(owner.uid()), Some(owner.gid())).unwrap();
    }
}

fn verdict(answer: &Result<String, String>) -> Verdict {
    match answer {
        Ok(is_encrypted) if is_encrypted.trim().parse().unwrap() => Verdict::Encrypted,
        Ok(_) => Verdict::Plain,
        Err(_) => Verdict::Refused,
    }
}

async fn psql(url: &str, variables: &[(&str, String)]) -> Result<String, String> {
    let output = Command::new(Server::Newest.programs().join("psql"))
        .args(["-XwAt", "-c", IS_ENCRYPTED, url])
        .env_clear()
        .envs(variables.iter().cloned())
        .stdin(Stdio::null())
        .output()
        .await
        .unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

async fn ordinary(settings: &Settings) -> Result<String, Failure> {
    let session = postgres::connect(settings, "pgoutbox tests").await?;
    Ok(session.query_one("asking", IS_ENCRYPTED, &[]).await.unwrap().get(0))
}

fn replication(settings: &Settings) -> Result<String, Failure> {
    let mut connection = Connection::connect(settings, "pgoutbox tests", None)?;
    Ok(connection.query("ask", IS_ENCRYPTED).unwrap().concat().into_iter().flatten().collect())
}
