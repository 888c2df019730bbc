//! What the page's buttons do to parked events.

use super::{Scene, TAKES_SMALL};
use crate::support::{Browser, Relay, Server};

#[tokio::test(flavor = "multi_thread")]
async fn parked_events_are_tried_again_and_skipped_by_a_click() {
    let mut scene = Scene::new(Server::Newest, "clicks").await;
    scene.topics.configure("order", &TAKES_SMALL).await;
    let _relay = Relay::streaming(&scene.settings).await;
    let mut browser = Browser::start().await;
    browser.open(&format!("http://127.0.0.1:{}/", scene.settings.http_port())).await;
    // Events are written down only while somebody looks.
    browser.wait_for("#parked", &["Nothing is parked"]).await;
    scene.write_big("order", "a", 1).await;
    scene.write("order", "a", 2..=2).await;
    browser.wait_for("#parked li", &["2 events with 1 key"]).await;
    browser.wait_for("#events ol", &["rejected", "waiting"]).await;

    browser.click("#parked [data-key^=skip]").await;
    browser.wait_for("#question", &[&scene.database.id(1).await, "will not be sent"]).await;
    browser.write("sent by hand").await;
    browser.click("#question [type=submit]").await;
    scene.reads("order", [2]);
    browser.wait_for("#parked", &["Nothing is parked"]).await;
    browser.wait_for("#happened", &["skipped 1 event: sent by hand"]).await;

    scene.write_big("order", "b", 3).await;
    browser.wait_for("#parked li", &["1 event has"]).await;
    scene.topics.configure("order", &[]).await;
    browser.click("#parked [data-key^=retry]").await;
    browser.click("#question [type=submit]").await;
    scene.reads("order", [2, 3]);
    browser.wait_for("#happened", &["retried"]).await;
}
