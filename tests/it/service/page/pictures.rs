//! Takes the README's screenshots of the web UI and of `pgoutbox status` from a running relay.
//! `make pictures` runs it.

use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use crate::common::binary;
use crate::common::repo_path;
use crate::support::{
    Browser, Database, PrivatePostgres, Relay, Screen, Server, Settings, Topics, kafka_brokers,
};

/// How long the relay runs before the screenshots, so that the charts have data.
const WARM_UP: Duration = Duration::from_secs(60);
const TERMINAL_WIDTH_PIXELS: u32 = 1000;

/// Inserts between 1 and 13 plausible order and payment events. `n * 37 % 500` only makes the order
/// numbers look random.
const INSERT_SAMPLE_EVENTS: &str =
    "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
    SELECT (ARRAY['order', 'order', 'payment'])[1 + n % 3], 'ord-' || n * 37 % 500,
           (ARRAY['OrderPlaced', 'OrderPaid', 'PaymentReceived'])[1 + n % 3], '{}'
    FROM generate_series(1, 1 + (random() * 12)::int) n";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "makes docs/page.png and docs/status.png anew"]
async fn readme_screenshots_are_regenerated() {
    // On a private server, the slot can have an ordinary name and no other test's WAL shows.
    let server =
        PrivatePostgres::start(Server::Newest, &[("max_slot_wal_keep_size", "1024")]).await;
    let database = Database::create_on(&server.cluster(), "pictures").await;
    database.create_outbox().await;
    database.sql().run(&format!("GRANT pg_monitor TO {}", database.name())).await;
    let topics = Topics::named(&kafka_brokers(), "shop.events.");
    for suffix in ["order", "payment"] {
        topics.create(suffix, /* partitions */ 1, /* replicas */ 1, /* config */ &[]).await;
    }
    let routes = json!([
        {"match": {"aggregate_type": "payment"}, "sink": "events", "topic": topics.name("payment")},
        {"sink": "events", "topic": topics.name("${aggregate_type}")},
    ]);
    let settings = Settings::new(&database, &topics)
        .with("source.postgres.slot", "pgoutbox_orders")
        .with("source.postgres.publication", "pgoutbox_orders")
        .with("routes", routes)
        .with("monitor", json!({"interval": "1s"}));
    Relay::init(&settings, &database.admin_url());
    let _relay = Relay::streaming(&settings).await;

    let is_done = AtomicBool::new(false);
    let write_events = async {
        while !is_done.load(Ordering::Relaxed) {
            database.sql().run(INSERT_SAMPLE_EVENTS).await;
            sleep(Duration::from_millis(100)).await;
        }
    };
    let take_screenshots = async {
        // The relay measures the rates of the flow only while a page is open.
        let mut browser = Browser::start().await;
        browser.open(&settings.web_ui_link()).await;
        sleep(WARM_UP).await;
        browser.wait_for_verdict("Events are flowing").await;
        browser.wait_for("#delivered", &["p99"]).await;
        browser.wait_for("#flow-routes", &["/s"]).await;

        // Stop the refreshes, and replace the generated name of the test database. The first script
        // replaces `fetch` with a function that never responds, and returns once it is polled.
        let stop_refreshing = "new Promise((done) => {
            window.fetch = (path) => new Promise(() => path.startsWith('page.json') && done());
        })";
        browser.evaluate(stop_refreshing).await;
        browser.evaluate("document.querySelector('#database').innerText = 'in db:5432/shop'").await;
        save("page.png", &browser.screenshot().await);

        // Run `status` on another thread, so that events keep flowing while it measures the rates.
        let settings = settings.clone();
        let status_text =
            tokio::task::spawn_blocking(move || status_on_terminal(&settings)).await.unwrap();
        // The screenshot must not show the generated name of the test database.
        assert!(!status_text.contains(database.name()), "{status_text}");
        // The HTML has 18 pixels of padding above and below, and 19 pixels for each line, including
        // the prompt.
        let height = 2 * 18 + 19 * u32::try_from(status_text.lines().count() + 1).unwrap();
        browser.resize(Screen { width: TERMINAL_WIDTH_PIXELS, height }).await;
        browser.open("about:blank").await;
        browser
            .evaluate(&format!("document.write({})", json!(terminal_output_to_html(&status_text))))
            .await;
        save("status.png", &browser.screenshot().await);
        is_done.store(true, Ordering::Relaxed);
    };
    tokio::join!(write_events, take_screenshots);
}

/// Writes a screenshot to `docs`, and checks that it is small enough to keep in the repository.
fn save(name: &str, picture: &[u8]) {
    assert!(picture.len() < 150_000, "{name} has {} bytes", picture.len());
    fs::write(repo_path("docs").join(name), picture).unwrap();
}

/// Returns what `pgoutbox status` prints on a terminal, including its ANSI color codes. The web
/// UI's link has the default port and no token.
fn status_on_terminal(settings: &Settings) -> String {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, settings.text()).unwrap();
    let program = binary::program();
    let shell = format!("stty columns 118 && '{program}' status -c '{}'", file.path().display());
    // util-linux's `script` runs the command on a pseudo-terminal, whose width `stty` sets.
    let mut script = Command::new("script");
    script.args(["--quiet", "--command", &shell, "/dev/null"]).env_remove("NO_COLOR");
    let output = script.output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap().replace('\r', "");
    let link = regex::Regex::new(r":\d+/#token=[^\s\x1b]+").unwrap();
    link.replace(&text, ":7432/#token=…").into_owned()
}

/// Renders terminal output as an HTML page, and converts the ANSI codes for green, yellow and red.
fn terminal_output_to_html(terminal: &str) -> String {
    let mut text = terminal.replace('&', "&amp;").replace('<', "&lt;");
    for (code, colour) in [("32", "#53c690"), ("33", "#efb252"), ("31", "#ff8475")] {
        text = text.replace(&format!("\x1b[{code}m"), &format!("<span style='color: {colour}'>"));
    }
    let text = text.replace("\x1b[0m", "</span>");
    format!(
        "<body style='margin: 0; background: #0f1216; color: #e8ebf0'>
         <pre style='margin: 0; padding: 18px; font: 13px/19px monospace; white-space: pre'>\
         <span style='color: #9ea8b5'>$ pgoutbox status</span>\n{text}</pre>"
    )
}
