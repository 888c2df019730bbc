//! Tests that an operator can handle an incident in the web UI with only the keyboard, on a desktop
//! and on a phone.
//!
//! `browser.activate` moves the focus to an element with the Tab key, and presses Enter.

use super::{Fixture, REJECT_LARGE_EVENTS};
use crate::support::{Browser, Relay, Server};

/// This text would add an image to the page if it were taken for HTML.
const HTML: &str = "<img src=x>";
const PAUSE_OR_RESUME_BUTTON: &str = "#flow-sinks button";
const CONFIRM_BUTTON: &str = "dialog[open] [type=submit]";

/// A script that returns once the page has polled twice more, and so has displayed at least one
/// response.
const AWAIT_REFRESH: &str = "new Promise((done) => {
  const realFetch = window.fetch;
  let polls = 0;
  window.fetch = (path, options) => {
    if (path.startsWith('page.json') && ++polls === 2) done();
    return realFetch(path, options);
  };
})";

#[tokio::test(flavor = "multi_thread")]
async fn an_incident_is_handled_by_keyboard_on_a_desktop() {
    Box::pin(handle_incident("desktop", 1280)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_incident_is_handled_by_keyboard_on_a_phone() {
    Box::pin(handle_incident("phone", 390)).await;
}

async fn handle_incident(name_hint: &str, width_pixels: u32) {
    let mut fixture = Fixture::new(Server::Newest, name_hint).await;
    fixture.topics.configure("order", &REJECT_LARGE_EVENTS).await;
    let _relay = Relay::streaming(&fixture.settings).await;
    let mut browser = Browser::start().await;
    browser.resize(width_pixels, 800).await;
    browser.open(&format!("http://127.0.0.1:{}/", fixture.settings.http_port())).await;
    browser.wait_for("#flow", &["public.outbox", "all events", "Kafka", "/s"]).await;

    replay_a_key(&mut fixture, &mut browser).await;
    skip_an_oversized_event(&mut fixture, &mut browser).await;
    pause_and_resume(&mut fixture, &mut browser).await;

    // This aggregate type makes an illegal topic name, which the error quotes.
    fixture.write_events(HTML, "c", 5..=5).await;
    browser.wait_for("#sentence", &[HTML]).await;
    assert_fits_and_has_no_image(&mut browser).await;
}

/// Resends the events of one key.
async fn replay_a_key(fixture: &mut Fixture, browser: &mut Browser) {
    fixture.write_events("order", "ord-17", 1..=1).await;
    fixture.assert_delivered("order", [1]);
    fixture.wait_all_confirmed().await;
    let records_before = fixture.reader.read_to_end().len();

    // The page refreshes while the key is half typed. The field must keep both its focus and its
    // text.
    browser.tab_to("#resend [name=key]").await;
    browser.type_text("ord-").await;
    browser.evaluate(AWAIT_REFRESH).await;
    browser.type_text("17").await;
    browser.press_enter().await;
    browser.wait_for("dialog[open]", &["Resend 1 event?", &fixture.topics.name("order")]).await;
    assert_fits_and_has_no_image(browser).await;
    assert_eq!(fixture.reader.read_to_end().len(), records_before, "resent before confirmation");

    browser.activate(CONFIRM_BUTTON).await;
    // Wait until the dialog has closed. The resend's progress can appear earlier, while the dialog
    // still polls for its answer and keeps the keyboard focus.
    browser.wait_for("body:not(:has(dialog[open]))", &[]).await;
    browser.wait_for("#resend-progress", &["Done: sent 1 of 1 event"]).await;
    assert!(fixture.reader.read_to_end().len() > records_before);
}

async fn skip_an_oversized_event(fixture: &mut Fixture, browser: &mut Browser) {
    // Both events have the key `HTML`, so event 3 is parked behind the rejected event 2.
    fixture.write_large_event("order", HTML, 2).await;
    fixture.write_events("order", HTML, 3..=3).await;
    browser.wait_for("#now", &["Some events are stuck", "exceeds", HTML]).await;
    browser.wait_for("#parked-keys", &[HTML, "2 events"]).await;
    for section in ["#parked", "#sinks"] {
        let text = browser.text(section).await.unwrap();
        assert!(!text.contains("exceeds"), "{section} repeats the error: {text}");
    }
    // The problem's link must lead to the runbook of its alert.
    let read_runbook = "fetch(document.querySelector('#detail a').href).then((it) => it.text())";
    assert!(browser.evaluate(read_runbook).await.as_str().unwrap().contains("PgoutboxParked"));

    browser.activate("#parked-keys [data-key=open]").await;
    browser.wait_for("#parked-keys article", &["exceeds", "Attempts", "Next retry"]).await;
    assert_fits_and_has_no_image(browser).await;

    browser.activate("[data-key=event-skip]").await;
    browser.wait_for("dialog[open]", &[&fixture.database.event_id(2).await, HTML]).await;
    browser.type_text("too large").await;
    browser.press_enter().await;
    browser.wait_for("#notice", &["Skipped 1 event"]).await;
    fixture.assert_delivered("order", [1, 3]);
    browser.wait_for("#parked", &["Nothing is parked"]).await;
    browser.wait_for("#sinks [data-label='Current error']", &["none"]).await;
}

async fn pause_and_resume(fixture: &mut Fixture, browser: &mut Browser) {
    browser.activate(PAUSE_OR_RESUME_BUTTON).await;
    browser.wait_for("dialog[open]", &["Pause sink events?"]).await;
    // Enter `HTML` as the reason for the pause. The dialog for resuming shows it again.
    browser.type_text(HTML).await;
    browser.press_enter().await;
    browser.wait_for("#notice", &["Requested a pause"]).await;
    browser.wait_for("#flow-sinks", &["paused", "Resume"]).await;

    fixture.write_events("order", "b", 4..=4).await;
    browser.wait_for("#flow-sinks", &["1 queued or parked"]).await;
    browser.wait_for("#state", &["Delivery is paused"]).await;
    assert_eq!(fixture.delivered_numbers("order"), [1, 3]);

    // The button has kept the focus through all of these updates.
    browser.press_enter().await;
    browser.wait_for("dialog[open]", &["Resume sink events?", HTML]).await;
    assert_fits_and_has_no_image(browser).await;
    browser.activate(CONFIRM_BUTTON).await;
    fixture.assert_delivered("order", [1, 3, 4]);
}

async fn assert_fits_and_has_no_image(browser: &mut Browser) {
    let fits = browser.evaluate("document.documentElement.scrollWidth <= innerWidth").await;
    assert_eq!(fits, true, "the page scrolls sideways");
    assert_eq!(browser.evaluate("document.images.length").await, 0, "a text has become HTML");
}
