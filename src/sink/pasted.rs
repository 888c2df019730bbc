//! Test support: runs the commands of a fix in a real shell, with stubs for the brokers' tools.

use std::process::Command;

use crate::primitives::failure::Failure;

/// Names that mean something to a shell or in a regular expression.
pub(super) const AWKWARD_NAMES: [&str; 8] = [
    "outbox.event.order",
    "a'$(touch ran)'",
    "a`touch ran`b",
    "a; touch ran #",
    "\"$HOME\" \\",
    ".*|(x)+[y]",
    "a\ntouch ran",
    "grün\u{1b}[2J",
];

const STUBS: &str = r#"
record() { printf '%s\0' "$@"; printf '\1'; }
for tool in rabbitmqctl rabbitmqadmin kafka-acls.sh kafka-configs.sh kafka-topics.sh; do
    eval "$tool() { record $tool \"\$@\"; }"
done"#;

/// Each tool that the fix calls, with its arguments. As in the web UI, a command is code that contains a space.
#[track_caller]
pub(super) fn paste(failure: &Failure) -> Vec<Vec<String>> {
    let fix = failure.known_fix().unwrap();
    let commands = fix.split('`').skip(1).step_by(2).filter(|code| code.contains(' '));
    // A setting for the configuration file.
    let commands = commands.filter(|code| !code.starts_with("unroutable: "));
    let script = [STUBS].into_iter().chain(commands).collect::<Vec<_>>().join("\n");
    let dir = tempfile::tempdir().unwrap();
    let output = Command::new("bash").args(["-ec", &script]).current_dir(&dir).output().unwrap();
    assert!(output.status.success(), "{fix}: {output:?}");
    assert_eq!(dir.path().read_dir().unwrap().count(), 0, "a name was executed: {fix}");
    let words = |call: &str| call.split_terminator('\0').map(str::to_owned).collect();
    String::from_utf8(output.stdout).unwrap().split_terminator('\u{1}').map(words).collect()
}
