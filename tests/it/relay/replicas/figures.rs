//! Tests the figures in the web UI of a standby, in a real browser.

use super::status::open_console;
use super::{Fixture, Mode};
use crate::support::{Relay, Server, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn both_consoles_show_the_same_waiting_events_and_alerts() {
    let fixture = Fixture::new(Server::Newest, Mode::Wal).await;
    let (active, standby) = fixture.start_pair().await;
    let mut browser = open_console(&standby).await;
    browser.wait_for("#lag", &["No events waiting", "on the active instance"]).await;

    // Two invoices are parked. The three orders are only in the memory of the active instance.
    fixture.park_invoices(2).await;
    active.run("pgoutbox pause --reason maintenance");
    for n in 3..=5 {
        fixture.database.insert("order", "a", n).await;
    }
    browser.wait_for("#lag", &["5 events waiting", "on the active instance"]).await;
    browser.show_tab("events").await;
    browser.wait_for("#event-list", &["Only the active instance"]).await;
    browser.show_tab("system").await;
    browser.wait_for("#alerts", &["PgoutboxParked"]).await;

    browser.open(&active.settings.web_ui_link()).await;
    browser.wait_for("#lag", &["5 events waiting"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_shows_a_pause_and_has_no_rate_for_the_time_before_its_takeover() {
    let fixture = Fixture::new(Server::Newest, Mode::Wal).await;
    let (mut active, standby) = fixture.start_pair().await;
    let mut browser = open_console(&standby).await;
    active.run("pgoutbox pause --reason maintenance");
    browser.wait_for_verdict("Standing by, and delivery is paused").await;
    active.run("pgoutbox resume");
    browser.wait_for_verdict("Standing by").await;
    browser.wait_for("#delivered", &["Not measured here"]).await;
    wait_for_history(&standby.relay, r#""was_standby":true"#).await;

    assert!(active.relay.terminate().await.success());
    browser.wait_for("#instance", &[&standby.name, "no standby"]).await;
    browser.wait_for_verdict("Ready for events").await;
    wait_for_history(&standby.relay, r#""was_standby":true"#).await;
}

/// Waits until the charts' data contains `member`.
async fn wait_for_history(relay: &Relay, member: &str) {
    wait_until(member, async || {
        let (_code, body) = relay.get("/page.json?hour").await?;
        body.replace(' ', "").contains(member).then_some(())
    })
    .await;
}
