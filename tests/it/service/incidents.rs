//! What every interface reports during each incident, alone and in pairs, and afterwards.

mod scene;

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use self::Incident::{
    AllBrokersDown, Backfill, Gap, LostSlot, OneBrokerDown, Parked, StoppedShard,
};
use self::scene::Scene;
use crate::support::{Browser, Database, Relay, Server, Settings, wait_until, wait_while_moving};

/// From the worst to the least.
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

/// The tone, words of the headline, the kinds of problems, and the alerts without their prefix.
type Expected = (&'static str, &'static str, &'static str, &'static str);

const HEALTHY: Expected = ("good", "received events are settled", "", "");

const LIST_LENGTHS: &str =
    "['#problems li', '#alerts li'].map((it) => document.querySelectorAll(it).length)";
const SHORTEN_PATHS: &str = r"document.querySelectorAll('.command code').forEach((it) => it.textContent = it.textContent.replace(/-c \S+/, '-c orders.yaml'))";

fn expected(incident: Incident) -> Expected {
    match incident {
        LostSlot => (
            "bad",
            "is lost",
            "slot_lost",
            "Halted NoRelayActive SlotInactive WalStatusExtended WalStatusUnreserved",
        ),
        AllBrokersDown => {
            ("bad", "cannot connect to its broker", "sink_down sink_down", "BrokerUnreachable")
        }
        OneBrokerDown => ("bad", "cannot connect to its broker", "sink_down", "BrokerUnreachable"),
        StoppedShard => ("bad", "is running for shard 1 of 2", "shard_stopped", "ShardInactive"),
        Gap => ("bad", "has a gap of", "gap", "TableGap"),
        Parked => ("warning", "events are parked", "parked", "Parked"),
        Backfill => ("plain", "rows/s, about", "backfill", ""),
    }
}

/// Each pair begins in the first order and ends in the second.
macro_rules! pairs {
    ($($name:ident: $begin:expr, $end:expr;)+) => {
        $(#[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            Box::pin(run($begin, $end)).await;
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

async fn run(begin: [Incident; 2], end: [Incident; 2]) {
    let mut scene = Scene::new(&begin).await;
    let mut browser = Browser::start().await;
    let mut current = BTreeSet::new();
    browser.open(&format!("http://127.0.0.1:{}/", scene.settings.http_port())).await;
    if begin[0] != Backfill {
        check(&scene, &mut browser, &current).await;
    }
    for incident in begin {
        scene.cause(incident).await;
        current.insert(incident);
        check(&scene, &mut browser, &current).await;
    }
    check_commands(&scene, expected(*current.first().unwrap()).1);
    for incident in end {
        scene.resolve(incident).await;
        current.remove(&incident);
        check(&scene, &mut browser, &current).await;
    }
    scene.relay.kill();
    let status = Relay::command(&scene.settings, "status", &[]);
    let text = String::from_utf8_lossy(&status.stdout);
    assert!(
        status.status.code() == Some(1)
            && (text.contains("of WAL retained") || text.matches("behind").count() == 2),
        "{status:?}"
    );
}

async fn check(scene: &Scene, browser: &mut Browser, current: &BTreeSet<Incident>) {
    let all = Vec::from_iter(current.iter().copied().map(expected));
    let (tone, words, ..) = all.first().copied().unwrap_or(HEALTHY);
    let kinds = Vec::from_iter(all.iter().flat_map(|it| it.2.split(' ')));
    let alerts = BTreeSet::from_iter(all.iter().flat_map(|it| it.3.split_whitespace()));
    let page = wait_while_moving(&format!("{current:?}"), async || {
        let page: Value =
            serde_json::from_str(&scene.relay.get("/page.json").await.unwrap().1).unwrap();
        let column =
            |list: &str, field| page[list].as_array().unwrap().iter().map(move |it| &it[field]);
        let name = |it: &Value| it.as_str().unwrap().replace("Pgoutbox", "");
        let firing = BTreeSet::from_iter(column("alerts", "name").map(name));
        let grouped = BTreeSet::from_iter(
            column("problems", "alerts").flat_map(|it| it.as_array().unwrap()).map(name),
        );
        let found = Vec::from_iter(column("problems", "kind").map(name));
        let headline =
            (name(&page["headline"]["tone"]), name(&page["headline"]["text"]).contains(words));
        let is_right = found == kinds
            && firing.iter().eq(&alerts)
            && grouped == firing
            && headline == (tone.to_owned(), true);
        if is_right { Ok(page) } else { Err((found, firing, grouped, headline)) }
    })
    .await;
    let lines = page["lines"].to_string();
    assert!(
        !current.contains(&LostSlot) || !lines.contains("until the slot may be lost"),
        "{lines}"
    );
    assert!(
        !current.contains(&Backfill) || lines.contains("of 4000 rows") && !lines.contains("gap"),
        "{lines}"
    );
    let (code, readiness) = scene.relay.get("/readyz?verbose").await.unwrap();
    assert_eq!(
        code == 503,
        current.contains(&LostSlot) || current.contains(&AllBrokersDown),
        "{readiness}"
    );
    assert!(current.is_empty() || readiness.contains(words), "{readiness}");

    browser.wait_for(&format!("#now[data-tone={tone}] #sentence"), &[words]).await;
    let counts = serde_json::json!([kinds.len().saturating_sub(1), alerts.len()]);
    wait_until("the page to refresh", async || {
        (browser.evaluate(LIST_LENGTHS).await == counts).then_some(())
    })
    .await;
    browser.wait_for("#alerts", &Vec::from_iter(alerts)).await;
    browser.wait_for("#problems", &Vec::from_iter(all.iter().skip(1).map(|it| it.1))).await;
    if current.contains(&StoppedShard) {
        browser.wait_for("body", &["shard 0 of 2", "0: running (this shard)", "1: stopped"]).await;
    }
    check_widths(browser, &Vec::from_iter(current.iter().map(|it| format!("{it:?}"))).join("+"))
        .await;
    if current.iter().eq(&[Parked]) {
        browser.click("#parked [data-key^=skip]").await;
        let dialog =
            browser.wait_for("dialog[open]", &["Created", "invoice/", "public.outbox"]).await;
        assert!(!dialog.contains("private"), "{dialog}");
        check_widths(browser, "Skip").await;
        browser.click("dialog [value=cancel]").await;
    }
}

/// With `SCREENSHOTS`, also saves pictures in that directory.
async fn check_widths(browser: &mut Browser, name: &str) {
    for width in [390, 1000] {
        browser.resize(width, 900).await;
        assert!(
            browser.evaluate("document.documentElement.scrollWidth").await.as_u64()
                <= Some(width.into()),
            "{name} scrolls sideways"
        );
        if let Some(directory) = std::env::var_os("SCREENSHOTS") {
            browser.evaluate(SHORTEN_PATHS).await;
            std::fs::write(
                Path::new(&directory).join(format!("{name}-{width}.png")),
                browser.picture().await,
            )
            .unwrap();
        }
    }
}

fn check_commands(scene: &Scene, words: &str) {
    for (command, marker) in [("status", "critical  "), ("check", "running relay")] {
        let output = tokio::task::block_in_place(|| {
            Relay::command(&scene.settings, command, &["--shard", "0"])
        });
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(
            text.lines()
                .find(|line| line.contains(marker))
                .is_some_and(|line| line.contains(words)),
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
