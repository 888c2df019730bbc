//! Tests the Debian package, the archive and the container image that `make dist` builds, on
//! systems where nothing else is installed. `make test-dist` runs these tests as root.
//!
//! `dist_artifact` returns the path of the built file with a given suffix. `run_to_end` runs a
//! command, and panics if it fails.

// Boots a minimal Debian or Ubuntu system, with systemd and the package, in Linux namespaces.
mod machine;
mod image;
// Tests the installed systemd service.
mod service;

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use machine::{Machine, RELEASES, dist_artifact};
use tempfile::TempDir;

use crate::support::{
    Database, KafkaProxy, Process, Relay, Server, Settings, Topics, kafka_brokers, run_to_end,
};

/// Runs `program`, a relay that delivers to standard output, until it has printed an event.
///
/// The relay creates its slot at startup and misses earlier rows, so this keeps inserting events
/// while it waits.
async fn assert_prints_an_event(program: Command, database: &Database) {
    let dir = TempDir::new().unwrap();
    let mut process = Process::start(program, &dir.path().join("log"));
    let insert_and_check_log = async |log: &str| {
        database.insert("order", /* key */ "a", /* event number */ 1).await;
        // The relay prints an event as a JSON object whose first member is `id`.
        log.lines().any(|line| line.starts_with("{\"id\":"))
    };
    process.wait_ready(insert_and_check_log).await;
}

/// Creates a database with an outbox table. Returns it with the settings of a relay that prints its
/// events.
async fn set_up_outbox() -> (Database, Settings) {
    let database = Database::create(Server::Newest, "installed").await;
    database.create_outbox().await;
    // `Settings::bare` configures no sink, so the relay prints to standard output. It logs in as
    // the administrator, so that it can create its own publication and slot.
    let settings = Settings::bare(&database)
        .with("source.postgres.url", database.admin_url())
        .with("source.postgres.publication", database.name());
    (database, settings)
}

/// Unpacks the archive into the empty directory `dir`, and returns the path of its only top-level
/// folder.
fn unpack_archive(dir: &TempDir) -> PathBuf {
    run_to_end(
        Command::new("tar").arg("-xzf").arg(dist_artifact(".tar.gz")).arg("-C").arg(dir.path()),
    );
    fs::read_dir(dir.path()).unwrap().next().unwrap().unwrap().path()
}

#[test]
#[ignore = "make test-dist"]
fn lintian_reports_no_errors_or_warnings() {
    run_to_end(
        Command::new("lintian").args(["--fail-on", "error,warning"]).arg(dist_artifact(".deb")),
    );
}

#[test]
#[ignore = "make test-dist"]
fn relative_links_in_the_installed_documents_resolve() {
    let dir = TempDir::new().unwrap();
    let documents = unpack_archive(&dir).join("share/doc/pgoutbox");
    let pages = fs::read_dir(documents.join("docs")).unwrap().map(|page| page.unwrap().path());

    let mut links = 0;
    for page in pages.filter(|it| it.is_file()).chain([documents.join("README.md")]) {
        let Ok(text) = fs::read_to_string(&page) else { continue };
        // This extracts the path from each Markdown link, which has the form `[text](path#anchor)`.
        for link in text.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next()) {
            if !link.is_empty() && !link.contains("://") {
                let target = page.parent().unwrap().join(link);
                assert!(target.exists(), "broken link {link} in {}", page.display());
                links += 1;
            }
        }
    }

    // The test must not pass merely because it no longer finds the links.
    assert!(links > 100, "only {links} relative links were found");
}

/// The released binary is linked differently from the tests' own, so it could lack the patch of
/// librdkafka.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-dist"]
async fn the_released_binary_sends_many_partitions_in_one_request() {
    let topics = Topics::new(&kafka_brokers(), "installed");
    topics.create("order", /* partitions */ 60, /* replicas */ 1, &[]).await;
    let proxy = KafkaProxy::start(&kafka_brokers()).await;
    proxy.faults().produce_latency = Duration::from_millis(100);
    let database = Database::create(Server::Newest, "installed").await;
    database.create_outbox().await;
    let dir = TempDir::new().unwrap();
    let mut settings =
        Settings::new(&database, &topics).with("sinks.events.kafka.brokers", proxy.address());
    settings.program = unpack_archive(&dir).join("bin/pgoutbox");
    Relay::init(&settings, &database.admin_url());
    let _relay = Relay::streaming(&settings).await;

    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
                  SELECT 'order', n, 'happened', '{}' FROM generate_series(1, 600) n";
    database.sql().run(insert).await;
    database.wait_confirmed(database.wal_end().await).await;

    // The first events may each get a request of their own. Once five requests await the proxy's
    // slow responses, the client must wait, and then merges the remaining partitions into one
    // request.
    let produced = proxy.produced();
    assert!(produced.max_batches_per_request >= 10, "{produced:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-dist"]
async fn a_bare_system_with_the_package_prints_an_event() {
    for release in RELEASES {
        let (database, settings) = set_up_outbox().await;
        let machine = Machine::boot(release).await;
        let version = machine.run("pgoutbox --version");
        assert!(version.stdout.starts_with(b"pgoutbox "), "{version:?}");

        let units = "pgoutbox.service pgoutbox.path pgoutbox@orders.service pgoutbox@orders.path \
                     pgoutbox-fleet.service";
        // systemd 249 also searches the working directory for units, and warns about the system's
        // own if that is `/`.
        let verification =
            machine.run(&format!("env --chdir=/tmp systemd-analyze --man=no verify {units}"));
        assert!(
            verification.status.success() && verification.stderr.is_empty(),
            "{verification:?}"
        );

        machine.write_config(&settings);
        let mut program = machine.command("pgoutbox");
        program.args(["run", "-c", "/etc/pgoutbox/pgoutbox.yaml"]);
        assert_prints_an_event(program, &database).await;
    }
}
