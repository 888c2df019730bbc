//! Tests the options that *redirect* a resend to another destination.
//!
//! Their *old names*, such as `--topic` for `--to-topic`, are easily mistaken for filters. The
//! command therefore warns if an old name would mix events into the regular destination of other
//! events. On a terminal, it then counts down before it requests the resend.

use std::io::{Read, Write};
use std::process::{Child, Command, Stdio};

use serde_json::json;
use tempfile::NamedTempFile;

use super::{Fixture, RESENT_HEADER, assert_resend_exits};
use crate::support::{Rabbit, RabbitVersion, Reader, Relay, Server, Settings};

on_postgres!(
    an_old_name_warns_and_still_redirects_without_a_terminal,
    only_an_old_name_that_mixes_destinations_warns,
    the_old_name_for_an_exchange_warns,
    ctrl_c_in_the_countdown_requests_nothing_and_yes_skips_it,
    the_resend_is_requested_when_the_countdown_ends,
);

/// A part of the warning about an old option name.
const WARNING: &str = "does not select events";
/// The start of the countdown's message.
const COUNTDOWN: &str = "Continuing in";

async fn an_old_name_warns_and_still_redirects_without_a_terminal(server: Server) {
    let fixture = orders_and_payments(server, "mixes").await;
    let _relay = Relay::streaming(&fixture.settings).await;
    let mut reader = Reader::new(&fixture.topics);
    reader.read_count(3);
    let orders = fixture.topics.name("order");
    let payments = fixture.topics.name("payment");

    let plan = format!("2 events to `{orders}` instead of `{payments}`");
    let warning = format!("redirects 2 events from `{payments}` into `{orders}`");
    // Only the two payments change their topic, but all three events are resent. The warning
    // suggests the filter and the new name.
    let expected = [plan.as_str(), &warning, "--aggregate-type", "`--to-topic`", "3 of 3 events"];
    let output =
        assert_resend_exits(&fixture.settings, &format!("--all --topic {orders}"), 0, &expected);
    assert!(!output.contains(COUNTDOWN), "{output}");

    let resent =
        reader.read_to_end().iter().filter(|record| record.header(RESENT_HEADER).is_some());
    assert_eq!(Vec::from_iter(resent.map(|record| &record.topic)), [&orders; 3]);
}

async fn only_an_old_name_that_mixes_destinations_warns(server: Server) {
    let fixture = orders_and_payments(server, "names").await;
    let orders = fixture.topics.name("order");
    let warns = |arguments: &str| {
        assert_resend_exits(&fixture.settings, &format!("{arguments} --dry-run"), 0, &[])
            .contains(WARNING)
    };
    for name in ["topic", "subject", "path"] {
        assert!(warns(&format!("--aggregate-type payment --{name} {orders}")), "{name}");
        assert!(!warns(&format!("--all --to-{name} {orders}")), "{name}");
    }
    // Nothing is mixed if the orders go to their own topic, or if all events go to a topic to which
    // none is regularly routed.
    assert!(!warns(&format!("--aggregate-type order --topic {orders}")));
    assert!(!warns("--all --topic rebuild"));
}

async fn the_old_name_for_an_exchange_warns(server: Server) {
    let fixture = orders_and_payments(server, "exchange").await;
    let rabbit = Rabbit::create(RabbitVersion::Newest, "exchange");
    let routes = json!([
        {"match": {"aggregate_type": "order"}, "exchange": "orders", "routing_key": "new"},
        {"exchange": "payments", "routing_key": "new"},
    ]);
    let settings = Settings::rabbit(&fixture.database, &rabbit).with("routes", routes);

    let expected = [WARNING, "2 events from `exchange payments", "`--to-exchange`"];
    assert_resend_exits(&settings, "--all --exchange orders --dry-run", 0, &expected);
    // There is no warning for the new name, or for an exchange to which no event is regularly
    // routed. The plan still shows the changed routing key.
    for redirect in ["--to-exchange orders", "--exchange rebuild"] {
        let arguments = format!("--all {redirect} --routing-key old --dry-run");
        let output =
            assert_resend_exits(&settings, &arguments, 0, &["routing key old` instead of"]);
        assert!(!output.contains(WARNING), "{output}");
    }
}

async fn ctrl_c_in_the_countdown_requests_nothing_and_yes_skips_it(server: Server) {
    let fixture = orders_and_payments(server, "ctrlc").await;
    let arguments = format!("--all --topic {} --no-wait", fixture.topics.name("order"));

    let mut terminal = Terminal::resend(&fixture.settings, &arguments);
    terminal.read_until(COUNTDOWN);
    terminal.press_ctrl_c();
    let (succeeded, screen) = terminal.finish();
    assert!(!succeeded && screen.contains(WARNING), "{screen}");
    assert!(!has_request(&fixture).await);

    for (option, is_requested) in [("--dry-run", false), ("--yes", true)] {
        let terminal = Terminal::resend(&fixture.settings, &format!("{arguments} {option}"));
        let (succeeded, screen) = terminal.finish();
        assert!(succeeded && screen.contains(WARNING) && !screen.contains(COUNTDOWN), "{screen}");
        assert_eq!(has_request(&fixture).await, is_requested, "{option}");
    }
}

/// The countdown must end without a key press, because a script on a pseudo-terminal would never
/// provide one. The progress display then clears the screen, so it must repeat the plan, which says
/// how many events go to which topic.
async fn the_resend_is_requested_when_the_countdown_ends(server: Server) {
    let fixture = orders_and_payments(server, "waits").await;
    let _relay = Relay::streaming(&fixture.settings).await;
    let arguments = format!("--all --topic {}", fixture.topics.name("order"));

    let (succeeded, screen) = Terminal::resend(&fixture.settings, &arguments).finish();
    assert!(succeeded && screen.contains("Continuing in 1 s"), "{screen}");
    let (_, last_screen) = screen.rsplit_once("3 of 3 events").expect(&screen);
    assert!(last_screen.contains("2 events to"), "{screen}");
}

/// Creates an initialized outbox with one order and two payments, which are routed to separate
/// topics. `name_hint` becomes part of the names of the database and the topics.
async fn orders_and_payments(server: Server, name_hint: &str) -> Fixture {
    let fixture = Fixture::new(server, name_hint).await;
    // The arguments are the aggregate type, the key and the numbers of the events.
    fixture.insert_events("order", "a", 1..=1).await;
    fixture.insert_events("payment", "a", 2..=3).await;
    fixture
}

/// Returns whether a resend request is stored in the database.
async fn has_request(fixture: &Fixture) -> bool {
    let request = "SELECT 1 FROM pgoutbox.relay WHERE resend -> 'asked_at' IS NOT NULL";
    fixture.database.sql().value(request).await.is_some()
}

/// A `pgoutbox resend` process that runs on the pseudo-terminal of util-linux's `script`.
struct Terminal {
    script: Child,
    /// All output that has been read from the terminal so far.
    screen: Vec<u8>,
    /// The configuration file, which is deleted when this is dropped.
    _config: NamedTempFile,
}

impl Terminal {
    fn resend(settings: &Settings, arguments: &str) -> Self {
        let config = NamedTempFile::new().unwrap();
        std::fs::write(config.path(), settings.text()).unwrap();
        // Restore the default action of SIGINT. A test suite in the background ignores it, and its
        // children inherit that.
        let line =
            format!(r#"exec env --default-signal=INT "$PROGRAM" resend -c "$CONFIG" {arguments}"#);
        // With `-qec`, `script` runs the command line quietly and returns its exit code. The
        // transcript goes to `/dev/null`.
        let script = Command::new("script")
            .args(["-qec", &line, "/dev/null"])
            .env("PROGRAM", &settings.program)
            .env("CONFIG", config.path())
            .env("SHELL", "/bin/sh")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        Self { script, screen: Vec::new(), _config: config }
    }

    fn read_until(&mut self, text: &str) {
        let output = self.script.stdout.as_mut().unwrap();
        let mut buffer = [0; 4096];
        while !String::from_utf8_lossy(&self.screen).contains(text) {
            let length = tokio::task::block_in_place(|| output.read(&mut buffer).unwrap());
            assert!(length > 0, "no `{text}` in: {}", String::from_utf8_lossy(&self.screen));
            self.screen.extend_from_slice(&buffer[..length]);
        }
    }

    fn press_ctrl_c(&mut self) {
        self.script.stdin.as_mut().unwrap().write_all(b"\x03").unwrap();
    }

    /// Waits until the command exits. Returns whether it succeeded, and everything that it printed.
    fn finish(mut self) -> (bool, String) {
        let output = self.script.stdout.as_mut().unwrap();
        tokio::task::block_in_place(|| output.read_to_end(&mut self.screen).unwrap());
        let status = self.script.wait().unwrap();
        (status.success(), String::from_utf8_lossy(&self.screen).into_owned())
    }
}
