//! Runs the commands that a page prints, as a reader would type them.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use crate::support::{Process, Server};

/// Stops the relay when the script ends, and starts Kafka's console consumer from the jars of the
/// test installation.
const PRELUDE: &str = r#"
trap 'jobs -p | xargs -r kill; wait' EXIT
kafka-console-consumer.sh() {
    "$JAVA" -Xmx256m "@$KAFKA_ARGUMENTS" org.apache.kafka.tools.consumer.ConsoleConsumer "$@"
}
"#;

/// A shell in `directory` that finds pgoutbox and psql, and stops at the first command that fails.
pub(super) fn command(directory: &Path, script: &str) -> Command {
    let binaries = Path::new(env!("CARGO_BIN_EXE_pgoutbox")).parent().unwrap().display();
    let postgres = Server::Oldest.programs();
    let inherited = env::var("PATH").unwrap();
    let mut shell = Command::new("bash");
    shell.args(["-exc", &format!("{PRELUDE}{script}")]).current_dir(directory);
    shell.env("PATH", format!("{binaries}:{}:{inherited}", postgres.display()));
    shell.env_remove("PGOUTBOX_CONFIG");
    shell
}

/// Runs `script` in `directory` and returns its output. Every command must succeed.
pub(super) async fn run(directory: &Path, script: &str) -> String {
    let shell = command(directory, script);
    let status = Process::start(shell, &directory.join("shell.log")).wait().await;
    let log = |name| fs::read_to_string(directory.join(name)).unwrap_or_default();
    assert!(status.success(), "{status}\n{}\n{}", log("shell.log"), log("relay.log"));
    log("shell.log")
}

/// Replaces each example value in `text`, such as a host name, with the test's own.
pub(super) fn with_values(text: &str, values: &[(&str, &str)]) -> String {
    let mut text = text.to_owned();
    for (example, value) in values {
        assert!(text.contains(example), "the page no longer has `{example}`");
        text = text.replace(example, value);
    }
    text
}
