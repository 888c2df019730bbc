//! Runs the relay under valgrind, which finds invalid memory accesses and leaks in its C code.
//!
//! The relay has jemalloc linked in. Valgrind must replace that allocator, or it would not know
//! where any block ends.

use std::process::Command;

use tempfile::TempDir;

use super::services::valgrind;
use super::{Relay, Settings, run_to_end};
use crate::common::repo_path;

const OPTIONS: [&str; 8] = [
    // This replaces `malloc` and `free` in the executable itself, and not only in the C library.
    "--soname-synonyms=somalloc=NONE",
    // Valgrind runs one thread at a time, and would otherwise let a busy one starve the others.
    "--fair-sched=yes",
    // Tracking uninitialized bits is slow, and raises false alarms in optimized and cryptographic
    // code.
    "--undef-value-errors=no",
    "--leak-check=full",
    "--show-leak-kinds=definite",
    "--errors-for-leak-kinds=definite",
    "--error-exitcode=99",
    concat!(
        "--suppressions=",
        env!("CARGO_MANIFEST_DIR"),
        "/src/support/valgrind/suppressions.txt"
    ),
];

/// A relay allocates far more blocks than this while it starts.
const MIN_ALLOCATIONS: u64 = 1_000;

pub struct RelayUnderValgrind {
    pub relay: Relay,
    /// This holds the library that `valgrind/jemalloc.c` is compiled to. The relay preloads it, so
    /// that valgrind also replaces jemalloc's own functions, such as `sdallocx`.
    _dir: TempDir,
}

impl RelayUnderValgrind {
    /// Starts the relay and waits until it streams.
    pub async fn streaming(settings: &Settings) -> Self {
        let dir = TempDir::new().unwrap();
        let library = dir.path().join("jemalloc.so");
        let source = repo_path("tests/kit/src/support/valgrind/jemalloc.c");
        run_to_end(Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(source));

        let mut launcher = Command::new(valgrind());
        launcher.args(OPTIONS).env("LD_PRELOAD", &library);
        let mut relay = Relay::start_with_launcher(settings, launcher);
        relay.wait_state("streaming").await;
        Self { relay, _dir: dir }
    }

    /// Stops the relay, and asserts that valgrind has seen its allocations and found no error.
    pub async fn stop_and_assert_clean(mut self) {
        let status = self.relay.terminate().await;
        let log = self.relay.whole_log();
        // Each of valgrind's lines begins with `==PID==`.
        let report = Vec::from_iter(log.lines().filter(|line| line.starts_with("=="))).join("\n");

        assert!(status.success(), "{status}\n{report}");
        assert!(
            allocation_count(&report) > Some(MIN_ALLOCATIONS),
            "malloc was not replaced:\n{report}"
        );
    }
}

/// Reads the first number of the line `total heap usage: 1,234 allocs, ...`, if valgrind's `report`
/// has it.
fn allocation_count(report: &str) -> Option<u64> {
    let (_, usage) = report.split_once("total heap usage: ")?;
    let (count, _) = usage.split_once(' ')?;
    count.replace(',', "").parse().ok()
}
