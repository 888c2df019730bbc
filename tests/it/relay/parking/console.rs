//! Tests that an operator can handle an incident in the web UI with only the keyboard, on a desktop
//! and on a phone.
//!
//! `browser.activate` moves the focus to an element with the Tab key, and presses Enter.

use super::{Fixture, REJECT_LARGE_EVENTS};
use crate::support::{Browser, Relay, Screen, Server, wait_until};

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

/// Scripts that make all requests of the page fail, and let them succeed again.
const DISCONNECT: &str = "void ([window.workingFetch, window.fetch] = [
  window.fetch,
  () => Promise.reject(new TypeError('Failed to fetch')),
])";
const RECONNECT: &str = "void (window.fetch = window.workingFetch)";

#[tokio::test(flavor = "multi_thread")]
async fn an_incident_is_handled_by_keyboard_on_a_desktop() {
    Box::pin(handle_incident("desktop", Screen::LAPTOP)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_incident_is_handled_by_keyboard_on_a_phone() {
    Box::pin(handle_incident("phone", Screen::PHONE)).await;
}

async fn handle_incident(name_hint: &str, screen: Screen) {
    let mut fixture = Fixture::new(Server::Newest, name_hint).await;
    fixture.topics.configure("order", &REJECT_LARGE_EVENTS).await;
    let _relay = Relay::streaming(&fixture.settings).await;
    let mut browser = Browser::start().await;
    browser.resize(screen).await;
    browser.open(&fixture.settings.web_ui_link()).await;
    browser.wait_for("#flow", &["public.outbox", "all events", "Kafka", "/s"]).await;

    replay_a_key(&mut fixture, &mut browser).await;
    skip_an_oversized_event(&mut fixture, &mut browser).await;
    pause_and_resume(&mut fixture, &mut browser).await;

    // This aggregate type makes an illegal topic name, which the error quotes. The page may still
    // show the pause, whose reason has the same text.
    fixture.write_events(HTML, "c", 5..=5).await;
    browser.wait_for("#sentence", &[HTML, "is not a legal"]).await;
    check_view(&mut browser, "an illegal topic").await;
}

/// Resends the events of one key.
async fn replay_a_key(fixture: &mut Fixture, browser: &mut Browser) {
    fixture.write_events("order", "ord-17", 1..=1).await;
    fixture.assert_delivered("order", [1]);
    fixture.wait_all_confirmed().await;
    let records_before = fixture.reader.read_to_end().len();

    browser.show_tab_by_keyboard("events").await;
    // The page refreshes while the key is half typed. The field must keep both its focus and its
    // text.
    browser.tab_to("#resend [name=key]").await;
    browser.type_text("ord-").await;
    browser.evaluate(AWAIT_REFRESH).await;
    browser.type_text("17").await;
    browser.press_enter().await;
    browser.wait_for("dialog[open]", &["Resend 1 event?", &fixture.topics.name("order")]).await;
    check_view(browser, "the dialog for resending").await;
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
    browser.show_tab_by_keyboard("overview").await;
    browser.wait_for("#overview", &["Some events are stuck", "exceeds", HTML]).await;
    // The problem's link must lead to the runbook of its alert.
    let read_runbook = "(() => {
      const link = document.querySelector('#problem a[target]');
      return link && fetch(link.href).then((it) => it.text()).catch(() => null);
    })()";
    let runbook = wait_until("the runbook", async || {
        browser.evaluate(read_runbook).await.as_str().map(str::to_owned)
    })
    .await;
    assert!(runbook.contains("PgoutboxParked"), "{runbook}");

    browser.show_tab_by_keyboard("sinks").await;
    let sinks = browser.wait_for("#sinks", &["events are stuck"]).await;
    assert!(!sinks.contains("exceeds"), "the sinks repeat the error: {sinks}");

    browser.show_tab_by_keyboard("parked").await;
    browser.wait_for("#parked-keys", &[HTML, "2 events"]).await;
    let parked = browser.wait_for("#parked", &[HTML, "exceeds"]).await;
    assert_eq!(parked.matches("exceeds").count(), 1, "{parked}");
    browser.activate("#parked-keys [data-key=open]").await;
    browser.wait_for("#parked-keys article", &["exceeds", "Attempts", "Next retry"]).await;
    check_view(browser, "an open key").await;

    // While the relay does not answer, the page hides the keys. Afterwards, the key is still open.
    browser.evaluate(DISCONNECT).await;
    browser.wait_for("#parked", &["The parked events are unknown"]).await;
    assert_eq!(browser.text("#parked-keys").await, None);
    browser.evaluate(RECONNECT).await;
    browser.wait_for("#parked-keys article", &["exceeds"]).await;

    // Keep the action of "Retry now", as a second page would until it refreshes.
    let keep_retry =
        "Boolean(window.staleRetry = document.querySelector('[data-key=event-retry]')?.onclick)";
    wait_until("the button that retries", async || {
        let is_kept = browser.evaluate(keep_retry).await;
        (is_kept == true).then_some(())
    })
    .await;
    browser.activate("[data-key=event-skip]").await;
    browser.wait_for("dialog[open]", &[&fixture.database.event_id(2).await, HTML]).await;
    browser.type_text("too large").await;
    check_view(browser, "the dialog for skipping").await;
    browser.press_enter().await;
    browser.wait_for("#notice", &["Skipped 1 event"]).await;
    fixture.assert_delivered("order", [1, 3]);
    browser.wait_for("#parked", &["Nothing is parked"]).await;
    browser.evaluate("window.staleRetry()").await;
    browser.wait_for("#notice", &["has already been skipped"]).await;
    assert_eq!(fixture.database.parked_numbers("skipped").await, [2]);

    // A resend of all events leaves the skipped one out, and its plan says so.
    browser.show_tab_by_keyboard("events").await;
    browser.evaluate("document.querySelector('#resend form').reset()").await;
    browser.activate("#resend [name=key]").await;
    browser.wait_for("dialog[open]", &["Resend 2 events?", "Skipped", "1 event left out"]).await;
    browser.evaluate("document.querySelector('dialog[open]').close()").await;

    browser.show_tab_by_keyboard("sinks").await;
    browser.wait_for("#sinks [data-label=Error]", &["none"]).await;
}

async fn pause_and_resume(fixture: &mut Fixture, browser: &mut Browser) {
    browser.show_tab_by_keyboard("overview").await;
    browser.activate(PAUSE_OR_RESUME_BUTTON).await;
    browser.wait_for("dialog[open]", &["Pause sink events?"]).await;
    // Enter `HTML` as the reason for the pause. The dialog for resuming shows it again.
    browser.type_text(HTML).await;
    check_view(browser, "the dialog for pausing").await;
    browser.press_enter().await;
    browser.wait_for("#notice", &["Requested a pause"]).await;
    browser.wait_for("#flow-sinks", &["paused", "Resume"]).await;

    fixture.write_events("order", "b", 4..=4).await;
    browser.wait_for("#flow-sinks", &["1 waiting"]).await;
    browser.wait_for_verdict("Delivery is paused").await;
    assert_eq!(fixture.delivered_numbers("order"), [1, 3]);

    // The button has kept the focus through all of these updates.
    browser.press_enter().await;
    browser.wait_for("dialog[open]", &["Resume sink events?", HTML]).await;
    check_view(browser, "the dialog for resuming").await;
    browser.activate(CONFIRM_BUTTON).await;
    fixture.assert_delivered("order", [1, 3, 4]);
}

/// Asserts that what the page shows now fits the screen's width, is accessible, and has no markup
/// from an event.
async fn check_view(browser: &mut Browser, name: &str) {
    browser.assert_no_sideways_scrolling(name).await;
    browser.assert_accessible(name).await;
    browser.assert_markup_is_text().await;
}
