//! Tests the web UI that the relay serves at `/`, in a real browser.
//!
//! `#state` is the verdict, `#sentence` the cause of the worst problem, `#time-left` the
//! time until the slot may be lost, `#held` the event that holds back the confirmed position, and
//! `#happened` the recent activity. An expected text such as "he window" omits its first
//! letter, so that its case does not matter.
//!
//! The submodule `attacks` tests that cross-site and unauthenticated requests are rejected, and
//! `gaps` tests the list of tables with a gap. `actions` uses the buttons that the tests of parking
//! do not, and `scale` has a relay with many tables, routes and topics. `pictures` takes the
//! screenshots for the README. `stale_actions` acts on a state that someone else has changed.

mod actions;
mod attacks;
mod gaps;
mod pictures;
mod scale;
mod stale_actions;

use serde_json::json;

use crate::support::{Browser, Database, Relay, Server, Settings, wait_until};

/// This text would add an image to the page if it were taken for HTML.
const HTML: &str = "<img src=x onerror=alert(1)>";

/// Creates and initializes an outbox in a database named after `name_hint`. The returned settings
/// print orders to standard output, drop `audit` events, and have no route for any other aggregate
/// type.
async fn set_up_outbox(name_hint: &str) -> (Database, Settings) {
    let database = Database::create(Server::Newest, name_hint).await;
    database.create_outbox().await;
    database.sql().run(&format!("GRANT pg_monitor TO {}", database.name())).await;
    let routes = json!([
        {"sink": "out", "match": {"aggregate_type": {"regex": "orders?"}}},
        {"drop": true, "match": {"aggregate_type": "audit"}},
    ]);
    let settings = Settings::stdout(&database).with("monitor", json!({"interval": "100ms"}));
    let settings = settings.with("routes", routes);
    Relay::init(&settings, &database.admin_url());
    (database, settings)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_section_of_the_web_ui_works_for_a_streaming_relay() {
    let (database, settings) = set_up_outbox("page").await;
    let settings = settings.with("http.show_payloads", true);
    let _relay = Relay::streaming(&settings).await;
    let mut browser = Browser::start().await;
    browser.open(&settings.web_ui_link()).await;
    browser.wait_for_verdict("Ready for events").await;
    // The shared server has no `max_slot_wal_keep_size`, which is a warning but no problem.
    browser.wait_for("#now", &["No action is needed now", "1 warning"]).await;

    // The relay collects statistics per destination only while a page is open. A rate in the sink's
    // row shows that it has noticed this page, so wait for that rate before inserting events.
    browser.wait_for("#flow-sinks li", &["/s"]).await;
    let insert = format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
         VALUES ('order', 'key {HTML}', 'happened', to_jsonb('payload {HTML}'::text))"
    );
    database.sql().run(&insert).await;
    database.insert("audit", "a-1", /* n */ 1).await;

    check_overview(&mut browser).await;
    check_sinks_tab(&mut browser).await;
    check_system_tab(&mut browser).await;
    browser.show_tab("parked").await;
    browser.wait_for("#parked", &["Nothing is parked"]).await;
    browser.show_tab("events").await;
    let key = format!("key {HTML}");
    let payload = format!("payload {HTML}");
    browser
        .wait_for("#event-list", &["acknowledged", &key, &payload, "dropped by a route", "a-1"])
        .await;
    browser.assert_markup_is_text().await;
    browser.assert_layout_fits("a healthy relay").await;
    browser.assert_every_tab_is_accessible("a healthy relay").await;

    browser.show_tab("events").await;
    freeze_the_events(&mut browser, &database).await;
    filter_and_trace(&mut browser).await;
    check_that_a_hidden_page_is_silent(&mut browser).await;
}

async fn check_overview(browser: &mut Browser) {
    for (selector, words) in [
        ("#name", &["orders"][..]),
        ("#delivered", &["Delivered", "events/s", "Events per second"]),
        ("#lag", &["Lag behind the database", "Unconfirmed WAL"]),
        // Every unit of bytes ends in `B`.
        ("#room", &["WAL", "B retained"]),
        ("#flow-tables", &["public.outbox"]),
        ("#flow-routes", &["aggregate_type matches orders?", "outbox.event.${aggregate_type}"]),
        ("#flow-sinks", &["out", "connected"]),
    ] {
        browser.wait_for(selector, words).await;
    }
    // The relay compiles the first route's pattern with anchors, which must not be shown.
    let routes = browser.text("#flow-routes").await.unwrap();
    assert!(!routes.contains(['^', '\\']) && !routes.contains("(?:"), "{routes}");

    // Each chart has a path with at least one point.
    let all_charts_drawn = r"['#delivered', '#lag', '#room', '#latency'].every(
        (figure) => /\d/.test(document.querySelector(`${figure} path.series`)?.getAttribute('d')))";
    wait_until("lines in the charts", async || {
        (browser.evaluate(all_charts_drawn).await == true).then_some(())
    })
    .await;
}

async fn check_sinks_tab(browser: &mut Browser) {
    browser.show_tab("sinks").await;
    browser.wait_for("#sink-list .sink", &["out", "connected", "/s"]).await;
    browser.wait_for("#sink-list .destination", &["outbox.event.order", "/s", "none"]).await;
    browser.wait_for("#latency", &["p99", "median"]).await;
}

async fn check_system_tab(browser: &mut Browser) {
    browser.show_tab("system").await;
    for (selector, words) in [
        ("#relay-state", &["streaming", "since"][..]),
        ("#time-left", &["max_slot_wal_keep_size"]),
        ("#held", &["nothing"]),
        ("#unsettled", &["none"]),
        ("#position", &["B of WAL", "Unread WAL"]),
        ("#happened", &["streaming"]),
        ("#more summary", &["pgoutbox status"]),
    ] {
        browser.wait_for(selector, words).await;
    }
    browser.click("#check button").await;
    browser.wait_for("#check", &["Run again", "PostgreSQL", "slot"]).await;
}

/// Asserts that a new event appears only after the list is unfrozen.
async fn freeze_the_events(browser: &mut Browser, database: &Database) {
    browser.click("#pause").await;
    browser.wait_for("#pause", &["Unfreeze"]).await;

    // The script returns once the page has received the key `late`, and has had time to show it.
    let watch_responses = "
        window.lateEvent = new Promise((done) => {
          const readBody = Response.prototype.json;
          Response.prototype.json = async function () {
            const body = await readBody.call(this);
            if (body.events?.some?.((it) => it.key === 'late')) setTimeout(done);
            return body;
          };
        }); true";
    browser.evaluate(watch_responses).await;
    database.insert("order", "late", /* n */ 2).await;
    browser.evaluate("lateEvent").await;
    let frozen = browser.text("#event-list").await.unwrap();
    assert!(!frozen.contains("late"), "{frozen}");

    browser.click("#pause").await;
    browser.wait_for("#event-list", &["late"]).await;
}

async fn filter_and_trace(browser: &mut Browser) {
    // The filter hides every event that does not match.
    browser.evaluate("document.querySelector('#filter').focus()").await;
    browser.type_text("a-1").await;
    wait_until("only the event that matches the filter", async || {
        let events = browser.text("#event-list").await?;
        (events.contains("a-1") && !events.contains("acknowledged")).then_some(())
    })
    .await;

    // Trace the key in the filter, whose event the second route has dropped.
    browser.click("#trace").await;
    browser.wait_for("#traced", &["dropped by route 2", "public.outbox", "resend"]).await;

    // Empty the event list by selecting an outcome that no event has. While a trace is shown, the
    // list must not say "No matching events".
    browser.evaluate("document.querySelector('#outcome').value = 'refused'").await;
    browser.wait_for("#events:not(:has(#event-list tbody tr))", &[]).await;
    let events = browser.text("#events").await.unwrap();
    assert!(!events.contains("No matching events"), "{events}");
}

async fn check_that_a_hidden_page_is_silent(browser: &mut Browser) {
    // A hidden page sends no request, and sends one as soon as it is visible again. The script sets
    // `document.hidden`, and returns the number of requests that this causes.
    let count_requests_with_hidden = |hidden: bool| {
        format!(
            "(() => {{
               let asked = 0;
               const fetch = window.fetch;
               window.fetch = (...request) => (asked++, fetch(...request));
               Object.defineProperty(document, 'hidden', {{ value: {hidden}, configurable: true }});
               document.dispatchEvent(new Event('visibilitychange'));
               window.fetch = fetch;
               return asked;
             }})()"
        )
    };
    assert_eq!(browser.evaluate(&count_requests_with_hidden(true)).await, 0);
    assert_eq!(browser.evaluate(&count_requests_with_hidden(false)).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_blocked_and_halted_states_are_shown_with_cause_and_fix() {
    let (database, settings) = set_up_outbox("states").await;
    let mut browser = Browser::start().await;
    let mut first = Relay::streaming(&settings).await;

    let standby_settings = settings.clone().with_free_http_port();
    let mut standby = Relay::start(&standby_settings);
    standby.wait_state("standby").await;
    browser.open(&standby_settings.web_ui_link()).await;
    browser.wait_for_verdict("Standing by").await;
    browser.show_tab("system").await;
    // The activity log names the client that holds the slot.
    browser.wait_for("#happened", &["standby: client pgoutbox:orders at 127.0.0.1"]).await;
    browser.show_tab("overview").await;
    assert!(standby.terminate().await.success());
    browser.wait_for_verdict("The relay does not answer").await;
    browser.assert_layout_fits("no answer").await;
    browser.assert_every_tab_is_accessible("no answer").await;

    // Invoices have no route. Only one can be parked, so the others fill the window and block the
    // relay.
    assert!(first.terminate().await.success());
    let limited_parking = settings.clone().with("parking", json!({"max_events": 1}));
    let mut blocked =
        Relay::streaming(&limited_parking.with("source.postgres.window", json!({"events": 10})))
            .await;
    for n in 1..=20 {
        database.insert("invoice", &n.to_string(), n).await;
    }
    blocked.wait_state("blocked").await;
    browser.open(&settings.web_ui_link()).await;
    browser.wait_for_verdict("Delivery is interrupted").await;
    browser.wait_for("#sentence", &["he window is full"]).await;
    browser.wait_for("#overview", &["o route matches"]).await;
    browser.assert_no_tab_repeats("o route matches").await;
    browser.assert_layout_fits("a blocked relay").await;
    browser.show_tab("system").await;
    browser.wait_for("#relay-state", &["blocked"]).await;
    browser.wait_for("#held", &["event"]).await;
    browser.show_tab("parked").await;
    browser.wait_for("#causes li", &["events", "Retry", "Skip"]).await;
    browser.show_tab("overview").await;
    blocked.kill();

    let mut halted = Relay::start(&settings.clone().halting());
    halted.wait_state("halted").await;
    browser.wait_for_verdict("Delivery is halted").await;
    browser.wait_for("#sentence", &["cannot be delivered"]).await;
    browser.wait_for("#fix", &["pgoutbox parked skip", "Copy"]).await;
    browser.assert_layout_fits("a halted relay").await;

    // The problem's own button skips an event that halts the relay.
    browser.click("#problem [data-key^=skip]").await;
    browser.wait_for("dialog[open]", &["Skip this event?"]).await;
    browser.type_text("obsolete").await;
    browser.press_enter().await;
    browser.show_tab("system").await;
    browser.wait_for("#happened", &["skipped 1 event: obsolete"]).await;
}
