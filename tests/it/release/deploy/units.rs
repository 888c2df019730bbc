//! The service's rules fit the relay's exit codes, and what it is installed with is a configuration.

use std::fs;
use std::process::Command;

use tempfile::TempDir;

use super::read;
use crate::support::{Database, Relay, Server, Settings};

/// Whether the service is started again after this exit code, and how often it may be.
fn is_started_again(code: i32) -> bool {
    let unit = read("deploy/systemd/pgoutbox.service");
    let values = |name: &str| -> Vec<String> {
        let lines = unit.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        lines.flat_map(|values| values.split(' ')).map(str::to_owned).collect()
    };
    assert_eq!(values("Restart"), ["always"]);
    assert_eq!(values("StartLimitIntervalSec"), ["0"], "systemd would give up after five starts");
    !values("RestartPreventExitStatus").contains(&code.to_string())
}

/// The exit code of `run`, and its last words.
fn end(settings: &Settings) -> (i32, String) {
    let output = Relay::command(settings, "run", &[]);
    let log = String::from_utf8(output.stderr).unwrap();
    let (_, last) = log.rsplit_once("error: ").expect(&log);
    (output.status.code().unwrap(), last.to_owned())
}

#[tokio::test]
async fn a_wrong_configuration_stops_the_service_and_a_wrong_password_does_not() {
    let database = Database::create(Server::Newest, "units").await;
    database.create_outbox().await;
    let settings = Settings::bare(&database);
    let (code, last) = end(&settings.clone().with("sorce", "x"));
    assert!(!is_started_again(code), "{code}");
    assert!(last.contains("`sorce`"), "{last}");
    let url = database.relay_url().replace(":relay@", ":wrong@");
    let (code, last) = end(&settings.with("source.postgres.url", url));
    assert!(is_started_again(code), "{code}");
    assert!(last.contains("password"), "{last}");
}

#[test]
fn the_packages_configuration_is_right_with_and_without_its_suggestions() {
    let dir = TempDir::new().unwrap();
    fs::create_dir(dir.path().join("secrets")).unwrap();
    for name in ["postgres", "kafka", "rabbitmq"] {
        fs::write(dir.path().join("secrets").join(name), "x").unwrap();
    }
    let text = read("deploy/pgoutbox.yaml");
    // A comment has one blank after its `#`, a suggestion none, or as many as it is indented by.
    let suggested = |line: &str| match line.split_once('#') {
        Some((before, after))
            if before.trim().is_empty() && after.trim_start().len() + 1 != after.len() =>
        {
            format!("{before}{after}\n")
        }
        _ => format!("{line}\n"),
    };
    let with_all = text.lines().map(suggested).collect::<String>();
    assert!(with_all.lines().any(|line| line == "routes:"), "{with_all}");
    for text in [text, with_all] {
        let file = dir.path().join("pgoutbox.yaml");
        fs::write(&file, &text).unwrap();
        let mut show = Command::new(env!("CARGO_BIN_EXE_pgoutbox"));
        let output = show.args(["config", "show", "-c"]).arg(&file).output().unwrap();
        assert!(output.status.success(), "{}\n{text}", String::from_utf8_lossy(&output.stderr));
    }
}
