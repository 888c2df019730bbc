//! Tests the installed service under a real systemd. The service waits for an unavailable database
//! or a missing topic, resumes without a command once an operator has fixed the cause, and stays
//! stopped only while its configuration is invalid.
//!
//! The relay sends each aggregate type to the topic of that name. `machine.write` writes a file
//! below `/etc/pgoutbox`.
//!
//! `machine.exit_errors` has the final error of each relay process that has failed.
//! `wait_for_exit_error(n, text)` waits until there are more than `n` of those, and the latest
//! contains `text`.

use std::time::Duration;

use tokio::time::Instant;

use super::machine::{Machine, RELEASES};
use crate::support::{
    Database, Lent, PrivateKafka, PrivatePostgres, Reader, Relay, Server, Settings, Topics,
    small_unless_soak, wait_while_progressing,
};

/// A machine with the package installed and configured, and the PostgreSQL and Kafka servers
/// for its relay.
struct Fixture {
    machine: Machine,
    server: PrivatePostgres,
    database: Database,
    settings: Settings,
    topics: Topics,
    reader: Reader,
    /// The broker is borrowed from the tests' pool until this is dropped.
    _kafka: Lent<PrivateKafka>,
}

impl Fixture {
    /// Boots `release`. It neither starts the service nor creates the topic.
    async fn new(release: &str) -> Self {
        let kafka = PrivateKafka::from_pool().await;
        let topics = Topics::new(&kafka.brokers(), "installed");
        let server = PrivatePostgres::start(Server::Newest, &[]).await;
        let database = Database::create_on(&server.cluster(), "installed").await;
        database.create_outbox().await;
        let settings = Settings::new(&database, &topics);
        Relay::init(&settings, &database.admin_url());
        let machine = Machine::boot(release).await;
        let reader = Reader::new(&topics);
        machine.write_config(&settings);
        Self { machine, server, database, settings, topics, reader, _kafka: kafka }
    }

    /// Commits event number `n`, and waits until it is the last record in the topic.
    async fn insert_and_wait_for_delivery(&mut self, n: u32) {
        self.database.insert("order", "a", n).await;
        self.reader.read_until(&format!("event {n}"), |records| {
            records.last().is_some_and(|record| record.text() == format!("{{\"n\": {n}}}"))
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-dist"]
async fn the_service_waits_for_an_unavailable_database_and_a_missing_topic() {
    for release in RELEASES {
        let mut fixture = Fixture::new(release).await;
        fixture.database.insert("order", "a", 1).await;
        fixture.database.disconnect().await;
        assert!(fixture.server.stop("fast").has_stopped);

        // Start the service while PostgreSQL is down, and let it retry for the length of the
        // outage.
        let outage_start = Instant::now();
        fixture.machine.systemctl("start pgoutbox");
        fixture.machine.wait_for_log("cannot stream; retrying").await;
        // The outage lasts 3 s, or 300 s in a soak run, which is the long variant of the test
        // suite.
        let outage = small_unless_soak(Duration::from_secs(3), Duration::from_secs(300));
        wait_while_progressing("the end of the outage", async || {
            let elapsed = outage_start.elapsed();
            // The wait ends on `Ok`. It times out only if the value in `Err` stops changing, which
            // the elapsed time never does.
            if elapsed > outage { Ok(()) } else { Err(elapsed) }
        })
        .await;
        fixture.server.start_again().await;
        fixture.database.reconnect().await;

        // The relay now reads event 1, and waits for its topic. No process may have exited by the
        // time that the events are delivered.
        fixture.machine.wait_for_log("UNKNOWN_TOPIC_OR_PART").await;
        fixture.topics.create("order", 1, 1, &[]).await;
        fixture.insert_and_wait_for_delivery(2).await;
        assert!(fixture.machine.exit_errors().is_empty(), "{}", fixture.machine.log());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-dist"]
async fn a_corrected_password_file_takes_effect_at_startup_and_after_a_rotation() {
    for release in RELEASES {
        let mut fixture = Fixture::new(release).await;
        fixture.topics.create("order", 1, 1, &[]).await;
        // Remove the role's password, which is `relay`, from the URL.
        let url = fixture.database.relay_url().replace(":relay@", "@");
        let settings = fixture.settings.clone().with("on_halt", "exit");
        let settings = settings.with("source.postgres.url", url);
        let settings = settings.with("source.postgres.password", "${file:secrets/postgres}");
        fixture.machine.write_config(&settings);

        // The relay exits while the password is wrong, and systemd restarts it.
        fixture.machine.write("secrets/postgres", "wrong\n");
        fixture.machine.systemctl("start pgoutbox");
        let previous_failures = 0;
        fixture
            .machine
            .wait_for_exit_error(previous_failures, "password authentication failed")
            .await;
        fixture.machine.write("secrets/postgres", "relay\n");
        fixture.insert_and_wait_for_delivery(1).await;

        // Rotate the password, and make the running relay reconnect.
        let role = fixture.database.name();
        let previous_failures = fixture.machine.exit_errors().len();
        let sql = fixture.database.sql();
        sql.run(&format!("ALTER ROLE {role} PASSWORD 'new'")).await;
        sql.run("SELECT pg_terminate_backend(pid) FROM pg_stat_replication").await;
        fixture
            .machine
            .wait_for_exit_error(previous_failures, "password authentication failed")
            .await;
        fixture.machine.write("secrets/postgres", "new\n");
        fixture.insert_and_wait_for_delivery(2).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-dist"]
async fn a_named_relay_with_a_drop_in_reads_its_own_secret_at_startup_and_on_a_reload() {
    for release in RELEASES {
        let mut fixture = Fixture::new(release).await;
        fixture.topics.create("order", 1, 1, &[]).await;
        // Move the role's password, which is `relay`, from the URL to a file.
        let url = fixture.database.relay_url().replace(":relay@", "@");
        let settings = fixture.settings.clone().with("source.postgres.url", url);
        let settings = settings.with("source.postgres.password", "${file:secrets/billing}");
        fixture.machine.write("billing.yaml", &settings.text());
        fixture.machine.write("secrets/billing", "relay\n");
        // systemd 249 runs `ExecStartPre` before the credentials exist, which must not fail the
        // start.
        fixture.machine.add_drop_in(
            "pgoutbox@billing.service",
            "LoadCredential=billing:/etc/pgoutbox/secrets/billing\nExecStartPre=/bin/true",
        );

        fixture.machine.systemctl("start pgoutbox@billing");
        fixture.insert_and_wait_for_delivery(1).await;

        fixture.machine.systemctl("reload pgoutbox@billing");
        fixture.machine.wait_for_log("configuration reloaded").await;
        fixture.insert_and_wait_for_delivery(2).await;
        assert!(fixture.machine.exit_errors().is_empty(), "{}", fixture.machine.log());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-dist"]
async fn a_wrong_configuration_stops_the_service_until_it_is_saved_without_the_mistake() {
    for release in RELEASES {
        let mut fixture = Fixture::new(release).await;
        fixture.topics.create("order", 1, 1, &[]).await;
        // `sorce` is a deliberately misspelled key.
        fixture.machine.write_config(&fixture.settings.clone().with("sorce", "x"));
        fixture.machine.systemctl("start pgoutbox");
        fixture.machine.wait_for_unit_state("pgoutbox", "failed").await;
        let log = fixture.machine.log();
        let last = log.lines().last().unwrap();
        assert!(last.starts_with("error: /etc/pgoutbox/pgoutbox.yaml:"), "{log}");
        assert!(last.contains("`sorce`"), "{log}");
        assert_eq!(fixture.machine.exit_errors().len(), 1, "{log}");

        // The unit `pgoutbox.path` watches the file, and starts the service when the correction is
        // saved.
        fixture.machine.write_config(&fixture.settings);
        fixture.insert_and_wait_for_delivery(1).await;

        // A manual stop also stops the unit that watches the configuration, so that an edit does
        // not start the relay.
        fixture.machine.systemctl("stop pgoutbox");
        fixture.machine.wait_for_unit_state("pgoutbox.path", "inactive").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-dist"]
async fn the_fleet_service_delivers_with_a_secret_reloads_and_stops_cleanly() {
    for release in RELEASES {
        let mut fixture = Fixture::new(release).await;
        fixture.topics.create("order", 1, 1, &[]).await;
        // Move the role's password, which is `relay`, from the URL to a file.
        let url = fixture.database.relay_url().replace(":relay@", "@");
        let settings = fixture.settings.clone().with("source.postgres.url", url);
        let settings =
            settings.with("source.postgres.password", "${file:/etc/pgoutbox/secrets/postgres}");
        fixture.machine.write("secrets/postgres", "relay\n");
        fixture.machine.write("relays/orders.yaml", &settings.for_fleet("orders").to_string());
        // The machine shares the host's network, where the default port may be in use.
        let fleet_file = format!("http: {{listen: '127.0.0.1:{}'}}", settings.http_port());
        fixture.machine.write("relays/_fleet.yaml", &fleet_file);

        fixture.machine.systemctl("start pgoutbox-fleet");
        fixture.insert_and_wait_for_delivery(1).await;

        let changed = settings.with("max_rate", 5000).for_fleet("orders");
        fixture.machine.write("relays/orders.yaml", &changed.to_string());
        fixture.machine.systemctl("reload pgoutbox-fleet");
        fixture.machine.wait_for_log("relay reloaded").await;
        fixture.insert_and_wait_for_delivery(2).await;

        // The unit would be `failed` if systemd had to kill the supervisor, or if that failed.
        fixture.machine.systemctl("stop pgoutbox-fleet");
        fixture.machine.wait_for_unit_state("pgoutbox-fleet", "inactive").await;
        let log = fixture.machine.log();
        assert_eq!(log.matches("relay started").count(), 1, "{log}");
    }
}
