//! Tests what a standby says about the whole relay, in `/status`, in `pgoutbox status` and in the
//! console, which runs in a real browser.

use serde_json::{Value, json};

use super::{Fixture, Instance, Mode, REJECTED, assert_contains, entry_of, has_kind};
use crate::support::{Browser, Server};

in_both_modes!(
    a_standby_reports_the_parked_events_and_pauses_of_the_active_instance,
    the_list_of_instances_follows_stops_crashes_and_takeovers,
);
on_postgres!(a_frozen_standby_leaves_the_list_and_returns, a_standby_calls_a_frozen_holder_silent);

async fn a_standby_reports_the_parked_events_and_pauses_of_the_active_instance(
    server: Server,
    mode: Mode,
) {
    let fixture = Fixture::new(server, mode).await;
    let (active, mut standby) = fixture.start_pair().await;
    assert_contains(&standby.status_text(), "nothing is parked");

    fixture.park_invoices(3).await;
    let reports_all =
        |it: &Value| it["active"]["parked"]["events"] == 3 && has_kind(&it["attention"], "parked");
    let status = standby.relay.wait_status("the parked events", reports_all).await;
    // The command succeeds, because its exit code still describes the standby itself.
    let text = standby.run("pgoutbox status");
    assert_contains(&text, "3 parked events");
    assert_contains(&text, &format!("on the active instance `{}`", active.name));

    // Unlike `active` and `attention`, the fields `state` and `problems` and the metrics describe
    // only the standby, so that a sum over all instances counts nothing twice.
    assert_eq!(status["state"], "standby");
    assert!(!has_kind(&status["problems"], "parked"), "{status}");
    assert_eq!(standby.relay.counter("pgoutbox_parked_events", &[]).await, 0.0);

    standby.run("pgoutbox pause --reason maintenance");
    let reports_pause = |it: &Value| it["active"]["paused"][0]["reason"] == "maintenance";
    standby.relay.wait_status("the pause", reports_pause).await;
    standby.run("pgoutbox resume");
    let reports_no_pause = |it: &Value| it["active"].is_object() && !reports_pause(it);
    standby.relay.wait_status("the pause to end", reports_no_pause).await;
}

async fn the_list_of_instances_follows_stops_crashes_and_takeovers(server: Server, mode: Mode) {
    let fixture = Fixture::new(server, mode).await;
    let (mut first, mut second) = fixture.start_pair().await;
    let status = second.relay.status().await.unwrap();
    for (name, is_active) in [(&first.name, true), (&second.name, false)] {
        let entry = entry_of(&status, name).unwrap();
        assert_eq!(entry["is_active"], is_active, "{status}");
        assert_eq!(entry["is_this"], !is_active, "{status}");
        assert_eq!(entry["version"], env!("CARGO_PKG_VERSION"), "{status}");
    }
    let text = first.status_text();
    assert_contains(&text, &format!("{}: streaming, active", first.name));
    assert_contains(&text, &format!("{}: standby", second.name));

    first.relay.kill();
    wait_until_active_and_alone(&mut second).await;

    // A standby that stops cleanly must disappear from the list too.
    let mut third = second.start_standby(&fixture.settings).await;
    assert!(third.relay.terminate().await.success());
    wait_until_active_and_alone(&mut second).await;
}

/// A frozen process stands for one on a lost host, because neither can be proven to have exited.
async fn a_frozen_standby_leaves_the_list_and_returns(server: Server) {
    let fixture = Fixture::new(server, Mode::Wal).await;
    let (mut active, standby) = fixture.start_pair().await;

    standby.relay.signal("STOP");
    wait_until_active_and_alone(&mut active).await;

    standby.relay.signal("CONT");
    active.wait_for_entry(&standby, |entry| entry["state"] == "standby").await;
}

async fn a_standby_calls_a_frozen_holder_silent(server: Server) {
    let mut fixture = Fixture::new(server, Mode::Wal).await;
    fixture.settings = fixture.settings.with("source.postgres.wal_sender_timeout", "5m");
    // Only with this role can the standby see the holder's status updates.
    fixture.database.sql().run(&format!("GRANT pg_monitor TO {}", fixture.database.name())).await;
    let (active, mut standby) = fixture.start_pair().await;

    active.relay.signal("STOP");
    standby.wait_for_entry(&active, |entry| entry["state"] == "silent").await;
    let status = standby.relay.status().await.unwrap();
    assert!(status["active"].is_null(), "{status}");
    assert!(!status["problems"].to_string().contains("not ready to take over"), "{status}");
    let problem = &status["problems"][0];
    assert_eq!(problem["severity"], "critical", "{status}");
    assert_contains(problem["cause"].as_str().unwrap(), "no events are delivered, because");

    active.relay.signal("CONT");
    standby.wait_until_standby_of(&active).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_console_of_a_standby_lists_the_instances_and_skips_a_parked_event() {
    let fixture = Fixture::new(Server::Newest, Mode::Wal).await;
    let (active, standby) = fixture.start_pair().await;
    let mut browser = open_console(&standby).await;
    browser.wait_for_verdict("Standing by").await;
    browser.wait_for("#since", &[&active.name, "active instance"]).await;
    browser.assert_layout_fits("a standby").await;
    browser.show_tab("system").await;
    browser.wait_for("#instances", &[&active.name, &standby.name, "this instance"]).await;
    browser.show_tab("parked").await;
    browser.wait_for("#parked", &["Nothing is parked"]).await;

    fixture.receiver.set_response_status(REJECTED);
    fixture.database.insert("order", "a", 1).await;
    fixture.database.wait_parked([1]).await;
    browser.wait_for("#causes li", &["1 event", "Retry", "Skip"]).await;
    browser.wait_for("#chip", &["needs attention"]).await;

    browser.click("#causes [data-key^=skip]").await;
    browser
        .wait_for("dialog[open]", &[&fixture.database.event_id(1).await, "will not be sent"])
        .await;
    // The dialog asks for the reason of the skip.
    browser.type_text("sent by hand").await;
    browser.click("dialog[open] [type=submit]").await;
    browser.wait_for("#parked", &["Nothing is parked"]).await;
    assert_eq!(fixture.database.parked_numbers("skipped").await, [1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_report_a_standby_does_not_claim_that_nothing_is_parked() {
    let fixture = Fixture::new(Server::Oldest, Mode::Polling).await;
    let mut first = Instance::start_active(&fixture.settings).await;
    fixture.park_invoices(1).await;
    assert!(first.relay.terminate().await.success());

    // Imitate an active instance that is starting. It holds the lease, but has no entry yet, so
    // the standby gets no report of its parked events. Nobody renews this lease, so a trigger keeps
    // the standby from ending it.
    let take_lease = "
        UPDATE pgoutbox.relay SET held_by = 'pid 7 on web-1', held_until = now() + interval '1 hour'
        WHERE slot = current_database();
        CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
        CREATE TRIGGER keep BEFORE UPDATE OF held_until ON pgoutbox.relay
        FOR EACH ROW EXECUTE FUNCTION keep()";
    fixture.database.sql().run(take_lease).await;
    let mut standby = Instance::start(&fixture.settings).await;
    let status = standby.relay.wait_status("a standby", |it| it["state"] == "standby").await;
    assert!(status["active"].is_null(), "{status}");
    assert_contains(&standby.status_text(), "the parked events are unknown");

    let mut browser = open_console(&standby).await;
    browser.show_tab("parked").await;
    // `stuck-1` is the key of the parked invoice.
    let text = browser.wait_for("#parked", &["parked events are unknown", "stuck-1"]).await;
    assert!(!text.contains("Nothing is parked"), "{text}");

    let (code, body) = standby.post_parked(&json!({"retry": {"all": true}})).await.unwrap();
    assert_eq!(code, 503, "{body}");
    assert_contains(&body, "the source is held by pid 7 on web-1");
    assert_contains(&body, "it may still be starting");
}

async fn wait_until_active_and_alone(instance: &mut Instance) {
    let is_active_and_alone = |it: &Value| {
        let lists_one = it["instances"].as_array().is_some_and(|all| all.len() == 1);
        lists_one && it["active"]["name"] == it["instance"]
    };
    instance.relay.wait_status("a lone active instance", is_active_and_alone).await;
}

pub(super) async fn open_console(instance: &Instance) -> Browser {
    let mut browser = Browser::start().await;
    browser.open(&instance.settings.web_ui_link()).await;
    browser
}
