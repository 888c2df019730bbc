//! Tests that the replication connection resumes at once after the relay has not read it for a long
//! time.
//!
//! The test does not time the resumption, but looks for the cause of a delay. A server whose TCP
//! segments were dropped waits for its retransmission timer. A server that faces a closed receive
//! window continues as soon as the relay reads.

use std::fs;
use std::process::Command;

use serde_json::json;

use super::{Fixture, wait_received};
use crate::support::{Server, wait_while_progressing};

on_postgres!(a_full_window_makes_the_server_wait_without_retransmitting);

/// Twice the relay's window of 100 events, so that the relay stops reading.
const BACKLOG_EVENTS: u32 = 200;

/// The timer that a TCP socket is waiting for.
#[derive(Debug, PartialEq, Eq)]
enum TcpTimer {
    /// The peer has closed its TCP receive window.
    WindowProbe,
    /// The peer has dropped a segment so often that the next retransmission is more than a second
    /// away.
    SlowRetransmission,
}

async fn a_full_window_makes_the_server_wait_without_retransmitting(server: Server) {
    let mut fixture = Fixture::new(server).await;
    fixture.configure("source.postgres.window", json!({"events": BACKLOG_EVENTS / 2}));
    let mut relay = fixture.init_and_start().await;
    let database = &fixture.database;
    let port_sql =
        "SELECT client_port FROM pg_stat_activity JOIN pg_replication_slots ON active_pid = pid
                    WHERE slot_name = current_database()";
    let relay_port = database.sql().value(port_sql).await.unwrap().parse().unwrap();
    // Linux rounds the TCP receive window up to a multiple of this unit. With a large unit, the
    // small transactions below would never close that window.
    assert!(window_unit_bytes(relay_port) <= 128, "the receive window's unit is too large");

    fixture.run("pgoutbox pause");
    for number in 1..=BACKLOG_EVENTS {
        database.insert("invoice", "a", number).await;
    }
    // The relay's window is full once it has read half of the backlog.
    let has_read_window = |it: &serde_json::Value| it["events_received"].as_u64() >= Some(100);
    relay.wait_status("a full window", has_read_window).await;

    // Write small transactions until the server cannot send any more. Their small TCP segments need
    // the most kernel memory per byte, and so are the most likely to be dropped.
    let mut written = BACKLOG_EVENTS;
    let timer = wait_while_progressing("the server to stop sending", async || {
        for _ in 0..50 {
            written += 1;
            database.insert("invoice", "a", written).await;
        }
        server_timer(database.cluster().port(), relay_port).ok_or(written)
    })
    .await;
    assert_eq!(timer, TcpTimer::WindowProbe);

    fixture.run("pgoutbox resume");
    wait_received(&fixture.billing, &Vec::from_iter(1..=u64::from(written))).await;
}

/// Returns the timer of the server's end of a connection, or `None` unless the server is waiting
/// for a [`TcpTimer`] that is more than a second away.
fn server_timer(server_port: u16, client_port: u16) -> Option<TcpTimer> {
    const TICKS_PER_SECOND: u64 = 100;

    // The columns are the line's number, the two addresses, the state, the queues, and the timer as
    // `kind:remaining ticks`.
    let sockets = fs::read_to_string("/proc/net/tcp").unwrap();
    let mut rows = sockets.lines().map(|line| Vec::from_iter(line.split_whitespace()));
    let has_port = |address: &str, port: u16| address.ends_with(&format!(":{port:04X}"));
    let row = rows.find(|row| has_port(row[1], server_port) && has_port(row[2], client_port))?;
    let (kind, ticks) = row[5].split_once(':').unwrap();
    let is_slow = u64::from_str_radix(ticks, 16).unwrap() > TICKS_PER_SECOND;
    // The kind 01 is the retransmission timer, and 04 the timer that probes a closed window.
    match kind {
        "01" if is_slow => Some(TcpTimer::SlowRetransmission),
        "04" if is_slow => Some(TcpTimer::WindowProbe),
        _ => None,
    }
}

/// Returns the unit in which the socket on the local `port` announces its receive window.
fn window_unit_bytes(port: u16) -> u32 {
    let output = Command::new("ss").args(["-tinH", &format!("sport = :{port}")]).output().unwrap();
    let details = String::from_utf8(output.stdout).unwrap();
    // The field is `wscale:SEND,RECEIVE`, with the exponents of both units.
    let scales = details.split_whitespace().find_map(|it| it.strip_prefix("wscale:")).unwrap();
    let (_, receive_scale) = scales.split_once(',').unwrap();
    1 << receive_scale.parse::<u32>().unwrap()
}
