//! Tests the web UI's buttons for skipping and retrying parked events, in a real browser.

use super::{Scene, TAKES_SMALL};
use crate::support::{Browser, Relay, Server};

#[tokio::test(flavor = "multi_thread")]
async fn parked_events_are_tried_again_and_skipped_by_a_click() {
    let mut fixture = Scene::new(Server::Newest, "clicks").await;
    fixture.topics.configure("order", &TAKES_SMALL).await;
    let _relay = Relay::streaming(&fixture.settings).await;
    let mut browser = Browser::start().await;
    browser.open(&format!("http://127.0.0.1:{}/", fixture.settings.http_port())).await;

    // The relay records recent events only while the web UI is open, so let it load before writing any.
    browser.wait_for("#parked", &["Nothing is parked"]).await;
    fixture.write_big("order", "a", 1).await;
    fixture.write("order", "a", 2..=2).await;
    browser.wait_for("#parked li", &["2 events with 1 key"]).await;
    browser.wait_for("#events ol", &["rejected", "waiting"]).await;

    // Skip the rejected event, and type a reason into the dialog `#question`. The activity log `#happened` records it.
    browser.click("#parked [data-key^=skip]").await;
    browser.wait_for("#question", &[&fixture.database.id(1).await, "will not be sent"]).await;
    browser.write("sent by hand").await;
    browser.click("#question [type=submit]").await;
    fixture.reads("order", [2]);
    browser.wait_for("#parked", &["Nothing is parked"]).await;
    browser.wait_for("#happened", &["skipped 1 event: sent by hand"]).await;

    // Retry another rejected event after its cause is fixed.
    fixture.write_big("order", "b", 3).await;
    browser.wait_for("#parked li", &["1 event has"]).await;
    // An empty list restores the topic's default settings, so that it accepts every event.
    fixture.topics.configure("order", &[]).await;
    browser.click("#parked [data-key^=retry]").await;
    browser.click("#question [type=submit]").await;
    fixture.reads("order", [2, 3]);
    browser.wait_for("#happened", &["retried"]).await;
}
