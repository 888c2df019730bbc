//! Tests the overview of a directory of relays in a browser.

use serde_json::{Value, json};

use super::tenant::Tenant;
use crate::support::{Browser, Fleet, FleetFiles, Server, wait_while_progressing};

const MANY_RELAYS: usize = 300;

#[tokio::test(flavor = "multi_thread")]
async fn the_overview_shows_the_broken_relay_first_and_opens_each_console() {
    let files = FleetFiles::new();
    let _acme = Tenant::add(&files, Server::Newest, "acme").await;
    let _billing = Tenant::add(&files, Server::Newest, "billing").await;
    let orders = Tenant::add(&files, Server::Newest, "orders").await;
    let mut fleet = Fleet::streaming(&files).await;
    let mut browser = Browser::start().await;
    browser.open(&fleet.web_ui_link()).await;

    browser.wait_for_verdict("All 3 relays are running").await;
    browser.wait_for("#since", &["Nothing needs your attention"]).await;
    wait_for_names(&mut browser, &["acme", "billing", "orders"]).await;
    browser.assert_layout_fits("three healthy relays").await;
    browser.assert_accessible("three healthy relays").await;

    // The overview is public, so it must not quote the file.
    files.write("zenith", "name: zenith\nhunter2: true\n");
    fleet.reload().await;
    browser.wait_for_verdict("1 of 4 relays needs attention").await;
    wait_for_names(&mut browser, &["zenith", "acme", "billing", "orders"]).await;
    browser.wait_for("#problem", &["zenith", "Next step"]).await;
    assert_eq!(browser.evaluate("document.body.textContent.includes('hunter2')").await, false);
    assert_eq!(browser.text("[data-key=zenith] th a").await, None, "it has no console");
    browser.assert_layout_fits("a refused relay").await;
    browser.assert_accessible("a refused relay").await;

    // The console shows an event's key only with the token, which it takes from the overview.
    follow_link(&mut browser, "[data-key=orders] th a").await;
    browser.wait_for("#name", &["orders"]).await;
    browser.assert_layout_fits("the console of a relay in a directory").await;
    browser.assert_accessible("the console of a relay in a directory").await;
    orders.database.insert("order", "key-of-a-row", 1).await;
    browser.show_tab("events").await;
    browser.wait_for("#event-list", &["key-of-a-row"]).await;

    follow_link(&mut browser, "#all-relays a").await;
    browser.wait_for_verdict("1 of 4 relays needs attention").await;

    // Without an answer, no relay is shown as if it still ran.
    drop(fleet);
    browser.wait_for_verdict("The relays do not answer").await;
    assert_eq!(browser.text("#relays").await, None);
    browser.assert_layout_fits("no answer").await;
    browser.assert_accessible("no answer").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_overview_of_300_relays_fits_its_screen_and_can_be_filtered() {
    // The supervisor only has to serve the page, for which a refused file is enough.
    let files = FleetFiles::new();
    files.write("placeholder", "name: placeholder\nunknown_key: true\n");
    let mut fleet = Fleet::start(&files, &[]);
    fleet.wait_state("placeholder", "refused").await;
    let mut browser = Browser::start().await;
    browser.open(&fleet.web_ui_link()).await;
    browser.wait_for("#relay-list", &["placeholder"]).await;

    let status = status_of_many_relays();
    browser.evaluate(&format!("void (window.fetch = async () => Response.json({status}))")).await;
    browser.wait_for_verdict("3 of 300 relays need attention").await;
    browser.wait_for("#problem", &["and 1 other", "The database is unavailable"]).await;
    browser.wait_for("#problems .further", &["_fleet.yaml"]).await;
    browser.wait_for("#totals", &["600/s", "5 min", "in tenant-002", "1,204"]).await;
    assert_eq!(listed_names(&mut browser).await.len(), MANY_RELAYS);
    browser.assert_markup_is_text().await;

    // A relay that is not the worst has its fix in its row.
    browser.click("[data-key=tenant-002] summary").await;
    browser.wait_for("[data-key=tenant-002] .fix", &["pgoutbox parked list"]).await;
    browser.assert_layout_fits("300 relays").await;
    browser.assert_accessible("300 relays").await;

    browser.tab_to("#filter").await;
    browser.type_text("PARKED").await;
    wait_for_names(&mut browser, &["tenant-002"]).await;
    browser.wait_for("#listed", &["1 of 300"]).await;
    browser.type_text(" halted").await;
    browser.wait_for("#relay-list", &["No relay matches"]).await;
}

/// Returns a `/status` in which the directory and the first three relays have a problem.
fn status_of_many_relays() -> Value {
    let healthy_relay = |number: usize| {
        json!({
            "name": format!("tenant-{number:03}"), "state": "running", "relay_state": "streaming",
            "restarts": 0, "problem": null,
            "lag_seconds": 0.1, "lag_bytes": 0, "events_per_second": 2, "parked": 0,
        })
    };
    let mut relays: Vec<Value> = (0..MANY_RELAYS).map(healthy_relay).collect();
    relays[0]["name"] = "long".repeat(15).into();
    for relay in &mut relays[..2] {
        relay["relay_state"] = "starting".into();
        relay["restarts"] = 12.into();
        relay["problem"] = json!({
            "severity": "critical",
            "cause": "the database is unavailable",
            "fix": "restore the connection, which `pgoutbox check -c relays --name a` tests",
        });
    }
    relays[2]["lag_seconds"] = 300.into();
    relays[2]["parked"] = 1204.into();
    relays[2]["problem"] = json!({
        "severity": "warning",
        "cause": "events are parked for sink `<img src=x>`",
        "fix": "see `pgoutbox parked list`",
    });

    let problem = json!({"severity": "warning", "cause": "`_fleet.yaml` is refused", "fix": null});
    json!({"version": "1.0.0", "directory": "/etc/relays", "problem": problem, "relays": relays})
}

async fn listed_names(browser: &mut Browser) -> Vec<String> {
    let script =
        "[...document.querySelectorAll('#relay-list tbody th')].map((it) => it.textContent)";
    serde_json::from_value(browser.evaluate(script).await).unwrap()
}

/// Waits until the list has exactly the relays with these names, in this order.
async fn wait_for_names(browser: &mut Browser, expected: &[&str]) {
    wait_while_progressing(&format!("the relays {expected:?}"), async || {
        let names = listed_names(browser).await;
        if names == expected { Ok(()) } else { Err(names) }
    })
    .await;
}

/// Opens the target of a visible link. A click would not wait for the new page, whose arrival could
/// then interrupt the next script.
async fn follow_link(browser: &mut Browser, selector: &str) {
    browser.wait_for(selector, &[]).await;
    let url = browser.evaluate(&format!("document.querySelector('{selector}').href")).await;
    browser.open(url.as_str().unwrap()).await;
}
