//! The service, under a real systemd: it waits for what is missing, goes on once an operator has brought it, without a
//! command, and stops where only its configuration is wrong.

use std::time::Duration;

use tokio::time::Instant;

use super::machine::{Machine, RELEASES};
use crate::support::{
    Database, Lent, PrivateKafka, PrivatePostgres, Reader, Relay, Server, Settings, Topics, sized,
    wait_while_moving,
};

/// A machine with the package, and what its relay needs.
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

    /// Commits an event, and waits until it and those before are in the topic.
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
        let mut scene = Scene::new(release).await;
        scene.database.insert("order", "a", 1).await;
        scene.database.disconnect().await;
        assert!(scene.server.stop("fast").done);
        let begin = Instant::now();
        scene.machine.systemctl("start pgoutbox");
        scene.machine.wait_for_log("cannot stream; retrying").await;
        let outage = sized(Duration::from_secs(3), Duration::from_secs(300));
        wait_while_moving("the end of the outage", async || {
            let passed = begin.elapsed();
            if passed > outage { Ok(()) } else { Err(passed) }
        })
        .await;
        scene.server.start_again().await;
        scene.database.reconnect().await;

        scene.machine.wait_for_log("UNKNOWN_TOPIC_OR_PART").await;
        scene.topics.create("order", 1, 1, &[]).await;
        scene.flows(2).await;
        assert!(scene.machine.ends().is_empty(), "{}", scene.machine.log());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-dist"]
async fn a_password_that_is_put_right_is_taken_up_at_the_start_and_later() {
    for release in RELEASES {
        let mut scene = Scene::new(release).await;
        scene.topics.create("order", 1, 1, &[]).await;
        let url = scene.database.relay_url().replace(":relay@", "@");
        let settings = scene.settings.clone().with("on_halt", "exit");
        let settings = settings.with("source.postgres.url", url);
        let settings = settings.with("source.postgres.password", "${file:secrets/postgres}");
        scene.machine.configure(&settings);
        scene.machine.write("secrets/postgres", "wrong\n");
        scene.machine.systemctl("start pgoutbox");
        scene.machine.wait_for_end(0, "password authentication failed").await;
        scene.machine.write("secrets/postgres", "relay\n");
        scene.flows(1).await;

        let role = scene.database.name();
        let ends = scene.machine.ends().len();
        let sql = scene.database.sql();
        sql.run(&format!("ALTER ROLE {role} PASSWORD 'new'")).await;
        sql.run("SELECT pg_terminate_backend(pid) FROM pg_stat_replication").await;
        scene.machine.wait_for_end(ends, "password authentication failed").await;
        scene.machine.write("secrets/postgres", "new\n");
        scene.flows(2).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-dist"]
async fn a_wrong_configuration_stops_the_service_until_it_is_saved_without_the_mistake() {
    for release in RELEASES {
        let mut scene = Scene::new(release).await;
        scene.topics.create("order", 1, 1, &[]).await;
        scene.machine.configure(&scene.settings.clone().with("sorce", "x"));
        scene.machine.systemctl("start pgoutbox");
        scene.machine.wait_state("pgoutbox", "failed").await;
        let log = scene.machine.log();
        let last = log.lines().last().unwrap();
        assert!(last.starts_with("error: /etc/pgoutbox/pgoutbox.yaml:"), "{log}");
        assert!(last.contains("`sorce`"), "{log}");
        assert_eq!(scene.machine.ends().len(), 1, "{log}");

        scene.machine.configure(&scene.settings);
        scene.flows(1).await;

        // Who stops it may edit in peace.
        scene.machine.systemctl("stop pgoutbox");
        scene.machine.wait_state("pgoutbox.path", "inactive").await;
    }
}
