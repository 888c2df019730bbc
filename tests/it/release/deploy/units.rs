//! Tests that the restart policy of the systemd unit matches the relay's exit codes, and that the
//! configuration file in the package is valid.

use std::fs;
use std::process::Command;

use tempfile::TempDir;

use crate::common::binary;
use crate::common::read_repo_file;
use crate::support::{Database, Relay, Server, Settings};

/// Returns whether systemd restarts the service after exit code `code`. It also asserts that
/// restarts are unlimited.
fn systemd_restarts_after(code: i32) -> bool {
    let unit = read_repo_file("deploy/systemd/pgoutbox.service");
    let values = |directive: &str| -> Vec<String> {
        let lines = unit.lines().filter_map(|line| line.strip_prefix(directive)?.strip_prefix('='));
        lines.flat_map(|values| values.split(' ')).map(str::to_owned).collect()
    };
    assert_eq!(values("Restart"), ["always"]);
    assert_eq!(values("StartLimitIntervalSec"), ["0"], "systemd would give up after five starts");
    !values("RestartPreventExitStatus").contains(&code.to_string())
}

/// The two units repeat their restart policy, credentials and sandbox, which must not drift apart.
#[test]
fn the_unit_for_a_directory_differs_only_in_how_it_runs_its_processes() {
    let service_section = |name: &str| -> Vec<String> {
        let unit = read_repo_file(&format!("deploy/systemd/{name}.service"));
        let (_, section) = unit.split_once("[Service]").unwrap();
        section.lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
    };
    let single = service_section("pgoutbox");
    let fleet = service_section("pgoutbox-fleet");

    let missing: Vec<_> = single.iter().filter(|line| !fleet.contains(line)).collect();
    assert_eq!(missing, ["ExecStart=/usr/bin/pgoutbox run -c /etc/pgoutbox/%N.yaml"]);
    let added: Vec<_> = fleet.iter().filter(|line| !single.contains(line)).collect();
    let expected = [
        "ExecStart=/usr/bin/pgoutbox run -c /etc/pgoutbox/relays",
        "KillMode=mixed",
        "OOMPolicy=continue",
        "TasksMax=infinity",
        "LimitNOFILE=65536",
    ];
    assert_eq!(added, expected);
}

/// Runs `pgoutbox run` until it fails, and returns its exit code and its last error message.
fn run_until_failure(settings: &Settings) -> (i32, String) {
    let output = Relay::command(settings, "run", &[]);
    let log = String::from_utf8(output.stderr).unwrap();
    let (_, last_error) = log.rsplit_once("error: ").expect(&log);
    (output.status.code().unwrap(), last_error.to_owned())
}

#[tokio::test]
async fn a_wrong_configuration_stops_the_service_and_a_wrong_password_does_not() {
    let database = Database::create(Server::Newest, "units").await;
    database.create_outbox().await;
    // These settings have only the database URL and an HTTP port.
    let settings = Settings::bare(&database);

    // `sorce` is a deliberately misspelled key.
    let (code, last_error) = run_until_failure(&settings.clone().with("sorce", "x"));
    assert!(!systemd_restarts_after(code), "systemd would restart after exit code {code}");
    assert!(last_error.contains("`sorce`"), "{last_error}");

    // Replace the password in the URL, which is `relay`, with a wrong one.
    let url = database.relay_url().replace(":relay@", ":wrong@");
    let (code, last_error) = run_until_failure(&settings.with("source.postgres.url", url));
    assert!(systemd_restarts_after(code), "systemd would not restart after exit code {code}");
    assert!(last_error.contains("password"), "{last_error}");
}

/// Returns `line` with a newline, and without its `#` if it is a commented-out setting.
///
/// A prose comment has exactly one space after its `#`. A commented-out setting has none, or its
/// YAML indentation.
fn uncomment_setting(line: &str) -> String {
    if let Some((before, after)) = line.split_once('#') {
        let is_comment_line = before.trim().is_empty();
        let spaces_after_hash = after.len() - after.trim_start().len();
        if is_comment_line && spaces_after_hash != 1 {
            return format!("{before}{after}\n");
        }
    }
    format!("{line}\n")
}

#[test]
fn the_packaged_configuration_is_valid_with_and_without_its_commented_out_settings() {
    let dir = TempDir::new().unwrap();
    // The commented-out settings read their passwords from these files.
    fs::create_dir(dir.path().join("secrets")).unwrap();
    for name in ["postgres", "kafka", "rabbitmq"] {
        fs::write(dir.path().join("secrets").join(name), "x").unwrap();
    }

    let text = read_repo_file("deploy/pgoutbox.yaml");
    let uncommented = text.lines().map(uncomment_setting).collect::<String>();
    assert!(uncommented.lines().any(|line| line == "routes:"), "{uncommented}");

    for text in [text, uncommented] {
        let file = dir.path().join("pgoutbox.yaml");
        fs::write(&file, &text).unwrap();
        let mut show = Command::new(binary::program());
        let output = show.args(["config", "show", "-c"]).arg(&file).output().unwrap();
        assert!(output.status.success(), "{}\n{text}", String::from_utf8_lossy(&output.stderr));
    }
}
