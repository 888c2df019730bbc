//! Tests a relay whose standard error is a full pipe, as behind a log collector that hangs. It must
//! keep delivering, and be able to exit and so release the stream.

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::process::Command;

use tempfile::{NamedTempFile, TempDir};

use super::{Fixture, Mode};
use crate::support::{Relay, Server, Settings, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_delivers_and_stops_although_nobody_reads_its_log() {
    let fixture = Fixture::new(Server::Oldest, Mode::Wal).await;
    let pipe = FullPipe::new();
    let mut relay = pipe.start_relay(&fixture.settings).await;

    // The core logs a warning for an event that it parks.
    fixture.park_invoices(1).await;
    fixture.deliver_order(2).await;
    assert!(relay.terminate().await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_lines_are_counted_and_reported_when_the_reader_continues() {
    let mut fixture = Fixture::new(Server::Oldest, Mode::Wal).await;
    fixture.settings.environment.push(("PGOUTBOX_LOG_QUEUE_BYTES", "1".to_owned()));
    let mut pipe = FullPipe::new();
    let relay = pipe.start_relay(&fixture.settings).await;
    fixture.park_invoices(1).await;
    assert!(relay.counter("pgoutbox_log_lines_dropped_total", &[]).await > 0.0);

    let mut log = Vec::new();
    wait_until("the warning about dropped lines", async || {
        // This keeps what it has read until the pipe is empty.
        assert_eq!(pipe.file.read_to_end(&mut log).unwrap_err().kind(), ErrorKind::WouldBlock);
        String::from_utf8_lossy(&log).contains("dropped log lines").then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_ends_the_process_although_it_cannot_be_logged() {
    let mut fixture = Fixture::new(Server::Oldest, Mode::Wal).await;
    let trigger = NamedTempFile::new().unwrap();
    let path = trigger.path().display().to_string();
    fixture.settings.environment.push(("PGOUTBOX_PANIC_FILE", path));
    let pipe = FullPipe::new();
    let mut relay = pipe.start_relay(&fixture.settings).await;

    fs::write(trigger.path(), "wal_reader").unwrap();
    assert_eq!(relay.wait_exit().await.code(), Some(101));
}

/// A named pipe without room for another byte.
struct FullPipe {
    /// The test's own end, which does not block.
    file: File,
    directory: TempDir,
}

impl FullPipe {
    fn new() -> Self {
        let directory = TempDir::new().unwrap();
        let path = directory.path().join("log");
        assert!(Command::new("mkfifo").arg(&path).status().unwrap().success());
        let mut options = File::options();
        options.read(true).write(true).custom_flags(libc::O_NONBLOCK);
        let mut file = options.open(path).unwrap();
        while file.write_all(b"\n").is_ok() {}
        Self { file, directory }
    }

    /// Starts a relay that logs to this pipe, and waits until it streams.
    async fn start_relay(&self, settings: &Settings) -> Relay {
        let mut launcher = Command::new("sh");
        launcher.args(["-c", r#"exec "$@" 2>"$0""#]).arg(self.directory.path().join("log"));
        let mut relay = Relay::start_with_launcher(settings, launcher);
        relay.wait_state("streaming").await;
        relay
    }
}
