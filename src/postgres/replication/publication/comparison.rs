//! Lets test builds record whether the coverage rules in SQL agree with those in Rust.
//!
//! Both sides of a comparison come from one statement, and so from one snapshot of the catalog.

use std::ffi::OsString;
use std::fmt::Debug;
use std::fs::OpenOptions;
use std::io::Write;

fn log_path() -> Option<OsString> {
    if cfg!(feature = "internals") { std::env::var_os("COVERAGE_COMPARISON_LOG") } else { None }
}

pub fn is_enabled() -> bool {
    log_path().is_some()
}

/// Appends one line to the log, which starts with `agreed` or `DIFFERENT`.
pub fn record<T: Debug + PartialEq>(subject: &str, sql: &T, rust: &T, facts: &impl Debug) {
    let Some(path) = log_path() else { return };
    let line = if sql == rust {
        format!("agreed {subject}\n")
    } else {
        format!("DIFFERENT {subject} sql={sql:?} rust={rust:?} facts={facts:?}\n")
    };
    // A single write keeps the lines of concurrent processes apart.
    let file = OpenOptions::new().create(true).append(true).open(path);
    if let Err(error) = file.and_then(|mut file| file.write_all(line.as_bytes())) {
        tracing::warn!(%error, line = line.as_str(), "cannot record a comparison");
    }
}
