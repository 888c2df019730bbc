//! Tests the output formats of the stdout sink, and its behavior when the pipe is blocked or
//! closed.

use bytes::Bytes;

use super::example::{BYTEA, event};
use super::*;

// This is PostgreSQL's type OID.
const JSONB: u32 = 3802;

/// The sink writes all events in one order, so their lane does not matter.
const ANY_LANE: Lane = Lane(0);

fn json_line(event: &RoutedEvent) -> String {
    serde_json::to_string(&JsonLine(event)).unwrap()
}

/// Waits until an update satisfies `is_expected`, and returns all updates that have arrived by
/// then.
async fn updates_until(
    mailbox: &Mailbox,
    is_expected: impl Fn(&SinkUpdate) -> bool,
) -> Vec<SinkUpdate> {
    let mut all = Vec::new();
    while !all.iter().any(&is_expected) {
        mailbox.wait_for_update().await;
        let mut updates = Vec::new();
        mailbox.take(&mut updates);
        all.append(&mut updates);
    }
    all
}

fn acknowledges(update: &SinkUpdate, id: u64) -> bool {
    matches!(update, SinkUpdate::Outcome(DeliveryId(found), Outcome::Acknowledged) if *found == id)
}

/// A fake pipe in which each write blocks until the test sends a permit. Dropping the permits'
/// sender closes the pipe.
struct ThrottledPipe {
    permits: mpsc::Receiver<()>,
    written: mpsc::SyncSender<Vec<u8>>,
}

impl ThrottledPipe {
    /// Returns the pipe, the sender of its permits, and the receiver of the written chunks.
    fn new() -> (Self, mpsc::SyncSender<()>, mpsc::Receiver<Vec<u8>>) {
        let (permits, permit_receiver) = mpsc::sync_channel(100);
        let (written, chunks) = mpsc::sync_channel(100);
        (Self { permits: permit_receiver, written }, permits, chunks)
    }
}

impl Write for ThrottledPipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !bytes.is_empty() {
            self.permits.recv().map_err(|_| io::ErrorKind::BrokenPipe)?;
            self.written.send(bytes.to_vec()).map_err(|_| io::ErrorKind::BrokenPipe)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_json_line_has_every_field_in_the_documented_order() {
    assert_eq!(
        json_line(&event(JSONB, Some(br#"{"total": 1}"#))),
        concat!(
            r#"{"id":"7b0f","aggregate_type":"order","aggregate_id":"42","event_type":null,"#,
            r#""topic":"outbox.event.order","key":"42","headers":{"id":"7b0f","eventType":null},"#,
            r#""payload":"{\"total\": 1}","lsn":"0/1B50E58","#,
            r#""commit_time":"2026-01-02T03:04:05.000006Z"}"#,
        )
    );
}

#[test]
fn a_terminal_summary_is_truncated_and_escapes_control_characters() {
    let shown = |event, terminal_width| summary_line(&event, terminal_width);
    let wide_terminal = 200;
    // The columns are the commit time, the event type (blank here), the aggregate and the payload.
    let whole = shown(event(JSONB, Some(br#"{"total": 1}"#)), wide_terminal);
    assert_eq!(whole, "03:04:05.000                     order/42           {\"total\": 1}\n");
    // The payload starts after 52 columns, so a width of 58 leaves room for five of its characters
    // and the ellipsis.
    let cut = shown(event(JSONB, Some(br#"{"total": 1}"#)), 58);
    assert_eq!(cut, "03:04:05.000                     order/42           {\"tot…\n");
    assert!(shown(event(BYTEA, Some(b"\x1b[2J")), wide_terminal).ends_with(" 4B of binary data\n"));
    assert!(shown(event(JSONB, Some(b"\"\x1b[2J\n")), wide_terminal).ends_with(" \"\\u001b[2J\n"));
    assert!(shown(event(JSONB, None), wide_terminal).ends_with(" null\n"));
}

#[test]
fn bytea_is_base64_and_a_null_payload_is_null() {
    assert!(json_line(&event(BYTEA, Some(b"hi"))).contains(r#""payload_base64":"aGk=","lsn""#));
    assert!(json_line(&event(BYTEA, None)).contains(r#""payload":null,"lsn""#));
}

#[test]
fn invalid_utf8_is_written_in_a_base64_field() {
    let mut event = event(JSONB, Some(b"\xff"));
    event.key = Some(Bytes::from_static(b"\xfe\xff"));
    let line = json_line(&event);
    assert!(line.contains(r#""key_base64":"/v8=""#), "{line}");
    assert!(line.contains(r#""payload_base64":"/w==""#), "{line}");
}

#[tokio::test]
async fn lines_are_written_in_order_and_then_acknowledged() {
    let (pipe, permits, chunks) = ThrottledPipe::new();
    let mailbox = Mailbox::default();
    let mut sink = StdoutSink::start(pipe, mailbox.clone()).unwrap();
    for (id, payload) in [(0, b"a"), (1, b"b"), (2, b"c")] {
        assert!(sink.enqueue(DeliveryId(id), ANY_LANE, &event(JSONB, Some(payload))));
    }
    sink.end_batch();

    // One permit is enough, because the three lines are written together.
    permits.send(()).unwrap();
    let updates = updates_until(&mailbox, |update| acknowledges(update, 2)).await;
    assert!((0..3).zip(&updates).all(|(id, update)| acknowledges(update, id)), "{updates:?}");

    let written = String::from_utf8(chunks.recv().unwrap()).unwrap();
    let payloads: Vec<String> = written
        .lines()
        .map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap()["payload"].to_string())
        .collect();
    assert_eq!(payloads, [r#""a""#, r#""b""#, r#""c""#]);
}

#[tokio::test]
async fn a_blocked_pipe_applies_backpressure_until_it_is_read() {
    let (pipe, permits, _chunks) = ThrottledPipe::new();
    let mailbox = Mailbox::default();
    let mut sink = StdoutSink::start(pipe, mailbox.clone()).unwrap();
    let large = event(JSONB, Some(&[b'x'; 100_000]));
    let mut enqueue_until_full =
        || (0..100).take_while(|id| sink.enqueue(DeliveryId(*id), ANY_LANE, &large)).count();
    let is_room = |update: &SinkUpdate| matches!(update, SinkUpdate::Room);

    // Eleven events of 100 kB reach the limit of 1 MiB. The writer takes the first eleven and
    // blocks in its write, so the next eleven stay queued.
    assert_eq!(enqueue_until_full(), 11);
    updates_until(&mailbox, is_room).await;
    assert_eq!(enqueue_until_full(), 11);

    // Once that write completes, the writer takes the queued events, which makes room again.
    permits.send(()).unwrap();
    let updates = updates_until(&mailbox, is_room).await;
    assert!(acknowledges(&updates[0], 0), "{updates:?}");
    assert_eq!(enqueue_until_full(), 11);
}

#[tokio::test]
async fn a_closed_pipe_blocks_the_sink_and_acknowledges_nothing() {
    let (pipe, permits, _chunks) = ThrottledPipe::new();
    drop(permits);
    let mailbox = Mailbox::default();
    let mut sink = StdoutSink::start(pipe, mailbox.clone()).unwrap();
    sink.enqueue(DeliveryId(0), ANY_LANE, &event(JSONB, None));
    sink.end_batch();
    let updates = updates_until(&mailbox, |_| true).await;
    // Without a destination, the whole sink is blocked.
    let [SinkUpdate::Blocked { destination: None, failure }] = &updates[..] else {
        panic!("{updates:?}")
    };
    assert_eq!(
        (failure.class(), failure.to_string().as_str()),
        (FailureClass::Definite, "stdout closed")
    );
}

#[tokio::test]
async fn stopping_writes_the_enqueued_events() {
    let (pipe, permits, chunks) = ThrottledPipe::new();
    let mut sink = StdoutSink::start(pipe, Mailbox::default()).unwrap();
    sink.enqueue(DeliveryId(0), ANY_LANE, &event(JSONB, None));
    permits.send(()).unwrap();
    Box::new(sink).stop(Duration::from_secs(60)).await;
    assert!(chunks.try_recv().is_ok());
}

#[tokio::test(start_paused = true)]
async fn stopping_does_not_wait_for_a_reader_beyond_the_grace_period() {
    let (pipe, permits, _chunks) = ThrottledPipe::new();
    let mut sink = StdoutSink::start(pipe, Mailbox::default()).unwrap();
    sink.enqueue(DeliveryId(0), ANY_LANE, &event(JSONB, None));
    let began = tokio::time::Instant::now();
    let grace = Duration::from_secs(60);
    tokio::time::timeout(grace * 2, Box::new(sink).stop(grace)).await.expect("the stop hangs");
    assert!(began.elapsed() >= grace, "the reader got no grace period");
    // Closing the pipe releases the writer thread, which has been blocked until now.
    drop(permits);
}
