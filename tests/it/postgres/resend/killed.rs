//! Tests relays that are killed during a resend, under live traffic of the same keys.
//!
//! The next relay must resume the resend, and the last record of each key must be its newest event.

use rand::Rng;

use super::{
    MARKER, Scene, is_done, load, ordered_outbox, resend, unmark, wait_done, with_row_times,
};
use crate::checker::{
    Delivery, Event, Expected, History, Report, in_queue, in_topic, judge, message_deliveries,
    read_all, read_queues, record_deliveries,
};
use crate::support::{Rabbit, RabbitReader, RabbitVersion, Reader, Relay, Server, Settings, sized};

on_postgres!(a36_killed_relays_go_on_and_keep_the_newest_last);
on_rabbitmq!(a36_a_killed_relay_goes_on_over_rabbitmq);

async fn a36_killed_relays_go_on_and_keep_the_newest_last(server: Server) {
    let fixture = Scene::new(server, "killed").await;
    let load = fixture.load().await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    let mut reader = Reader::new(&fixture.topics);
    reader.read_count(300);

    // Keep a resend running, and kill the relay after a random number of records.
    for _ in 0..sized(4, 30) {
        if is_done(&fixture.database).await {
            resend(&fixture.settings, &["--all", "--rate", "300", "--no-wait"]);
        }
        let seen = reader.read_to_end().len();
        let more = rand::rng().random_range(1..300);
        reader.read_count(seen + more);
        relay.kill();
        relay = Relay::streaming(&fixture.settings).await;
    }

    wait_done(&fixture.database).await;
    let history = load.stop().await;
    let deliveries = record_deliveries(read_all(&history, &mut reader));
    let expected_destinations = |event: &Event| vec![in_topic(event, &fixture.topics)];
    judge_copies(&history, deliveries, expected_destinations).assert_newest_last();

    // Without kills or live traffic, a resend sends every event exactly once and in order.
    let seen = reader.records().len();
    resend(&fixture.settings, &["--all"]);
    let resent: Vec<_> = reader.read_to_end()[seen..].to_vec();
    assert!(resent.iter().all(|record| record.header(MARKER).is_some()));
    let report = judge_copies(&history, record_deliveries(&resent), expected_destinations);
    report.assert_newest_last();
    assert_eq!(report.duplicates, 0, "{report}");
}

async fn a36_a_killed_relay_goes_on_over_rabbitmq(version: RabbitVersion) {
    let database = ordered_outbox(version.postgres(), "again").await;
    let rabbit = Rabbit::create(version, "again");
    rabbit.create_mixed_layout();
    let settings = with_row_times(Settings::rabbit(&database, &rabbit));
    Relay::init(&settings, &database.admin_url());
    let load = load(&database).await;
    let mut relay = Relay::streaming(&settings).await;
    let mut reader = RabbitReader::new(&rabbit, Rabbit::layout()).await;
    reader.read_count(200).await;

    for _ in 0..sized(2, 20) {
        if is_done(&database).await {
            resend(&settings, &["--all", "--rate", "300", "--no-wait"]);
        }
        let seen = reader.messages().len();
        let more = rand::rng().random_range(1..300);
        reader.read_count(seen + more).await;
        relay.kill();
        relay = Relay::streaming(&settings).await;
    }

    // Stop the writers first. The resend also covers later events, and on a busy machine quorum queues are too slow for
    // it to catch up.
    let history = load.stop().await;
    wait_done(&database).await;
    let deliveries = message_deliveries(read_queues(&history, &mut reader).await);
    judge_copies(&history, deliveries, |event| vec![in_queue(event)]).assert_newest_last();
}

/// Checks `deliveries` against the committed events in `history`, and asserts that some were resent. Apart from its extra
/// header, a resent record must equal its original. `destinations` says where each event is expected.
fn judge_copies(
    history: &History,
    mut deliveries: Vec<Delivery>,
    destinations: impl Fn(&Event) -> Vec<Expected>,
) -> Report {
    let mut resent_count = 0;
    for delivery in &mut deliveries {
        let was_resent = unmark(delivery);
        if was_resent {
            resent_count += 1;
        }
    }
    assert!(resent_count > 0, "nothing was sent again");
    judge(history, &deliveries, destinations)
}
