//! Tests that keys are shown and accepted exactly as the application wrote them, and that `--table`
//! takes the configuration's spelling. The console runs in a real browser.

use serde_json::json;
use tokio::task::block_in_place;

use super::status::open_console;
use super::{Fixture, Instance, Mode, assert_contains};
use crate::support::{
    Browser, Relay, Server, Settings, list_parked, run_parked_ok, wait_while_progressing,
};

on_postgres!(
    both_consoles_show_and_accept_keys_exactly,
    commands_show_and_accept_keys_exactly,
    the_table_option_takes_quotes_and_refuses_an_unknown_table,
);

/// Keys that are easily confused. The invoice `n` has the key at the index `n - 1`.
const KEYS: [&str; 6] = ["a b", "a  b", " a b ", r"CORP\alice", r"CORP\\alice", ""];

const KEY_BUTTONS: &str = "#parked-keys [data-key=open]";

async fn both_consoles_show_and_accept_keys_exactly(server: Server) {
    let fixture = Fixture::new(server, Mode::Wal).await;
    let (active, standby) = fixture.start_pair().await;
    park_an_invoice_for_each_key(&fixture).await;

    for instance in [&active, &standby] {
        let mut browser = open_console(instance).await;
        browser.show_tab("parked").await;
        let shown = ["a b", "a  b", " a b ", r"CORP\alice", r"CORP\\alice", "(empty)"];
        let expected = json!(shown.map(|key| format!("Key {key}")));
        // Unlike `textContent`, `innerText` lacks the spaces that the browser collapses.
        let read_keys = format!(
            "[...document.querySelectorAll({})].map((it) => it.innerText)",
            json!(KEY_BUTTONS)
        );
        wait_while_progressing("every key", async || {
            let keys = browser.evaluate(&read_keys).await;
            if keys == expected { Ok(()) } else { Err(keys.to_string()) }
        })
        .await;
        browser.assert_accessible("keys with blanks").await;

        browser.show_tab("events").await;
        for (n, key) in (1..).zip(KEYS).filter(|(_, key)| !key.is_empty()) {
            trace(&mut browser, key).await;
            browser.wait_for("#traced", &[&fixture.database.event_id(n).await, key]).await;
        }
    }

    // The standby's dialog names the third key with its spaces, and skips only that key's event.
    let mut browser = open_console(&standby).await;
    browser.show_tab("parked").await;
    browser.activate("#parked-keys .key:nth-child(3) > [data-key=open]").await;
    browser.activate("[data-key=event-skip]").await;
    browser.wait_for("dialog[open]", &[&fixture.database.event_id(3).await]).await;
    let read_key = "document.querySelector('dialog[open] .exact').innerText";
    assert_eq!(browser.evaluate(read_key).await, " a b ");
    browser.type_text("a test").await;
    browser.press_enter().await;
    browser.wait_for("#notice", &["Skipped 1 event"]).await;
    assert_eq!(fixture.database.parked_numbers("skipped").await, [3]);
}

async fn commands_show_and_accept_keys_exactly(server: Server) {
    let fixture = Fixture::new(server, Mode::Wal).await;
    let active = Instance::start_active(&fixture.settings).await;
    park_an_invoice_for_each_key(&fixture).await;

    for key in KEYS {
        let listed = list_parked(&active.settings, &["--key", key]);
        assert_eq!(listed.len(), 1, "{key:?} selects {listed:?}");
        assert_eq!(listed[0]["key"], format!("invoice/{key}"));
    }
    assert_contains(&run_parked_ok(&active.settings, &["list"]), "key 'invoice/ a b '");

    // The key with one backslash stays parked.
    run_parked_ok(&active.settings, &["skip", "--key", r"CORP\\alice", "--reason", "a test"]);
    assert_eq!(fixture.database.parked_numbers("skipped").await, [5]);
}

async fn the_table_option_takes_quotes_and_refuses_an_unknown_table(server: Server) {
    let fixture = Fixture::new(server, Mode::Wal).await;
    let active = Instance::start_active(&fixture.settings).await;
    fixture.deliver_order(2).await;
    fixture.park_invoices(1).await;
    let id = fixture.database.event_id(1).await;

    let commands: [(&[&str], &str); 4] = [
        (&["parked", "list"], id.as_str()),
        (&["parked", "retry"], "1 event"),
        (&["trace", id.as_str()], "parked"),
        (&["resend", "--all", "--dry-run"], "1 event"),
    ];
    for (command, expected) in commands {
        let (has_succeeded, output) =
            run_with_table(&active.settings, command, r#"public."outbox""#);
        assert!(has_succeeded, "{output}");
        assert_contains(&output, expected);

        let (has_succeeded, output) = run_with_table(&active.settings, command, "public.outbx");
        assert!(!has_succeeded, "{output}");
        assert_contains(&output, "the relay reads no table `public.outbx`");
    }

    // The events of a table stay reachable after it has left the configuration.
    let other_table = json!([{"table": "public.other"}]);
    let settings = active.settings.clone().with("source.postgres.tables", other_table);
    assert_eq!(list_parked(&settings, &["--table", "public.outbox"]).len(), 1);
}

async fn park_an_invoice_for_each_key(fixture: &Fixture) {
    for (n, key) in (1..).zip(KEYS) {
        fixture.database.insert("invoice", key, n).await;
    }
    fixture.database.wait_parked(1..=6).await;
}

/// Replaces the text in the search field of the Events tab with `key`, and traces that.
async fn trace(browser: &mut Browser, key: &str) {
    browser.evaluate("document.querySelector('#filter').focus()").await;
    browser.evaluate("document.querySelector('#filter').select()").await;
    browser.type_text(key).await;
    browser.press_enter().await;
}

/// Runs `command` with `--table`. Returns whether it has succeeded, and all its output.
fn run_with_table(settings: &Settings, command: &[&str], table: &str) -> (bool, String) {
    let arguments = [&command[1..], &["--table", table]].concat();
    let output = block_in_place(|| Relay::subcommand(settings, command[0], &arguments));
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.success(), text)
}
