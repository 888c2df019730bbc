//! Tests that the relay closes a replication connection that is stuck, and keeps one that is only
//! blocked.
//!
//! A *blocked* walsender has events that do not fit into its socket, because the relay does not
//! read. The relay's role lacks `pg_monitor` in all of these tests.

use std::collections::HashSet;
use std::io::Write as _;
use std::process::{Command, Stdio};

use tempfile::NamedTempFile;

use super::{Fixture, wait_received};
use crate::common::process::{Process, run};
use crate::support::{
    Certificates, Database, PrivatePostgres, Relay, Server, wait_until, wait_while_progressing,
    with_stall_timeout,
};

on_each_postgres!(
    a_blocked_walsender_is_kept_until_it_is_terminated,
    a_terminated_walsender_exits_with_tls,
    a_checkpoint_completes_beyond_the_slot_limit_with_a_full_window,
    silence_after_a_pause_ends_the_connection_soon
);
on_postgres!(
    a_terminated_walsender_exits_while_the_output_of_tail_is_blocked,
    a_fast_shutdown_completes_while_the_output_of_tail_is_blocked,
    a_terminated_walsender_stays_if_sabotaged,
    silence_after_a_pause_lasts_if_sabotaged
);

/// The size of each event. The unsent rest of such an event keeps a blocked walsender's last error
/// out of the socket.
const EVENT_BYTES: u32 = 500_000;

/// How many of the guard's checks a test waits for the relay to react. They take several times
/// longer than a reaction does.
const MAX_GUARD_CHECKS: usize = 75;

async fn a_blocked_walsender_is_kept_until_it_is_terminated(server: Server) {
    let mut blocked = BlockedRelay::start(server, &[], /* sabotage */ None).await;
    let database = &blocked.fixture.database;
    // A paused reader sends an update each second, and the guard checks more often than that.
    database.check_during_status_updates(6, async |it| assert_eq!(it.pid, blocked.pid)).await;

    assert!(exits_when_terminated(database, blocked.pid).await);
    blocked.relay.wait_for_log(&["the server is ending the replication connection"]).await;
    blocked.fixture.assert_delivered_only_after_resume(&blocked.numbers).await;
}

async fn a_terminated_walsender_exits_with_tls(server: Server) {
    let certificates = Certificates::new("ours", "localhost");
    let certificate = certificates.certificate();
    let key = certificates.key();
    let tls = [
        ("ssl", "on"),
        ("ssl_cert_file", certificate.to_str().unwrap()),
        ("ssl_key_file", key.to_str().unwrap()),
    ];
    let blocked = BlockedRelay::start(server, &tls, /* sabotage */ None).await;
    let database = &blocked.fixture.database;
    let uses_tls = format!("SELECT ssl FROM pg_stat_ssl WHERE pid = {}", blocked.pid);
    assert_eq!(database.sql().value(&uses_tls).await.unwrap(), "t");

    assert!(exits_when_terminated(database, blocked.pid).await);
}

async fn a_terminated_walsender_stays_if_sabotaged(server: Server) {
    let blocked = BlockedRelay::start(server, &[], Some("ignore_exiting_walsender")).await;
    assert!(!exits_when_terminated(&blocked.fixture.database, blocked.pid).await);
}

async fn a_checkpoint_completes_beyond_the_slot_limit_with_a_full_window(server: Server) {
    let limit = [("max_slot_wal_keep_size", "32MB")];
    let blocked = BlockedRelay::start(server, &limit, /* sabotage */ None).await;
    let sql = blocked.fixture.database.sql();
    // Each switch ends a segment of 16 MB.
    for _ in 0..5 {
        sql.run("SELECT pg_logical_emit_message(true, 'other', 'x'); SELECT pg_switch_wal()").await;
    }

    // The checkpointer terminates the walsender, and waits for it to release the slot.
    with_stall_timeout("the checkpoint", sql.run("CHECKPOINT")).await;
    assert_eq!(sql.value("SELECT wal_status FROM pg_replication_slots").await.unwrap(), "lost");
}

async fn a_terminated_walsender_exits_while_the_output_of_tail_is_blocked(server: Server) {
    let (_postgres, fixture) = start_server(server, &[]).await;
    let _tail = start_unread_tail(&fixture);
    let (pid, _) = block_walsender(&fixture.database).await;
    assert!(exits_when_terminated(&fixture.database, pid).await);
}

async fn a_fast_shutdown_completes_while_the_output_of_tail_is_blocked(server: Server) {
    let (mut postgres, fixture) = start_server(server, &[]).await;
    let _tail = start_unread_tail(&fixture);
    block_walsender(&fixture.database).await;
    assert!(postgres.stop("fast").has_stopped);
}

async fn silence_after_a_pause_ends_the_connection_soon(server: Server) {
    let blocked = BlockedRelay::start(server, &[], /* sabotage */ None).await;
    assert!(blocked.gives_up_on_silent_walsender().await);
    wait_received(&blocked.fixture.billing, &blocked.numbers).await;
}

async fn silence_after_a_pause_lasts_if_sabotaged(server: Server) {
    let blocked = BlockedRelay::start(server, &[], Some("tolerate_silence_after_pause")).await;
    assert!(!blocked.gives_up_on_silent_walsender().await);
}

/// A paused relay with a full window and a blocked walsender.
struct BlockedRelay {
    relay: Relay,
    fixture: Fixture,
    /// The walsender's process ID.
    pid: u32,
    /// The numbers of the events that were written.
    numbers: Vec<u64>,
    _postgres: PrivatePostgres,
}

impl BlockedRelay {
    async fn start(
        server: Server,
        server_settings: &[(&str, &str)],
        sabotage: Option<&'static str>,
    ) -> Self {
        let (postgres, mut fixture) = start_server(server, server_settings).await;
        fixture.settings.sabotage = sabotage;
        let relay = fixture.init_and_start().await;
        fixture.run("pgoutbox pause");
        let (pid, numbers) = block_walsender(&fixture.database).await;
        Self { relay, fixture, pid, numbers, _postgres: postgres }
    }

    /// Resumes the relay while its walsender is suspended, and returns whether the relay closes the
    /// connection. To the relay, this looks like a server that waits to retransmit.
    async fn gives_up_on_silent_walsender(&self) -> bool {
        let signal = |name: &str| run(Command::new("kill").args([name, &self.pid.to_string()]));
        signal("-STOP");
        self.fixture.run("pgoutbox resume");
        let has_timed_out = async || self.relay.log().contains("the server stopped responding");
        let has_given_up = happens_soon(&self.fixture.database, has_timed_out).await;
        signal("-CONT");
        has_given_up
    }
}

/// Starts a private server. Neither the usual timeout nor parking frees a connection to it.
async fn start_server(server: Server, settings: &[(&str, &str)]) -> (PrivatePostgres, Fixture) {
    let postgres = PrivatePostgres::start(server, settings).await;
    let database = Database::create_on(&postgres.cluster(), "stuck").await;
    let mut fixture = Fixture::in_database(database).await;
    fixture.configure("source.postgres.wal_sender_timeout", "10m");
    fixture.configure("source.postgres.wal_budget", "off");
    (postgres, fixture)
}

/// Starts `pgoutbox tail` with a pipe that nothing reads. Returns the process and its configuration
/// file.
fn start_unread_tail(fixture: &Fixture) -> (Process, NamedTempFile) {
    fixture.init();
    let mut config = NamedTempFile::new().unwrap();
    config.write_all(fixture.settings.text().as_bytes()).unwrap();
    let mut tail = Command::new(&fixture.settings.program);
    tail.args(["tail", "--json", "-c"]).arg(config.path());
    tail.stdout(Stdio::piped()).stderr(Stdio::null());
    (Process::new(tail.spawn().unwrap()), config)
}

/// Writes events until the server's only walsender stays blocked. Returns its process ID, and the
/// numbers of the events.
async fn block_walsender(database: &Database) -> (u32, Vec<u64>) {
    /// How many status updates must find the walsender blocked at the same position.
    const STATUS_UPDATES: usize = 3;

    let sql = database.sql();
    let streaming = "SELECT pid FROM pg_stat_replication WHERE state = 'streaming'";
    let pid = wait_until("a walsender", async || sql.value(streaming).await).await;
    let blocked =
        "SELECT sent_lsn, reply_time FROM pg_stat_replication JOIN pg_stat_activity USING (pid)
                   WHERE wait_event = 'WalSenderWriteData'";

    let mut numbers = Vec::new();
    let mut blocked_at = None;
    let mut reply_times = HashSet::new();
    wait_while_progressing("the walsender to block", async || {
        if let Some(row) = sql.rows(blocked).await.pop() {
            if blocked_at != row[0] {
                blocked_at.clone_from(&row[0]);
                reply_times.clear();
            }
            reply_times.insert(row[1].clone());
        } else {
            let number = numbers.len() as u64 + 1;
            sql.run(&format!(
                "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
                 VALUES ('invoice', 'a', 'happened', jsonb_build_object('n', {number}, 'pad', repeat('x', {EVENT_BYTES})))"
            ))
            .await;
            numbers.push(number);
        }
        if reply_times.len() > STATUS_UPDATES { Ok(()) } else { Err(numbers.len()) }
    })
    .await;
    (pid.parse().unwrap(), numbers)
}

/// Terminates the walsender with this `pid` once, and returns whether it exits.
async fn exits_when_terminated(database: &Database, pid: u32) -> bool {
    database.sql().run(&format!("SELECT pg_terminate_backend({pid})")).await;
    let process = format!("SELECT pid FROM pg_stat_activity WHERE pid = {pid}");
    happens_soon(database, async || database.sql().value(&process).await.is_none()).await
}

/// Returns whether `condition` holds within [`MAX_GUARD_CHECKS`]. Counting checks instead of
/// seconds gives a slow machine more time.
async fn happens_soon(database: &Database, mut condition: impl AsyncFnMut() -> bool) -> bool {
    let last_check = "SELECT max(state_change) FROM pg_stat_activity
                      WHERE application_name LIKE '% guard' AND state = 'idle'";
    let mut checks = HashSet::new();
    wait_while_progressing("the relay to react", async || {
        if condition().await {
            return Ok(true);
        }
        checks.insert(database.sql().value(last_check).await);
        if checks.len() > MAX_GUARD_CHECKS { Ok(false) } else { Err(checks.len()) }
    })
    .await
}
