//! The page at `/`, read in a real browser.

mod attacks;
mod gaps;
mod pictures;

use serde_json::json;

use crate::support::{Browser, Database, Relay, Server, Settings, wait_until};

/// A relay to standard output that takes only orders, and that `init` has prepared.
async fn scene(hint: &str) -> (Database, Settings) {
    let database = Database::create(Server::Newest, hint).await;
    database.create_outbox().await;
    database.sql().run(&format!("GRANT pg_monitor TO {}", database.name())).await;
    let routes = json!([
        {"sink": "out", "match": {"aggregate_type": "order"}},
        {"drop": true, "match": {"aggregate_type": "audit"}},
    ]);
    let settings = Settings::stdout(&database).with("monitor", json!({"interval": "100ms"}));
    let settings = settings.with("routes", routes);
    Relay::init(&settings, &database.admin_url());
    (database, settings)
}

fn address(settings: &Settings) -> String {
    format!("http://127.0.0.1:{}/", settings.http_port())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_streams_is_shown_from_top_to_bottom() {
    let (database, settings) = scene("page").await;
    let _relay = Relay::streaming(&settings).await;
    let mut browser = Browser::start().await;
    browser.open(&address(&settings)).await;
    browser.wait_for("#state", &["streaming", "since"]).await;
    browser.wait_for("#sentence", &["ll received events are settled"]).await;
    // The relay lists a destination only if it has noticed the open page before the event. The sink's rate shows that it has.
    browser.wait_for("#sinks tbody tr.sink", &["/s"]).await;
    for (kind, key) in [("order", "<img src=x onerror=alert(1)>"), ("audit", "a-1")] {
        database.insert(kind, key, 1).await;
    }
    for (selector, words) in [
        ("#name", &["orders"][..]),
        ("#time-left", &["max_slot_wal_keep_size"]),
        ("#held", &["nothing"]),
        ("#unsettled", &["none"]),
        ("#lag", &["B"]),
        ("#sinks tbody tr.sink", &["out", "connected", "/s", "none"]),
        ("#sinks tbody tr.destination", &["outbox.event.order", "/s"]),
        ("#charts figure:nth-child(1)", &["retained", "unconfirmed", "unread", "now"]),
        ("#charts figure:nth-child(2)", &["events", "/s"]),
        ("#charts figure:nth-child(3)", &["p50", "p99"]),
        (
            "#events ol",
            &["acknowledged", "<img src=x onerror=alert(1)>", "dropped by a route", "a-1"],
        ),
        ("#parked", &["Nothing is parked"]),
        ("#happened", &["streaming"]),
        ("#more summary", &["pgoutbox status"]),
    ] {
        browser.wait_for(selector, words).await;
    }
    assert_eq!(browser.evaluate("document.images.length").await, 0, "a key has become HTML");
    // Each chart has a line, or a dot where only one point is known.
    let lines =
        "[...document.querySelectorAll('#charts svg')].every((it) => /L|h0/.test(it.innerHTML))";
    wait_until("lines in the charts", async || {
        (browser.evaluate(lines).await == true).then_some(())
    })
    .await;

    browser.click("#check button").await;
    browser.wait_for("#check", &["Run again", "PostgreSQL", "slot"]).await;

    // What is chosen is shown, and nothing else.
    browser.evaluate("document.querySelector('#filter').focus()").await;
    browser.write("a-1").await;
    wait_until("nothing but what is chosen", async || {
        let events = browser.text("#events ol").await?;
        (events.contains("a-1") && !events.contains("acknowledged")).then_some(())
    })
    .await;

    browser.click("#trace").await;
    browser.wait_for("#traced", &["dropped by route 2", "public.outbox", "resend"]).await;
    browser.evaluate("document.querySelector('#outcome').value = 'refused'").await;
    wait_until("no note below the trace", async || {
        browser.text("#events ol").await.filter(String::is_empty)
    })
    .await;

    browser.resize(400, 800).await;
    let width = browser.evaluate("document.documentElement.scrollWidth").await;
    assert_eq!(width, 400, "it scrolls sideways");

    // A page that cannot be seen asks nothing, and asks at once when it can be seen again.
    let asks = |hidden: bool| {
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
    assert_eq!(browser.evaluate(&asks(true)).await, 0);
    assert_eq!(browser.evaluate(&asks(false)).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_state_is_shown_with_its_cause_and_what_to_type() {
    let (database, settings) = scene("states").await;
    let mut browser = Browser::start().await;
    let mut first = Relay::streaming(&settings).await;

    let second = settings.clone().with_free_http_port();
    let mut standby = Relay::start(&second);
    standby.wait_state("standby").await;
    browser.open(&address(&second)).await;
    browser.wait_for("#state", &["standby"]).await;
    browser.wait_for("#sentence", &["lot", "is held by client"]).await;
    assert!(standby.terminate().await.success());
    browser.wait_for("#state", &["no response"]).await;

    assert!(first.terminate().await.success());
    let few = settings.clone().with("parking", json!({"max_events": 1}));
    let mut blocked =
        Relay::streaming(&few.with("source.postgres.window", json!({"events": 10}))).await;
    for n in 1..=20 {
        database.insert("invoice", &n.to_string(), n).await;
    }
    blocked.wait_state("blocked").await;
    browser.open(&address(&settings)).await;
    browser.wait_for("#state", &["blocked"]).await;
    browser.wait_for("#sentence", &["he window is full"]).await;
    browser.wait_for("#held", &["event", "no route"]).await;
    browser.wait_for("#parked li", &["events", "Retry", "Skip"]).await;
    blocked.kill();

    let mut halted = Relay::start(&settings.clone().halting());
    halted.wait_state("halted").await;
    browser.wait_for("#state", &["halted"]).await;
    browser.wait_for("#sentence", &["cannot be delivered"]).await;
    browser.wait_for("#fix", &["Fix:", "pgoutbox parked skip", "Copy"]).await;
}
