//! Tests the web UI's Trace on a standby, in a real browser.

use serde_json::{Value, json};

use super::status::open_console;
use super::{Fixture, Mode, assert_contains};
use crate::support::{Browser, Server, wait_until};

/// Enters `text` into the search box, starts its trace, and asserts that the page shows itself
/// busy.
async fn start_trace(browser: &mut Browser, text: &str) {
    browser.show_tab("events").await;
    browser.wait_for("#trace", &["Trace"]).await;
    // The script reads the page before any answer can arrive.
    let script = format!(
        "(() => {{
           document.querySelector('#filter').value = {};
           document.querySelector('#trace').click();
           return document.querySelector('#events').innerText;
         }})()",
        json!(text)
    );
    let page = browser.evaluate(&script).await;
    let page = page.as_str().unwrap();
    assert_contains(page, "Searching the database");
    assert!(!page.contains("No matching events"), "{page}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_traces_a_redirected_resend_and_an_event_in_flight() {
    let mut fixture = Fixture::new(Server::Newest, Mode::Wal).await;
    fixture.settings = fixture.settings_with_path("/live");
    let (active, standby) = fixture.start_pair().await;
    fixture.deliver_order(1).await;
    active.run("pgoutbox wait");
    active.run("pgoutbox resend --all --to-path /copy");

    let id = fixture.database.event_id(1).await;
    let event = wait_until("the receipt of the resend", async || {
        let output = active.run(&format!("pgoutbox trace {id} --json"));
        let event = serde_json::from_str::<Value>(&output).unwrap()["events"][0].take();
        event["other_outcomes"][0].is_object().then_some(event)
    })
    .await;
    let target = |it: &Value| json!([it["destination"], it["is_resend"]]);
    assert_eq!(target(&event), json!(["/live", false]));
    assert_eq!(target(&event["other_outcomes"][0]), json!(["/copy", true]));

    let mut browser = open_console(&standby).await;
    start_trace(&mut browser, &id).await;
    browser.wait_for("#traced", &["delivered to /live", "/copy", "by a resend"]).await;

    // Only the active instance knows that it has read this event.
    active.run("pgoutbox pause --reason maintenance");
    fixture.database.insert("order", "b", 2).await;
    let id = fixture.database.event_id(2).await;
    wait_until("the event to be read", async || {
        active.run(&format!("pgoutbox trace {id}")).contains("in flight").then_some(())
    })
    .await;
    start_trace(&mut browser, &id).await;
    browser.wait_for("#traced", &[&id, "in flight"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_traces_the_latest_events_of_a_key_and_the_one_that_blocks_them() {
    let fixture = Fixture::new(Server::Newest, Mode::Wal).await;
    let (_active, standby) = fixture.start_pair().await;
    for n in 1..=22 {
        fixture.database.insert("invoice", "stuck", n).await;
    }
    fixture.database.wait_parked(1..=22).await;

    let mut browser = open_console(&standby).await;
    start_trace(&mut browser, "stuck").await;
    let blocker = format!("{} parked: ", fixture.database.event_id(1).await);
    let oldest_listed = fixture.database.event_id(3).await;
    let text = browser.wait_for("#traced", &["Only the latest 20", &blocker, &oldest_listed]).await;
    assert!(!text.contains(&fixture.database.event_id(2).await), "{text}");
}
