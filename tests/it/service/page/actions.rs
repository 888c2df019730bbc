//! Tests the buttons of the problem card, the retry of all destinations of one cause, and the
//! cancellation of a resend.

use serde_json::json;

use super::{HTML, set_up_outbox};
use crate::support::{
    Browser, Database, EXCHANGE, Proxy, QueueKind, Rabbit, RabbitVersion, Relay, Screen, Server,
    Settings, wait_until,
};

const CONFIRM_BUTTON: &str = "dialog[open] [type=submit]";

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_binding_and_an_outage_are_handled_from_the_first_screen() {
    let database = Database::create(Server::Newest, "card").await;
    database.create_outbox().await;
    let rabbit = Rabbit::create(RabbitVersion::Newest, "card");
    rabbit.create_exchange(EXCHANGE, "topic", /* arguments */ json!({}));
    rabbit.create_queue("tasks", QueueKind::Classic, /* arguments */ json!({}));
    let mut proxy = Proxy::start(rabbit.node().port).await;
    let settings = Settings::rabbit(&database, &rabbit)
        .with("sinks.tasks.rabbitmq.url", rabbit.relay_url_through(proxy.port()));
    Relay::init(&settings, &database.admin_url());
    let _relay = Relay::streaming(&settings).await;
    let mut browser = Browser::start().await;
    browser.open(&settings.web_ui_link()).await;

    // The aggregate type is the routing key. No queue is bound to any of these three.
    for (routing_key, n) in [("paid", 1), ("refunded", 2), (HTML, 3)] {
        database.insert(routing_key, "a", n).await;
    }
    database.wait_parked([1, 2, 3]).await;
    browser.wait_for_verdict("Some events are stuck").await;
    browser.wait_for("#problem", &["3 events", "o queue is bound"]).await;
    browser.assert_layout_fits("a missing binding").await;
    unfold_the_command(&mut browser).await;
    retry_from_the_card_and_from_the_cause(&mut browser).await;

    // The next automatic retry delivers the events.
    rabbit.bind(EXCHANGE, /* queue */ "tasks", /* routing key */ "#");
    wait_until("three messages", async || (rabbit.depth("tasks") == 3).then_some(())).await;
    browser.wait_for("#parked", &["Nothing is parked"]).await;

    // During an outage, the card offers the check, and leads to its findings.
    browser.show_tab("overview").await;
    proxy.close().await;
    browser.wait_for_verdict("Delivery is interrupted").await;
    browser.resize(Screen::PHONE).await;
    let is_lag_on_first_screen =
        "document.querySelector('#lag').getBoundingClientRect().bottom + scrollY < innerHeight";
    assert_eq!(browser.evaluate(is_lag_on_first_screen).await, true);
    browser.assert_layout_fits("an outage").await;
    browser.click("#problem [data-key=check]").await;
    browser.wait_for("#check", &["Run again", "tasks", " UTC."]).await;

    // A request that gets no answer may still have reached the relay.
    browser
        .evaluate("window.fetch = () => Promise.reject(new TypeError('Failed to fetch')); 0")
        .await;
    browser.click("#check button").await;
    browser
        .wait_for("#notice", &["connection to the relay has failed", "may have taken effect"])
        .await;
}

async fn unfold_the_command(browser: &mut Browser) {
    assert_eq!(browser.text("#problem .command-text").await, None);
    browser.click("#problem [data-key^=unfold]").await;
    browser.wait_for("#problem .command-text", &["rabbitmqadmin", "declare binding"]).await;
    browser.assert_accessible("an unfolded command").await;
}

/// Retries the three events twice, and ends on the tab of the parked events.
async fn retry_from_the_card_and_from_the_cause(browser: &mut Browser) {
    browser.click("#problem [data-key^=retry]").await;
    browser.wait_for("dialog[open]", &["Retry 3 events now?"]).await;
    browser.assert_accessible("the dialog for retrying").await;
    browser.click(CONFIRM_BUTTON).await;
    wait_for_logged_retries(browser, 1).await;

    // The one cause lists its three destinations.
    browser.show_tab("parked").await;
    browser.wait_for("#causes .cause", &["paid", "refunded", HTML]).await;
    assert_eq!(browser.evaluate("document.querySelectorAll('#causes .cause').length").await, 1);
    browser.assert_markup_is_text().await;
    browser.click("#causes [data-key^=all-retry]").await;
    browser.click(CONFIRM_BUTTON).await;
    wait_for_logged_retries(browser, 2).await;
    browser.show_tab("parked").await;
}

async fn wait_for_logged_retries(browser: &mut Browser, count: usize) {
    browser.wait_for("body:not(:has(dialog[open]))", &[]).await;
    browser.show_tab("system").await;
    wait_until("the retry in the activity log", async || {
        let log = browser.text("#happened").await?;
        (log.matches("127.0.0.1 retried 3 parked events").count() == count).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resend_is_canceled_and_a_pause_is_ended_from_its_card() {
    let (database, settings) = set_up_outbox("cancel").await;
    let mut relay = Relay::streaming(&settings).await;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
                  SELECT 'order', n, 'happened', '{}' FROM generate_series(1, 1000) n";
    database.sql().run(insert).await;
    relay.wait_printed(1000).await;
    database.wait_confirmed(database.wal_end().await).await;

    // At this rate, the resend would take more than 3 minutes.
    Relay::run_command_line(&settings, "pgoutbox resend --all --rate 5 --yes --no-wait");
    let mut browser = Browser::start().await;
    browser.open(&settings.web_ui_link()).await;
    browser.show_tab("events").await;
    browser.wait_for("#resend-progress", &["Running", "of 1,000 events"]).await;
    browser.assert_accessible("a running resend").await;
    browser.click("[data-key=cancel-resend]").await;
    browser.wait_for("dialog[open]", &["Cancel the resend?"]).await;
    browser.assert_accessible("the dialog for canceling a resend").await;
    browser.click(CONFIRM_BUTTON).await;
    browser.wait_for("#resend-progress", &["Canceled"]).await;
    assert!(relay.printed().len() < 2000);

    Relay::run_command_line(&settings, "pgoutbox pause --sink out --reason maintenance");
    browser.show_tab("overview").await;
    browser.wait_for_verdict("Delivery is paused").await;
    browser.click("#problem [data-key^=pause]").await;
    browser.wait_for("dialog[open]", &["Resume sink out?", "maintenance"]).await;
    browser.click(CONFIRM_BUTTON).await;
    relay.wait_status("the pause to end", |it| it["problems"] == json!([])).await;
}
