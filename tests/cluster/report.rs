//! Waits for conditions in the cluster test, prints its progress and collects its failures.
//!
//! [`ensure`] and [`wait_until`] return errors, with which the caller can abort the run. The
//! `expect_` functions instead record a failure and let the run continue, so that one run shows all
//! failures.

use std::process::ExitCode;
use std::sync::LazyLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Result;
use crate::common::blocking::pause_ms;
use crate::server::LOG_DIRECTORY;

static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);
/// The name of the running step, which prefixes every message.
static CURRENT_STEP: Mutex<&str> = Mutex::new("setup");
static FAILURES: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Runs one step, such as a test scenario or the start of a cluster, and prints its result and
/// duration.
pub fn step<T>(name: &'static str, body: impl FnOnce() -> Result<T>) -> Result<T> {
    *CURRENT_STEP.lock() = name;
    let started = Instant::now();
    let earlier_failures = FAILURES.lock().len();
    print_progress("begins");
    let value = body()?;
    let verdict = if FAILURES.lock().len() == earlier_failures { "ok" } else { "FAILED" };
    print_progress(&format!("{verdict} in {} s", started.elapsed().as_secs()));
    Ok(value)
}

pub fn print_progress(text: &str) {
    println!("{:4} s  {}: {text}", STARTED.elapsed().as_secs(), CURRENT_STEP.lock());
}

pub fn record_failure(text: &str) {
    print_progress(&format!("FAILED: {text}"));
    FAILURES.lock().push(format!("{}: {text}", CURRENT_STEP.lock()));
}

/// Prints the recorded failures, and returns the exit code of the run.
pub fn print_summary() -> ExitCode {
    let failures = FAILURES.lock();
    let seconds = STARTED.elapsed().as_secs();
    if failures.is_empty() {
        println!("cluster test passed in {seconds} s");
        return ExitCode::SUCCESS;
    }
    println!("\ncluster test FAILED in {seconds} s; the logs are in {LOG_DIRECTORY}");
    for failure in failures.iter() {
        println!("- {failure}");
    }
    ExitCode::FAILURE
}

pub fn ensure(condition: bool, error_message: impl Into<String>) -> Result {
    if condition { Ok(()) } else { Err(error_message.into().into()) }
}

/// Repeats `probe` every 250 ms until it succeeds. After `seconds`, returns its last error. `what`
/// names the condition.
pub fn wait_until<T>(what: &str, seconds: u64, mut probe: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + Duration::from_secs(seconds);
    loop {
        match probe() {
            Ok(value) => return Ok(value),
            Err(_) if Instant::now() < deadline => pause_ms(250),
            Err(error) => return Err(format!("expected {what} within {seconds} s: {error}").into()),
        }
    }
}

/// Waits like [`wait_until`], but records a timeout as a failure and returns `None`. Use this to
/// check the relay's behavior, and [`wait_until`] for a precondition without which the run cannot
/// continue.
pub fn expect_within<T>(what: &str, seconds: u64, probe: impl FnMut() -> Result<T>) -> Option<T> {
    wait_until(what, seconds, probe).inspect_err(|error| record_failure(&error.to_string())).ok()
}

/// Records a failure if `result` is an error.
pub fn expect_now(what: &str, result: Result) {
    if let Err(error) = result {
        record_failure(&format!("expected {what}: {error}"));
    }
}

/// Runs `probe` at least once, and then every 500 ms until `end`. Its first error is recorded as a
/// failure.
pub fn expect_throughout(what: &str, end: Instant, mut probe: impl FnMut() -> Result) {
    loop {
        match probe() {
            Ok(()) if Instant::now() < end => pause_ms(500),
            result => return expect_now(what, result),
        }
    }
}
