//! Logs of failed tests: saved in full, and summarized in the test's output.

use std::path::{Path, PathBuf};
use std::{env, fs, thread};

/// Words that mark an error in the logs of Kafka, PostgreSQL and RabbitMQ.
const ERROR_WORDS: [&str; 7] =
    ["ERROR", "FATAL", "PANIC", "[error]", "BOOT FAILED", "Exception", "Error"];

/// The last 10 error lines and the last 10 lines, in log order. Java stack frames are left out,
/// because they would displace the exception.
pub(crate) fn excerpt(log: &str) -> String {
    let lines: Vec<_> = log.lines().filter(|line| !line.starts_with("\tat ")).collect();
    let (head, tail) = lines.split_at(lines.len().saturating_sub(10));
    let is_error = |line: &&str| ERROR_WORDS.iter().any(|word| line.contains(word));
    let errors: Vec<_> = head.iter().copied().filter(is_error).collect();
    [&errors[errors.len().saturating_sub(10)..], tail].concat().join("\n")
}

/// The directory for the logs of the test on this thread.
pub(crate) fn directory() -> PathBuf {
    let default = || Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("test-logs");
    let root = env::var_os("PGOUTBOX_TEST_LOGS").map_or_else(default, PathBuf::from);
    root.join(thread::current().name().unwrap_or("unnamed").replace("::", "."))
}

/// Saves a log and prints its path. Never panics, because it runs while a test unwinds.
pub(crate) fn save(name: &str, log: &str) {
    let path = directory().join(format!("{name}.log"));
    match fs::create_dir_all(directory()).and_then(|()| fs::write(&path, log)) {
        Ok(()) => eprintln!("full log: {}", path.display()),
        Err(error) => eprintln!("cannot write {}: {error}", path.display()),
    }
}

/// The text of a log file; empty if the file is missing.
pub(super) fn read(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}
