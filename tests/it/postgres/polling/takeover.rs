//! Tests that only one instance of a relay polls at a time, and that a standby instance takes over
//! if the active one stops or hangs.
//!
//! The active instance reports the state `streaming`, even though it polls. It holds a lease in the
//! database, which expires if the instance hangs.

use super::PolledOutbox;
use crate::support::{Reader, Relay, Server, deduplicated_texts};

on_postgres!(a_second_relay_takes_over, a_relay_that_hangs_is_replaced);

/// The standby's status names the active instance as the `holder`. A takeover after a clean stop
/// causes no duplicates.
async fn a_second_relay_takes_over(server: Server) {
    let outbox = PolledOutbox::create(server, "pollhold").await;
    let mut first = Relay::streaming(&outbox.settings).await;
    let mut second = Relay::start(&outbox.settings.clone().with_free_http_port());
    second.wait_state("standby").await;
    let status = second.status().await.unwrap();
    let holder = status["holder"].as_str().unwrap();
    assert!(holder.starts_with(&format!("pid {} on ", first.pid())), "{status}");

    for n in 0..5 {
        outbox.database.insert("order", "a", n).await;
    }
    let mut reader = Reader::new(&outbox.topics);
    reader.read_count(5);

    assert!(first.terminate().await.success());
    second.wait_state("streaming").await;
    for n in 5..10 {
        outbox.database.insert("order", "a", n).await;
    }
    reader.read_count(10);
    let expected_payloads: Vec<_> = (0..10).map(|n| format!("{{\"n\": {n}}}")).collect();
    assert_eq!(reader.read_to_end().len(), 10);
    assert_eq!(deduplicated_texts(reader.records()), expected_payloads);
}

/// When the frozen instance resumes, it becomes the standby and leaves its replacement running.
async fn a_relay_that_hangs_is_replaced(server: Server) {
    let outbox = PolledOutbox::create(server, "pollhang").await;
    let mut first = Relay::streaming(&outbox.settings).await;
    first.signal("STOP");
    let mut second = Relay::start(&outbox.settings.clone().with_free_http_port());
    second.wait_state("standby").await;
    outbox.database.insert("order", "a", 1).await;
    second.wait_state("streaming").await;
    // Wait until the replacement has delivered the event.
    Reader::new(&outbox.topics).read_count(1);
    first.signal("CONT");
    first.wait_state("standby").await;
    assert_eq!(second.state().await.as_deref(), Some("streaming"));
}
