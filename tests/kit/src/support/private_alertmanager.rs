//! Runs an Alertmanager for a single test, and reads the alerts that it has received.

use std::fs;
use std::path::Path;

use serde_json::Value;
use tempfile::TempDir;

use super::services::alertmanager;
use super::{Certificates, http, wait_until};
use crate::common::port::free_port;
use crate::common::process::{Process, chown_to_server_account, server_command, server_directory};

/// A configuration that sends no notifications, and includes the inhibition rules that pgoutbox
/// ships.
const CONFIGURATION: &str = concat!(
    "route: {receiver: nobody}\nreceivers: [{name: nobody}]\n",
    include_str!("../../../../deploy/alertmanager/inhibit-rules.yml")
);

/// The basic authentication user of an Alertmanager that was started with TLS.
pub const USER: &str = "relay";
pub const PASSWORD: &str = "U*U";

/// The bcrypt hash of [`PASSWORD`], which is one of bcrypt's well-known test vectors.
const PASSWORD_HASH: &str = "$2a$05$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW";

/// An Alertmanager; dropping it kills it.
pub struct PrivateAlertmanager {
    process: Process,
    port: u16,
    dir: TempDir,
}

impl PrivateAlertmanager {
    /// Starts an Alertmanager without TLS or authentication, and waits until it is ready.
    pub async fn start() -> Self {
        let dir = server_directory();
        let port = free_port();
        let file = dir.path().join("alertmanager.yml");
        fs::write(&file, CONFIGURATION).unwrap();
        chown_to_server_account(&file);
        let mut this = Self { process: launch(dir.path(), port), port, dir };
        this.wait_ready().await;
        this
    }

    /// Starts an Alertmanager that serves TLS as `localhost`, and requires [`USER`] and
    /// [`PASSWORD`].
    pub async fn start_with_tls(certificates: &Certificates) -> Self {
        let dir = server_directory();
        let port = free_port();
        let web = format!(
            "tls_server_config: {{cert_file: {}, key_file: {}}}\nbasic_auth_users: {{{USER}: {PASSWORD_HASH}}}\n",
            certificates.certificate().display(),
            certificates.key().display(),
        );
        for (name, text) in [("alertmanager.yml", CONFIGURATION), ("web.yml", &web)] {
            let file = dir.path().join(name);
            fs::write(&file, text).unwrap();
            chown_to_server_account(&file);
        }
        let mut this = Self { process: launch(dir.path(), port), port, dir };
        this.wait_listening().await;
        this
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the plain HTTP URL, for use in a relay's configuration.
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Kills the process with SIGKILL, which loses the alerts that it has received.
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Restarts the process after [`PrivateAlertmanager::kill`], on the same port.
    pub async fn start_again(&mut self) {
        self.process = launch(self.dir.path(), self.port);
        self.wait_ready().await;
    }

    pub async fn alerts(&self) -> Vec<Value> {
        let (code, body) = http::get(self.port, "/api/v2/alerts").await.expect("an answer");
        assert_eq!(code, 200, "{body}");
        serde_json::from_str(&body).unwrap()
    }

    /// Returns the sorted names of the alerts in `state` (`active` or `suppressed`), without the
    /// prefix `Pgoutbox`.
    pub async fn alert_names(&self, state: &str) -> Vec<String> {
        let alerts =
            self.alerts().await.into_iter().filter(|alert| alert["status"]["state"] == state);
        let mut names =
            Vec::from_iter(alerts.map(|alert| {
                alert["labels"]["alertname"].as_str().unwrap().replace("Pgoutbox", "")
            }));
        names.sort();
        names
    }

    async fn wait_ready(&mut self) {
        self.wait_listening().await;
        wait_until("an Alertmanager that is ready", async || {
            let (code, _body) = http::get(self.port, "/-/ready").await?;
            (code == 200).then_some(())
        })
        .await;
    }

    async fn wait_listening(&mut self) {
        self.process.wait_ready(async |log| log.contains("Listening on")).await;
    }
}

fn launch(dir: &Path, port: u16) -> Process {
    let mut command = server_command(alertmanager());
    command
        .arg(format!("--config.file={}", dir.join("alertmanager.yml").display()))
        .arg(format!("--storage.path={}", dir.join("data").display()))
        .arg(format!("--web.listen-address=127.0.0.1:{port}"))
        // An empty address disables clustering.
        .arg("--cluster.listen-address=");
    let web = dir.join("web.yml");
    if web.exists() {
        command.arg(format!("--web.config.file={}", web.display()));
    }
    Process::start(command, &dir.join("log"))
}
