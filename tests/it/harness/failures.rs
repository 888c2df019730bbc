//! Tests that the harness replaces broken servers, saves the logs of failed tests, and does not
//! hide failed requests.
//!
//! A `Pool` lends servers to tests, and takes each back for reuse when it is dropped. The pools
//! here hold one server.
//!
//! The harness saves the log of a broken server, or of a failed test's server, in
//! `log::directory()`, which is separate for each test. `log::excerpt` shortens a log for a failure
//! message.

use std::process::Command;
use std::{fs, panic};

use futures_util::FutureExt as _;

use crate::support::{Pool, PrivateKafka, Process, Relay, Topics, log};

#[tokio::test(flavor = "multi_thread")]
async fn a_pooled_kafka_that_cannot_restart_is_replaced() {
    static POOL: Pool<PrivateKafka> = Pool::new(1);
    let two_brokers = false;
    let mut broken = PrivateKafka::lend(&POOL, two_brokers).await;
    let address = broken.brokers();
    // Broker 0, the only one, cannot restart without this file.
    broken.kill(0);
    fs::remove_file(broken.data_directory(0).join("meta.properties")).unwrap();
    drop(broken);

    let next = PrivateKafka::lend(&POOL, two_brokers).await;
    assert_ne!(next.brokers(), address);
    let partitions = 1;
    let replicas = 1;
    Topics::new(&next.brokers(), "replaced").create("order", partitions, replicas, &[]).await;
    // The log of the broken broker was saved, and shows why it could not restart.
    let shown = log::excerpt(&take_saved_logs());
    assert!(shown.contains("No readable meta.properties"), "{shown}");
}

#[tokio::test]
async fn a_returned_server_is_lent_again() {
    static POOL: Pool<&str> = Pool::new(1);
    // The first closure starts a server, which is just a string here. The second one resets a
    // returned server.
    drop(POOL.lend(async || "first", async |_| Ok(())).await);
    assert_eq!(*POOL.lend(async || "second", async |_| Ok(())).await, "first");
}

#[tokio::test]
async fn a_failed_test_saves_the_log_of_every_start_of_a_server() {
    let dir = tempfile::tempdir().unwrap();
    let run = async |text: &str| {
        let mut command = Command::new("echo");
        command.arg(text);
        let mut process = Process::start(command, &dir.path().join("log"));
        process.wait().await;
        process
    };
    drop(run("first start").await);
    let process = run("second start").await;

    // A `Process` saves its log if it is dropped during a panic.
    let failing_test = move || {
        let _process = process;
        panic::resume_unwind(Box::new(()));
    };
    panic::catch_unwind(failing_test).unwrap_err();
    // Delete the original log, so that only the saved copy remains.
    drop(dir);
    assert_eq!(take_saved_logs(), "first start\nsecond start\n");
}

#[tokio::test]
async fn a_failed_metrics_request_panics_instead_of_returning_zero() {
    let not_listening = Relay::start_in_shell("pgoutbox --version");
    let no_labels = &[];
    let counter = not_listening.counter("pgoutbox_events_delivered_total", no_labels);
    assert!(panic::AssertUnwindSafe(counter).catch_unwind().await.is_err());
}

#[test]
fn an_excerpt_shows_the_exception_above_a_long_stack_trace() {
    let exception = "java.lang.OutOfMemoryError: Java heap space\n";
    let frames = "\tat kafka.log.LogManager.startup\n".repeat(30);
    let warnings = |count| vec!["WARN disconnected"; count].join("\n");
    let shown = log::excerpt(&format!("INFO starting\n{exception}{frames}{}", warnings(30)));
    // The excerpt keeps the exception and the last ten lines.
    assert_eq!(shown, format!("{exception}{}", warnings(10)));
}

/// Reads and removes this test's saved logs, so that they are not mistaken for a failure.
fn take_saved_logs() -> String {
    let files = fs::read_dir(log::directory()).unwrap();
    let text = files.map(|file| fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    fs::remove_dir_all(log::directory()).unwrap();
    text
}
