//! Runs the shell commands of a documentation page as a user would type them, for the tests of
//! those pages.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use crate::common::binary;
use crate::support::{Process, Server};

/// Shell code that precedes every script. It stops background jobs, such as the relay, when the
/// script ends, and defines `kafka-console-consumer.sh` as a function that runs Kafka's consumer.
/// The test environment provides `$JAVA`, and `$KAFKA_ARGUMENTS`, a Java argument file with Kafka's
/// class path.
const PRELUDE: &str = r#"
trap 'jobs -p | xargs -r kill; wait' EXIT
kafka-console-consumer.sh() {
    "$JAVA" -Xmx256m "@$KAFKA_ARGUMENTS" org.apache.kafka.tools.consumer.ConsoleConsumer "$@"
}
"#;

/// Returns a command that runs `script` in `directory`, with pgoutbox and psql on the `PATH`, and
/// stops at the first failure.
pub(super) fn command(directory: &Path, script: &str) -> Command {
    let pgoutbox_dir = Path::new(binary::program()).parent().unwrap().display();
    let postgres_bin_dir = Server::Oldest.programs();
    let inherited_path = env::var("PATH").unwrap();
    let mut shell = Command::new("bash");
    shell.args(["-exc", &format!("{PRELUDE}{script}")]).current_dir(directory);
    shell.env("PATH", format!("{pgoutbox_dir}:{}:{inherited_path}", postgres_bin_dir.display()));
    shell.env_remove("PGOUTBOX_CONFIG");
    shell
}

/// Runs `script` in `directory` and returns its output. Every command must succeed.
pub(super) async fn run(directory: &Path, script: &str) -> String {
    let shell = command(directory, script);
    let status = Process::start(shell, &directory.join("shell.log")).wait().await;
    // By convention, a script that starts a relay redirects that relay's log to `relay.log`.
    let log = |name| fs::read_to_string(directory.join(name)).unwrap_or_default();
    assert!(status.success(), "{status}\n{}\n{}", log("shell.log"), log("relay.log"));
    log("shell.log")
}

/// Replaces each example value in `text`, such as a host name, with the test's own.
pub(super) fn replace_example_values(text: &str, values: &[(&str, &str)]) -> String {
    let mut text = text.to_owned();
    for (example, value) in values {
        assert!(text.contains(example), "the page no longer has `{example}`");
        text = text.replace(example, value);
    }
    text
}
