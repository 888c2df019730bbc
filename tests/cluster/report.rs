//! Waiting for states, and the record of a run. An unmet expectation fails the run without ending it.

use std::process::ExitCode;
use std::sync::LazyLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Result;
use crate::common::blocking::pause;
use crate::server::LOGS;

static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);
static STEP: Mutex<&str> = Mutex::new("setup");
static FAILURES: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Runs a phase or the start of a cluster, and prints its duration.
pub fn step<T>(name: &'static str, body: impl FnOnce() -> Result<T>) -> Result<T> {
    *STEP.lock() = name;
    let (started, failures) = (Instant::now(), FAILURES.lock().len());
    note("begins");
    let value = body()?;
    let verdict = if FAILURES.lock().len() == failures { "ok" } else { "FAILED" };
    note(&format!("{verdict} in {} s", started.elapsed().as_secs()));
    Ok(value)
}

pub fn note(text: &str) {
    println!("{:4} s  {}: {text}", STARTED.elapsed().as_secs(), STEP.lock());
}

pub fn fail(text: &str) {
    note(&format!("FAILED: {text}"));
    FAILURES.lock().push(format!("{}: {text}", STEP.lock()));
}

pub fn conclude() -> ExitCode {
    let (failures, seconds) = (FAILURES.lock(), STARTED.elapsed().as_secs());
    if failures.is_empty() {
        println!("cluster test passed in {seconds} s");
        return ExitCode::SUCCESS;
    }
    println!("\ncluster test FAILED in {seconds} s; the logs are in {LOGS}");
    for failure in failures.iter() {
        println!("- {failure}");
    }
    ExitCode::FAILURE
}

pub fn ensure(condition: bool, otherwise: impl Into<String>) -> Result {
    if condition { Ok(()) } else { Err(otherwise.into().into()) }
}

/// Repeats `probe` until it succeeds. After `seconds`, returns its last error.
pub fn until<T>(what: &str, seconds: u64, mut probe: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + Duration::from_secs(seconds);
    loop {
        match probe() {
            Ok(value) => return Ok(value),
            Err(_) if Instant::now() < deadline => pause(250),
            Err(error) => return Err(format!("expected {what} within {seconds} s: {error}").into()),
        }
    }
}

/// Like [`until`], for the product's behavior: a timeout is recorded, and the run continues.
pub fn expect<T>(what: &str, seconds: u64, probe: impl FnMut() -> Result<T>) -> Option<T> {
    until(what, seconds, probe).inspect_err(|error| fail(&error.to_string())).ok()
}

pub fn expect_now(what: &str, result: Result) {
    if let Err(error) = result {
        fail(&format!("expected {what}: {error}"));
    }
}

/// Expects `probe` to succeed at least once, and every time until `end`.
pub fn expect_throughout(what: &str, end: Instant, mut probe: impl FnMut() -> Result) {
    loop {
        match probe() {
            Ok(()) if Instant::now() < end => pause(500),
            result => return expect_now(what, result),
        }
    }
}
