//! Tests that the web UI, `/readyz`, the alerts and the commands agree about what is wrong with a
//! relay.
//!
//! A test causes two incidents, resolves them, and checks the reports after every step. The
//! *headline*, which is the cause in the web UI's problem card, must describe the most severe
//! incident, and the other problems are listed below it. Every state must fit the first screen.
//!
//! The fixture's relay delivers to Kafka and RabbitMQ. Its backfill has 4,000 rows, and it parks
//! invoices, which no route matches. For `StoppedShard`, it is the first of two shards.
//!
//! `/page.json` is the data behind the web UI. The element `#sentence` is the headline.

mod fixture;

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use self::Incident::{
    AllBrokersDown, Backfill, Gap, LostSlot, OneBrokerDown, Parked, StoppedShard,
};
use self::fixture::Fixture;
use crate::support::{
    Browser, Database, Relay, Screen, Server, Settings, wait_until, wait_while_progressing,
};

/// The incidents are ordered from the most severe to the least, so the first of a sorted set
/// determines the headline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Incident {
    LostSlot,
    AllBrokersDown,
    OneBrokerDown,
    StoppedShard,
    Gap,
    Parked,
    Backfill,
}

/// What the relay must report during one incident.
#[derive(Clone, Copy)]
struct Expected {
    /// The severity that selects the headline's color.
    tone: &'static str,
    /// The verdict of the web UI while this is the most severe incident. It is `None` if that
    /// depends on the traffic or on the other incident.
    verdict: Option<&'static str>,
    /// Text that the incident's headline must contain.
    headline: &'static str,
    /// The `kind` of each reported problem, separated by spaces.
    problem_kinds: &'static str,
    /// The names of the firing alerts without the prefix `Pgoutbox`, separated by spaces.
    alerts: &'static str,
}

const HEALTHY: Expected = Expected {
    tone: "good",
    verdict: None,
    headline: "no events wait in the relay",
    problem_kinds: "",
    alerts: "",
};

/// A script that returns how many problems and how many alerts the web UI lists.
const LIST_LENGTHS: &str =
    "['.further[data-key]', '#alerts li'].map((it) => document.querySelectorAll(it).length)";

fn expected(incident: Incident) -> Expected {
    match incident {
        LostSlot => Expected {
            tone: "bad",
            verdict: Some("Delivery is halted"),
            headline: "is lost",
            problem_kinds: "slot_lost",
            alerts: "Halted SlotInactive",
        },
        AllBrokersDown => Expected {
            tone: "bad",
            verdict: Some("Delivery is interrupted"),
            headline: "cannot connect to its broker",
            // Kafka and RabbitMQ are each reported as a problem.
            problem_kinds: "sink_down sink_down",
            alerts: "BrokerUnreachable",
        },
        OneBrokerDown => Expected {
            tone: "bad",
            verdict: Some("Some events are not flowing"),
            headline: "cannot connect to its broker",
            problem_kinds: "sink_down",
            alerts: "BrokerUnreachable",
        },
        StoppedShard => Expected {
            tone: "bad",
            verdict: Some("1 of 2 shards is stopped"),
            headline: "is running for shard 1 of 2",
            problem_kinds: "shard_stopped",
            alerts: "ShardInactive",
        },
        Gap => Expected {
            tone: "bad",
            verdict: None,
            headline: "has a gap of",
            problem_kinds: "gap",
            alerts: "TableGap",
        },
        Parked => Expected {
            tone: "warning",
            verdict: Some("Some events are stuck"),
            headline: "events are parked",
            problem_kinds: "parked",
            alerts: "Parked",
        },
        Backfill => Expected {
            tone: "plain",
            verdict: Some("A backfill is running"),
            // This is a part of the backfill's rate and remaining time.
            headline: "rows/s, about",
            problem_kinds: "backfill",
            alerts: "",
        },
    }
}

/// Defines tests that cause two incidents in the order of the first array, and resolve them in the
/// order of the second.
macro_rules! pairs {
    ($($name:ident: $begin:expr, $end:expr;)+) => {
        $(#[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            Box::pin(cause_and_resolve($begin, $end)).await;
        })+
    };
}

pairs! {
    a_dead_broker_outranks_parked_events: [Parked, OneBrokerDown], [Parked, OneBrokerDown];
    a_lost_slot_does_not_blame_brokers_that_have_returned: [AllBrokersDown, LostSlot], [AllBrokersDown, LostSlot];
    an_outage_outranks_a_backfill: [Backfill, AllBrokersDown], [AllBrokersDown, Backfill];
    a_gap_outranks_parked_events: [Gap, Parked], [Gap, Parked];
    a_dead_broker_outranks_a_stopped_shard: [StoppedShard, OneBrokerDown], [OneBrokerDown, StoppedShard];
}

async fn cause_and_resolve(cause_order: [Incident; 2], resolve_order: [Incident; 2]) {
    let mut fixture = Fixture::new(&cause_order).await;
    let mut browser = Browser::start().await;
    let mut active = BTreeSet::new();
    browser.open(&fixture.settings.web_ui_link()).await;
    // A backfill runs from the relay's start, so it has no healthy state to check first.
    if cause_order[0] != Backfill {
        check_reports(&fixture, &mut browser, &active).await;
    }

    for incident in cause_order {
        fixture.cause(incident).await;
        active.insert(incident);
        check_reports(&fixture, &mut browser, &active).await;
    }
    let most_severe = *active.first().unwrap();
    check_commands(&fixture, expected(most_severe).headline);
    browser.assert_every_tab_is_accessible(&format!("{active:?}")).await;

    for incident in resolve_order {
        fixture.resolve(incident).await;
        active.remove(&incident);
        check_reports(&fixture, &mut browser, &active).await;
    }

    // Without a running relay, `status` fails but still reports the lag of the slot, or of both
    // shards.
    fixture.relay.kill();
    let status = Relay::command(&fixture.settings, "status", &[]);
    let text = String::from_utf8_lossy(&status.stdout);
    let shows_slot_lag = text.contains("of WAL retained");
    // For a set, the output has one line per shard, which says how far that shard is "behind".
    let shows_lag_of_both_shards = text.matches("behind").count() == 2;
    assert_eq!(status.status.code(), Some(1), "{status:?}");
    assert!(shows_slot_lag || shows_lag_of_both_shards, "{status:?}");
}

/// Waits until `/page.json` reports exactly the `active` incidents, and then checks `/readyz` and
/// the rendered web UI.
async fn check_reports(fixture: &Fixture, browser: &mut Browser, active: &BTreeSet<Incident>) {
    let expectations = Vec::from_iter(active.iter().copied().map(expected));
    let Expected { tone, verdict, headline, .. } = expectations.first().copied().unwrap_or(HEALTHY);
    let kinds = Vec::from_iter(expectations.iter().flat_map(|it| it.problem_kinds.split(' ')));
    let alerts =
        BTreeSet::from_iter(expectations.iter().flat_map(|it| it.alerts.split_whitespace()));

    let page = wait_while_progressing(&format!("{active:?}"), async || {
        let (_, body) = fixture.relay.get("/page.json").await.unwrap();
        let page: Value = serde_json::from_str(&body).unwrap();
        let field_of_each =
            |list: &str, field| page[list].as_array().unwrap().iter().map(move |item| &item[field]);
        // `Expected` omits the prefix `Pgoutbox` of alert names.
        let to_text = |value: &Value| value.as_str().unwrap().replace("Pgoutbox", "");

        let firing = BTreeSet::from_iter(field_of_each("alerts", "name").map(to_text));
        let alerts_of_problems = BTreeSet::from_iter(
            field_of_each("problems", "alerts")
                .flat_map(|names| names.as_array().unwrap())
                .map(to_text),
        );
        let actual_kinds = Vec::from_iter(field_of_each("problems", "kind").map(to_text));
        let actual_tone = to_text(&page["headline"]["tone"]);
        let has_headline = to_text(&page["headline"]["text"]).contains(headline);

        // Every firing alert must be attributed to a problem.
        let is_as_expected = actual_kinds == kinds
            && firing.iter().eq(&alerts)
            && alerts_of_problems == firing
            && actual_tone == tone
            && has_headline;
        if is_as_expected {
            Ok(page)
        } else {
            Err((actual_kinds, firing, alerts_of_problems, (actual_tone, has_headline)))
        }
    })
    .await;

    // The detailed status lines must not forecast the loss of a slot that is already lost, or call
    // a backfill a gap.
    let lines = page["lines"].to_string();
    if active.contains(&LostSlot) {
        assert!(!lines.contains("until the slot may be lost"), "{lines}");
    }
    if active.contains(&Backfill) {
        assert!(lines.contains("of 4000 rows") && !lines.contains("gap"), "{lines}");
    }

    // Only the incidents that stop all delivery make the relay unready.
    let (code, readiness) = fixture.relay.get("/readyz?verbose").await.unwrap();
    assert_eq!(
        code == 503,
        active.contains(&LostSlot) || active.contains(&AllBrokersDown),
        "{readiness}"
    );
    assert!(active.is_empty() || readiness.contains(headline), "{readiness}");

    browser.wait_for(&format!("#now[data-tone={tone}]"), &[]).await;
    if let Some(verdict) = verdict {
        browser.wait_for_verdict(verdict).await;
    }
    if active.is_empty() {
        browser.wait_for("#overview:not(:has(#problem))", &[]).await;
    } else {
        browser.wait_for("#sentence", &[headline]).await;
    }
    // The list of problems omits the first, which is the headline.
    let counts = serde_json::json!([kinds.len().saturating_sub(1), alerts.len()]);
    wait_until("the page to refresh", async || {
        (browser.evaluate(LIST_LENGTHS).await == counts).then_some(())
    })
    .await;
    let other_headlines = Vec::from_iter(expectations.iter().skip(1).map(|it| it.headline));
    if !other_headlines.is_empty() {
        browser.wait_for("#problem + .panel", &other_headlines).await;
    }

    browser.show_tab("system").await;
    if !alerts.is_empty() {
        browser.wait_for("#alerts", &Vec::from_iter(alerts)).await;
    }
    if active.contains(&StoppedShard) {
        browser.wait_for("body", &["shard 0 of 2", "0: running (this shard)", "1: stopped"]).await;
    }
    let state = Vec::from_iter(active.iter().map(|it| format!("{it:?}"))).join("+");
    browser.show_tab("overview").await;
    save_screenshots(browser, &state).await;
    browser.assert_layout_fits(&state).await;

    if active.iter().eq(&[Parked]) {
        check_skip_dialog(browser).await;
    }
}

/// Asserts that the dialog for skipping identifies the parked events without showing their payload,
/// which is "private".
async fn check_skip_dialog(browser: &mut Browser) {
    browser.show_tab("parked").await;
    browser.click("#causes [data-key^=skip]").await;
    let dialog = browser.wait_for("dialog[open]", &["Created", "invoice/", "public.outbox"]).await;
    assert!(!dialog.contains("private"), "{dialog}");
    save_screenshots(browser, "Skip").await;
    for screen in [Screen::PHONE, Screen::LAPTOP] {
        browser.resize(screen).await;
        browser.assert_no_sideways_scrolling("the dialog for skipping").await;
    }
    browser.click("dialog[open] [data-key=close]").await;
    browser.show_tab("overview").await;
}

/// If the environment variable `SCREENSHOTS` names a directory, saves what a phone and a laptop
/// show there, under `name` and their width.
async fn save_screenshots(browser: &mut Browser, name: &str) {
    let Some(directory) = std::env::var_os("SCREENSHOTS") else { return };
    for screen in [Screen::PHONE, Screen::LAPTOP] {
        browser.resize(screen).await;
        let path = Path::new(&directory).join(format!("{name}-{}.png", screen.width));
        std::fs::write(path, browser.screenshot().await).unwrap();
    }
}

/// Asserts that `pgoutbox status` prints `headline` as its first critical problem, and that
/// `pgoutbox check` prints it in its finding about the running relay.
fn check_commands(fixture: &Fixture, headline: &str) {
    for (command, marker) in [("status", "critical  "), ("check", "running relay")] {
        let output = tokio::task::block_in_place(|| {
            // `--shard 0` selects the fixture's relay, even if it has no shards.
            Relay::command(&fixture.settings, command, &["--shard", "0"])
        });
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(
            text.lines()
                .find(|line| line.contains(marker))
                .is_some_and(|line| line.contains(headline)),
            "{output:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn status_reports_a_missing_slot_while_the_relay_is_down() {
    let database = Database::create(Server::Newest, "no_slot").await;
    for (mode, is_reported) in [("wal", true), ("table", false)] {
        let settings = Settings::stdout(&database).with("source.postgres.mode", mode);
        let status = Relay::command(&settings, "status", &[]);
        assert_eq!(
            String::from_utf8_lossy(&status.stdout).contains("does not exist"),
            is_reported,
            "{status:?}"
        );
    }
}
