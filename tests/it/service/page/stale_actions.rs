//! Tests that an action applies only to the state that its operator saw, and that the activity log
//! says who did what. The browser shows a standby, while other operators use commands.

use super::set_up_outbox;
use crate::support::{Browser, Database, Relay, Settings, run_parked_ok, wait_until};

const PAUSE_OR_RESUME_BUTTON: &str = "#flow-sinks [data-key^=pause]";
const CONFIRM_BUTTON: &str = "dialog[open] [type=submit]";
const DIALOG_ERROR: &str = "dialog[open] .error";

struct Fixture {
    browser: Browser,
    active: Relay,
    standby: Relay,
    /// The settings of the active instance.
    settings: Settings,
    database: Database,
}

impl Fixture {
    async fn start(name_hint: &str) -> Self {
        let (database, settings) = set_up_outbox(name_hint).await;
        let active = Relay::streaming(&settings).await;
        let standby_settings = settings.clone().with_free_http_port();
        let mut standby = Relay::start(&standby_settings);
        standby.wait_state("standby").await;
        let mut browser = Browser::start().await;
        browser.open(&standby_settings.web_ui_link()).await;
        Self { browser, active, standby, settings, database }
    }
}

/// Confirms the open dialog, waits for an error with all of `words`, and closes the dialog.
async fn assert_refused(browser: &mut Browser, words: &[&str]) {
    browser.click(CONFIRM_BUTTON).await;
    browser.wait_for(DIALOG_ERROR, words).await;
    browser.assert_accessible("a refused action").await;
    close_dialog(browser).await;
}

async fn close_dialog(browser: &mut Browser) {
    browser.click("dialog[open] [data-key=close]").await;
    browser.wait_for("body:not(:has(dialog))", &[]).await;
}

async fn wait_for_activity(browser: &mut Browser, words: &[&str]) {
    browser.show_tab("system").await;
    browser.wait_for("#happened", words).await;
    browser.show_tab("overview").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_dialog_neither_replaces_nor_ends_the_pause_of_another_operator() {
    let mut fixture = Fixture::start("stale_pause").await;
    let Fixture { browser, active, standby, settings, .. } = &mut fixture;

    browser.click(PAUSE_OR_RESUME_BUTTON).await;
    browser.wait_for("dialog[open]", &["Pause sink out?"]).await;
    Relay::run_command_line(settings, "pgoutbox pause --sink out --reason upgrade");
    assert_refused(browser, &["nothing was done", "is paused by", "upgrade"]).await;

    browser.wait_for(PAUSE_OR_RESUME_BUTTON, &["Resume"]).await;
    wait_for_activity(browser, &["upgrade"]).await;
    browser.click(PAUSE_OR_RESUME_BUTTON).await;
    browser.wait_for("dialog[open]", &["Resume sink out?", "upgrade"]).await;
    Relay::run_command_line(settings, "pgoutbox pause --sink out --reason incident");
    assert_refused(browser, &["nothing was done", "incident"]).await;
    wait_for_activity(browser, &["replaced", "incident"]).await;

    // Once the page shows the new pause, its operator can end it.
    wait_until("a dialog with the new pause", async || {
        browser.click(PAUSE_OR_RESUME_BUTTON).await;
        if browser.wait_for("dialog[open]", &[]).await.contains("incident") {
            return Some(());
        }
        close_dialog(browser).await;
        None
    })
    .await;
    browser.click(CONFIRM_BUTTON).await;
    browser.wait_for("#notice", &["Ended the pause"]).await;
    let label = browser.wait_for(PAUSE_OR_RESUME_BUTTON, &[]).await;
    assert!(!label.contains("Resume"), "the old button has stayed");
    wait_for_activity(browser, &["has resumed at the request of 127.0.0.1"]).await;

    browser.wait_for(PAUSE_OR_RESUME_BUTTON, &["Pause"]).await;
    browser.click(PAUSE_OR_RESUME_BUTTON).await;
    browser.tab_to("dialog[open] [name=for]").await;
    // The space must not matter.
    browser.type_text(" 3s").await;
    browser.click(CONFIRM_BUTTON).await;
    wait_for_activity(browser, &["is paused by 127.0.0.1", "timer has run out"]).await;

    active.terminate().await;
    standby.wait_state("streaming").await;
    wait_for_activity(browser, &["this instance has taken over from"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_forwards_a_retry_and_refuses_a_stale_skip() {
    let mut fixture = Fixture::start("stale_skip").await;
    let Fixture { browser, settings, database, .. } = &mut fixture;
    // No route takes an invoice.
    database.insert("invoice", "a", 1).await;
    database.wait_parked([1]).await;
    let id = database.event_id(1).await;

    browser.show_tab("parked").await;
    browser.click("#parked-keys [data-key=open]").await;
    browser.click("[data-key=event-retry]").await;
    wait_for_activity(browser, &["127.0.0.1 retried 1 parked event"]).await;

    browser.show_tab_by_keyboard("parked").await;
    browser.activate("[data-key=event-skip]").await;
    browser.wait_for("dialog[open]", &["Skip this event?"]).await;
    browser.type_text("too late").await;
    run_parked_ok(settings, &["skip", "--id", &id, "--reason", "a test", "--by", "ann"]);
    browser.wait_for("#parked", &["Nothing is parked"]).await;
    assert_refused(browser, &["Nothing was skipped"]).await;
    // The button that opened the dialog is gone, so its tab has the focus.
    assert_eq!(browser.evaluate("document.activeElement.id").await, "parked");

    browser.open(&settings.web_ui_link()).await;
    browser.show_tab("system").await;
    let entries = ["127.0.0.1 retried 1 parked event", "ann skipped 1 event: a test"];
    let log = browser.wait_for("#happened", &entries).await;
    assert!(!log.contains("too late"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plan_names_its_filter_and_a_stale_dialog_cancels_no_other_resend() {
    let mut fixture = Fixture::start("stale_resend").await;
    let Fixture { browser, active, settings, database, .. } = &mut fixture;
    database.insert("order", "ord-17", 1).await;
    active.wait_printed(1).await;
    database.wait_confirmed(database.wal_end().await).await;
    // The pause keeps each resend from finishing.
    Relay::run_command_line(settings, "pgoutbox pause --sink out");

    browser.show_tab("events").await;
    browser.tab_to("#resend [name=key]").await;
    browser.type_text("ord-17").await;
    browser.press_enter().await;
    browser.wait_for("dialog[open]", &["Resend 1 event?", "ord-17", "Newer events"]).await;
    browser.click(CONFIRM_BUTTON).await;
    browser.click("[data-key=cancel-resend]").await;
    browser.wait_for("dialog[open]", &["Cancel the resend?"]).await;

    Relay::run_command_line(settings, "pgoutbox resume --sink out");
    browser.wait_for("#resend-progress", &["Done"]).await;
    Relay::run_command_line(settings, "pgoutbox pause --sink out");
    Relay::run_command_line(settings, "pgoutbox resend --all --yes --no-wait");
    assert_refused(browser, &["nothing was canceled"]).await;
    wait_for_activity(browser, &["127.0.0.1 requested a resend"]).await;
}
