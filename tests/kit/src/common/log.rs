//! Saves the logs of a failed test's processes in full, and shortens them for the test's output.

use std::path::{Path, PathBuf};
use std::{env, fs, thread};

/// Words that mark an error in the logs of Kafka, PostgreSQL and RabbitMQ.
const ERROR_WORDS: [&str; 7] =
    ["ERROR", "FATAL", "PANIC", "[error]", "BOOT FAILED", "Exception", "Error"];

const EXCERPT_TAIL_LINES: usize = 10;
const EXCERPT_ERROR_LINES: usize = 10;

/// Returns the last lines of `log`, preceded by the last error lines before them. Java stack frames
/// are left out, because they would displace the exception.
pub fn excerpt(log: &str) -> String {
    let lines: Vec<_> = log.lines().filter(|line| !line.starts_with("\tat ")).collect();
    let (head, tail) = lines.split_at(lines.len().saturating_sub(EXCERPT_TAIL_LINES));
    let is_error = |line: &&str| ERROR_WORDS.iter().any(|word| line.contains(word));
    let errors: Vec<_> = head.iter().copied().filter(is_error).collect();
    let last_errors = &errors[errors.len().saturating_sub(EXCERPT_ERROR_LINES)..];
    [last_errors, tail].concat().join("\n")
}

/// Returns the log directory of the current test, whose name the test harness gives to its thread.
pub fn directory() -> PathBuf {
    let default = || super::repo_path("target/test-logs");
    let root = env::var_os("PGOUTBOX_TEST_LOGS").map_or_else(default, PathBuf::from);
    root.join(thread::current().name().unwrap_or("unnamed").replace("::", "."))
}

/// Saves a log and prints its path. Never panics, because it runs while a test unwinds.
pub fn save(name: &str, log: &str) {
    let path = directory().join(format!("{name}.log"));
    match fs::create_dir_all(directory()).and_then(|()| fs::write(&path, log)) {
        Ok(()) => eprintln!("full log: {}", path.display()),
        Err(error) => eprintln!("cannot write {}: {error}", path.display()),
    }
}

/// Returns the text of a log file, which is empty if the file is missing.
pub(super) fn read(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}
