//! Tests the installed service under a real systemd. The service waits for an unavailable database or a missing topic,
//! resumes without a command once an operator has fixed the cause, and stays stopped only while its configuration is invalid.

use std::time::Duration;

use tokio::time::Instant;

use super::machine::{Machine, RELEASES};
use crate::support::{
    Database, Lent, PrivateKafka, PrivatePostgres, Reader, Relay, Server, Settings, Topics, sized,
    wait_while_moving,
};

/// A Debian machine with the package installed and configured, and the PostgreSQL and Kafka servers for its relay.
struct Scene {
    machine: Machine,
    server: PrivatePostgres,
    database: Database,
    settings: Settings,
    topics: Topics,
    reader: Reader,
    _kafka: Lent<PrivateKafka>,
}

impl Scene {
    /// Boots the Debian `release`. It neither starts the service nor creates the topic.
    async fn new(release: &str) -> Self {
        let kafka = PrivateKafka::lent().await;
        let topics = Topics::new(&kafka.brokers(), "installed");
        let server = PrivatePostgres::start(Server::Newest, &[]).await;
        let database = Database::create_on(&server.cluster(), "installed").await;
        database.create_outbox().await;
        let settings = Settings::new(&database, &topics);
        Relay::init(&settings, &database.admin_url());
        let machine = Machine::boot(release).await;
        let reader = Reader::new(&topics);
        machine.configure(&settings);
        Self { machine, server, database, settings, topics, reader, _kafka: kafka }
    }

    /// Commits event number `n`, and waits until it is the last record in the topic.
    async fn flows(&mut self, n: u32) {
        self.database.insert("order", "a", n).await;
        self.reader.read_until(&format!("event {n}"), |records| {
            records.last().is_some_and(|record| record.text() == format!("{{\"n\": {n}}}"))
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-dist"]
async fn a_server_that_is_down_at_boot_and_a_topic_that_comes_late_are_waited_for() {
    for release in RELEASES {
        let mut fixture = Scene::new(release).await;
        fixture.database.insert("order", "a", 1).await;
        fixture.database.disconnect().await;
        assert!(fixture.server.stop("fast").done);

        // Start the service while PostgreSQL is down, and let it retry for the length of the outage.
        let outage_start = Instant::now();
        fixture.machine.systemctl("start pgoutbox");
        fixture.machine.wait_for_log("cannot stream; retrying").await;
        let outage = sized(Duration::from_secs(3), Duration::from_secs(300));
        wait_while_moving("the end of the outage", async || {
            let elapsed = outage_start.elapsed();
            // `Err` reports progress, which keeps the wait from timing out.
            if elapsed > outage { Ok(()) } else { Err(elapsed) }
        })
        .await;
        fixture.server.start_again().await;
        fixture.database.reconnect().await;

        fixture.machine.wait_for_log("UNKNOWN_TOPIC_OR_PART").await;
        fixture.topics.create("order", 1, 1, &[]).await;
        fixture.flows(2).await;
        assert!(fixture.machine.ends().is_empty(), "{}", fixture.machine.log());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-dist"]
async fn a_password_that_is_put_right_is_taken_up_at_the_start_and_later() {
    for release in RELEASES {
        let mut fixture = Scene::new(release).await;
        fixture.topics.create("order", 1, 1, &[]).await;
        let url = fixture.database.relay_url().replace(":relay@", "@");
        let settings = fixture.settings.clone().with("on_halt", "exit");
        let settings = settings.with("source.postgres.url", url);
        let settings = settings.with("source.postgres.password", "${file:secrets/postgres}");
        fixture.machine.configure(&settings);

        // The relay exits while the password is wrong, and systemd restarts it.
        fixture.machine.write("secrets/postgres", "wrong\n");
        fixture.machine.systemctl("start pgoutbox");
        fixture.machine.wait_for_end(0, "password authentication failed").await;
        fixture.machine.write("secrets/postgres", "relay\n");
        fixture.flows(1).await;

        // Rotate the password, and make the running relay reconnect.
        let role = fixture.database.name();
        let previous_failures = fixture.machine.ends().len();
        let sql = fixture.database.sql();
        sql.run(&format!("ALTER ROLE {role} PASSWORD 'new'")).await;
        sql.run("SELECT pg_terminate_backend(pid) FROM pg_stat_replication").await;
        fixture.machine.wait_for_end(previous_failures, "password authentication failed").await;
        fixture.machine.write("secrets/postgres", "new\n");
        fixture.flows(2).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-dist"]
async fn a_wrong_configuration_stops_the_service_until_it_is_saved_without_the_mistake() {
    for release in RELEASES {
        let mut fixture = Scene::new(release).await;
        fixture.topics.create("order", 1, 1, &[]).await;
        // `sorce` is a deliberately misspelled key.
        fixture.machine.configure(&fixture.settings.clone().with("sorce", "x"));
        fixture.machine.systemctl("start pgoutbox");
        fixture.machine.wait_state("pgoutbox", "failed").await;
        let log = fixture.machine.log();
        let last = log.lines().last().unwrap();
        assert!(last.starts_with("error: /etc/pgoutbox/pgoutbox.yaml:"), "{log}");
        assert!(last.contains("`sorce`"), "{log}");
        assert_eq!(fixture.machine.ends().len(), 1, "{log}");

        fixture.machine.configure(&fixture.settings);
        fixture.flows(1).await;

        // A manual stop also stops the unit that watches the configuration, so that an edit does not start the relay.
        fixture.machine.systemctl("stop pgoutbox");
        fixture.machine.wait_state("pgoutbox.path", "inactive").await;
    }
}
