//! Lets the sinks' tests run the commands of a fix in a real shell, as an operator who pastes them
//! would.
//!
//! Stubs replace the brokers' tools and record their arguments, so that a test can verify that
//! every name is quoted.

#![allow(clippy::unwrap_used, reason = "a test helper panics on purpose")]

use std::process::Command;

use pgoutbox_primitives::failure::Failure;

/// Names with characters that are special to a shell, a terminal or a regular expression. Those
/// with `touch ran` create a file if they are not quoted correctly.
pub const AWKWARD_NAMES: [&str; 8] = [
    "outbox.event.order",
    "a'$(touch ran)'",
    "a`touch ran`b",
    "a; touch ran #",
    "\"$HOME\" \\",
    ".*|(x)+[y]",
    "a\ntouch ran",
    "grün\u{1b}[2J",
];

/// A Bash prelude that replaces each tool with a function that prints the tool's name and
/// arguments. Each word ends with the byte 0, and each call with the byte 1.
const STUBS: &str = r#"
record() { printf '%s\0' "$@"; printf '\1'; }
for tool in rabbitmqctl rabbitmqadmin kafka-acls.sh kafka-configs.sh kafka-topics.sh; do
    eval "$tool() { record $tool \"\$@\"; }"
done"#;

/// Runs the commands in the failure's fix, and returns the name and arguments of each tool that
/// they call. Panics if a command fails or creates a file.
#[track_caller]
pub fn run_fix_commands(failure: &Failure) -> Vec<Vec<String>> {
    let fix = failure.known_fix().unwrap();
    // Every second piece lies between backticks. Such a code span is a command if it contains a
    // space, and otherwise a name.
    let code_spans = fix.split('`').skip(1).step_by(2);
    let commands = code_spans.filter(|code| code.contains(' '));
    // `unroutable: drop` also contains a space, but is a setting for the configuration file.
    let commands = commands.filter(|code| !code.starts_with("unroutable: "));
    let script = [STUBS].into_iter().chain(commands).collect::<Vec<_>>().join("\n");

    let dir = tempfile::tempdir().unwrap();
    let output = Command::new("bash").args(["-ec", &script]).current_dir(&dir).output().unwrap();
    assert!(output.status.success(), "{fix}: {output:?}");
    assert_eq!(dir.path().read_dir().unwrap().count(), 0, "a name was executed: {fix}");

    let words = |call: &str| call.split_terminator('\0').map(str::to_owned).collect();
    String::from_utf8(output.stdout).unwrap().split_terminator('\u{1}').map(words).collect()
}
