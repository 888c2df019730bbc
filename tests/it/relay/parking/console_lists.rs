//! Tests that the web UI states an error once per tab, pages through parked events, and retries one
//! of them, in a real browser.
//!
//! `browser.activate` moves the focus to an element with the Tab key, and presses Enter. The
//! aggregate type `no topic` has a space, so its events fail with the error `illegal_topic`.

use serde_json::json;

use super::{Fixture, REJECT_LARGE_EVENTS};
use crate::support::{
    Browser, PrivateKafka, Relay, Server, Settings, list_parked, wait_until, wait_while_progressing,
};

const KEY_BUTTONS: &str = "#parked-keys [data-key=open]";
const EVENT_IDS: &str = "#parked-keys article > p > code";
const KEY_PAGER: &str = "#parked-keys > [data-key=pager]";
const EVENT_PAGER: &str = "#parked-keys .key > [data-key=pager]";

/// How many keys, or events of one key, the web UI lists at a time.
const PAGE_SIZE: usize = 10;

#[tokio::test(flavor = "multi_thread")]
async fn an_error_that_halts_the_relay_appears_once() {
    let fixture = Fixture::new(Server::Newest, "once_halted").await;
    let settings = fixture.settings.clone().halting();
    let _relay = Relay::streaming(&settings).await;
    fixture.write_events("no topic", "a", 1..=1).await;
    fixture.write_events("no topic", "b", 2..=2).await;
    let first_id = fixture.database.event_id(1).await;
    let second_id = fixture.database.event_id(2).await;

    // Both events have the error `illegal_topic`. Each of these parts of the page describes the
    // halt and could quote that error, but only one on each tab may.
    let mut browser = open_web_ui(&settings).await;
    browser.wait_for("#sentence", &[&first_id, &second_id, "illegal_topic"]).await;
    browser.show_tab("parked").await;
    browser.wait_for("#causes", &["refused: halt"]).await;
    browser.show_tab("system").await;
    browser.wait_for("#held", &[&first_id]).await;
    browser.wait_for("#happened", &["halted"]).await;
    browser.assert_no_tab_repeats("illegal_topic").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_error_of_each_blocked_destination_appears_once() {
    // Unlike the shared broker, this one does not create missing topics.
    let kafka = PrivateKafka::from_pool().await;
    let fixture =
        Fixture::with_topics(Server::Newest, "once_blocked", &kafka.brokers(), &["order"]).await;
    let _relay = Relay::streaming(&fixture.settings).await;
    let mut browser = open_web_ui(&fixture.settings).await;
    // Wait until the page shows the sink's rate, whose unit is `/s`.
    browser.show_tab("sinks").await;
    browser.wait_for("#sink-list .sink", &["/s"]).await;

    // Neither topic exists. The problem on the Overview quotes only one of the two errors. The
    // table of destinations must not repeat an error, and refers to it with "see the …" instead.
    fixture.write_events("invoice", "a", 1..=1).await;
    fixture.write_events("parcel", "b", 2..=2).await;
    let errors = ["invoice", "parcel"]
        .map(|suffix| format!("{} does not exist", fixture.topics.name(suffix)));
    browser.wait_for("#sinks", &["invoice", "parcel", "see the"]).await;
    for error in errors {
        browser.assert_no_tab_repeats(&error).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn parked_keys_and_their_events_are_paged_in_both_directions() {
    let fixture = Fixture::with_short_waits(Server::Newest, "paging").await;
    fixture.topics.configure("order", &REJECT_LARGE_EVENTS).await;
    let _relay = Relay::streaming(&fixture.settings).await;

    // One key has 12 events, which are listed in commit order.
    fixture.write_large_event("order", "a", 1).await;
    fixture.write_events("order", "a", 2..=12).await;
    wait_listed(&fixture.settings, 12).await;
    let mut expected_ids = Vec::new();
    for n in 1..=12 {
        expected_ids.push(fixture.database.event_id(n).await);
    }
    let mut browser = open_web_ui(&fixture.settings).await;
    browser.show_tab("parked").await;
    browser.activate(KEY_BUTTONS).await;
    assert_eq!(read_both_pages(&mut browser, EVENT_IDS, EVENT_PAGER).await, expected_ids);

    // Another 11 keys make 12, which are paged in the order of their hashes.
    let mut expected_keys = vec!["Key a".to_owned()];
    for n in 13..=23 {
        fixture.write_large_event("order", &format!("k{n}"), n).await;
        expected_keys.push(format!("Key k{n}"));
    }
    wait_listed(&fixture.settings, 23).await;
    // The first browser may still show a list from before the last key was parked.
    drop(browser);
    let mut browser = open_web_ui(&fixture.settings).await;
    browser.show_tab("parked").await;
    let mut keys = read_both_pages(&mut browser, KEY_BUTTONS, KEY_PAGER).await;
    keys.sort();
    assert_eq!(keys, expected_keys);

    // A search finds a key on any page, and clearing it brings the list back.
    browser.tab_to("#key-filter").await;
    browser.type_text("k23").await;
    browser.press_enter().await;
    let found = wait_for_entries(&mut browser, EVENT_IDS, 1).await;
    assert_eq!(found, [fixture.database.event_id(23).await]);
    browser.assert_accessible("a found key").await;
    browser.evaluate("document.execCommand('selectAll'); document.execCommand('delete')").await;
    wait_for_entries(&mut browser, KEY_BUTTONS, PAGE_SIZE).await;

    // When the keys of the second page are gone, the first page is shown.
    browser.activate(&format!("{KEY_PAGER} [data-key=next]")).await;
    for label in wait_for_entries(&mut browser, KEY_BUTTONS, 2).await {
        let key = label.strip_prefix("Key ").unwrap();
        let skip = format!("pgoutbox parked skip --key {key} --reason obsolete");
        Relay::run_command_line(&fixture.settings, &skip);
    }
    wait_for_entries(&mut browser, KEY_BUTTONS, PAGE_SIZE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_now_retries_only_the_open_key() {
    let mut fixture = Fixture::new(Server::Newest, "retry_now").await;
    fixture.topics.configure("order", &REJECT_LARGE_EVENTS).await;
    let _relay = Relay::streaming(&fixture.settings).await;
    fixture.write_large_event("order", "a", 1).await;
    fixture.write_events("order", "a", 2..=2).await;
    fixture.write_events("no topic", "b", 3..=3).await;
    wait_listed(&fixture.settings, 3).await;

    let mut browser = open_web_ui(&fixture.settings).await;
    browser.show_tab("parked").await;
    assert_eq!(wait_for_entries(&mut browser, KEY_BUTTONS, 2).await, ["Key a", "Key b"]);
    browser.assert_no_tab_repeats("exceeds the size limit").await;
    browser.assert_no_tab_repeats("illegal_topic").await;

    // Open key `a`, and press its retry button. The topic still rejects event 1, so no automatic
    // retry can remove that button. The relay's answer counts both events of the key.
    browser.show_tab("parked").await;
    browser.activate(KEY_BUTTONS).await;
    browser.activate("[data-key=event-retry]").await;
    browser.wait_for("#notice", &["Asked the relay to retry 2 events"]).await;
    browser.show_tab("system").await;
    browser.wait_for("#happened", &["127.0.0.1 retried 2 parked events"]).await;
    browser.show_tab("parked").await;

    // With its default settings, the topic accepts the event. On a slow machine, an automatic retry
    // may remove the button first.
    fixture.topics.configure("order", &[]).await;
    browser.evaluate("document.querySelector('[data-key=event-retry]')?.click()").await;
    fixture.assert_delivered("order", [1, 2]);
    assert_eq!(wait_for_entries(&mut browser, KEY_BUTTONS, 1).await, ["Key b"]);
}

async fn open_web_ui(settings: &Settings) -> Browser {
    let mut browser = Browser::start().await;
    browser.open(&settings.web_ui_link()).await;
    browser
}

async fn wait_listed(settings: &Settings, count: usize) {
    wait_until("parked events", async || (list_parked(settings, &[]).len() == count).then_some(()))
        .await;
}

/// Turns a list of 12 entries to its second page and back, and returns all entries. `entries` and
/// `pager` are CSS selectors.
async fn read_both_pages(browser: &mut Browser, entries: &str, pager: &str) -> Vec<String> {
    let next_button = format!("{pager} [data-key=next]");
    let previous_button = format!("{pager} [data-key=previous]");
    let first_page = wait_for_entries(browser, entries, PAGE_SIZE).await;
    assert_eq!(browser.text(&previous_button).await, None);

    browser.activate(&next_button).await;
    let second_page = wait_for_entries(browser, entries, 2).await;
    assert_eq!(browser.text(&next_button).await, None);

    browser.activate(&previous_button).await;
    assert_eq!(wait_for_entries(browser, entries, PAGE_SIZE).await, first_page);
    [first_page, second_page].concat()
}

/// Waits until exactly `count` elements match `selector`, and returns their texts.
async fn wait_for_entries(browser: &mut Browser, selector: &str, count: usize) -> Vec<String> {
    wait_while_progressing(&format!("{count} of `{selector}`"), async || {
        let texts = texts_of(browser, selector).await;
        if texts.len() == count { Ok(texts) } else { Err(texts) }
    })
    .await
}

async fn texts_of(browser: &mut Browser, selector: &str) -> Vec<String> {
    let script =
        format!("[...document.querySelectorAll({})].map((it) => it.innerText)", json!(selector));
    serde_json::from_value(browser.evaluate(&script).await).unwrap()
}
