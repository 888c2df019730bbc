//! Ends the process when any thread or task panics.
//!
//! A relay that has lost a worker would keep the stream and deliver nothing. It is safe to kill at
//! any moment, so it exits, and a standby or its own restart continues. No code therefore needs to
//! watch a worker or to recover from its panic.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::Write;
use std::panic::{self, PanicHookInfo};
use std::time::Duration;
use std::{process, thread};

use pgoutbox_primitives::stderr::{self, FLUSH_TIMEOUT, Stderr};
use tokio::runtime::Runtime;
use tracing::{Level, enabled, error};

/// The code with which any Rust program exits after a panic.
const EXIT_CODE: i32 = 101;

/// How long after a panic the process exits, even if logging that panic still blocks.
const EXIT_TIMEOUT: Duration = FLUSH_TIMEOUT.saturating_add(Duration::from_secs(1));

pub(super) fn install() {
    panic::set_hook(Box::new(log_and_exit));
}

/// Shuts `runtime` down without waiting for its tasks, once the command has no more use for them.
///
/// A thread that still waits for one of the runtime's timers then panics, as the WAL reader can.
/// That must not change the command's outcome, so only the calling thread's panics count
/// afterwards.
pub(super) fn abandon(runtime: Runtime) {
    let caller = thread::current().id();
    panic::set_hook(Box::new(move |panic| {
        if thread::current().id() == caller {
            log_and_exit(panic);
        }
    }));
    runtime.shutdown_background();
}

fn log_and_exit(panic: &PanicHookInfo<'_>) {
    // Logging can block on a full pipe, or on a lock that this thread held when it panicked.
    #[expect(clippy::disallowed_methods, reason = "the runtime may be what has panicked")]
    let exit_later = || {
        thread::sleep(EXIT_TIMEOUT);
        process::exit(EXIT_CODE);
    };
    thread::Builder::new().spawn(exit_later).ok();

    log(&describe(panic));
    // This is captured only if `RUST_BACKTRACE` asks for it.
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        log(&format!("backtrace: {backtrace}"));
    }

    stderr::flush();
    process::exit(EXIT_CODE);
}

fn describe(panic: &PanicHookInfo<'_>) -> String {
    let thread = thread::current();
    let name = thread.name().unwrap_or("unnamed");
    let location = panic.location().map_or_default(ToString::to_string);
    // Only a literal message is a `&str`. A formatted one can quote a payload or a secret, as when
    // a string is sliced within a character.
    let literal = panic.payload().downcast_ref::<&str>().copied();
    let message = literal.unwrap_or("the message is omitted, because it can quote data");
    format!("exiting because of a bug; thread `{name}` panicked at {location}: {message}")
}

/// Logs `text` as an error, or prints it if the log is not set up yet or filters it out.
fn log(text: &str) {
    if enabled!(Level::ERROR) {
        error!("{text}");
    } else {
        Stderr.write_all(format!("error: {text}\n").as_bytes()).ok();
    }
}
