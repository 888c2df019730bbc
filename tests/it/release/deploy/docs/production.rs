//! Tests that the commands and the configuration in `docs/production.md` work as printed.
//!
//! The test replaces only addresses, passwords and `/etc/pgoutbox`. A shell function stands in for
//! systemd, which `make test-dist` covers.

use std::fs;

use tempfile::TempDir;

use super::shell::{self, replace_example_values};
use crate::common::port::free_port;
use crate::common::postgres::PASSWORD;
use crate::common::read_repo_file;
use crate::support::markdown::code_blocks;
use crate::support::{
    Certificates, KafkaListener, KafkaOptions, PrivateKafka, PrivatePostgres, Reader, Server,
    Topics, Webhook,
};

/// A stand-in for `systemctl` that accepts only the page's arguments, and then starts the relay as
/// the unit would.
const FAKE_SYSTEMCTL: &str = r#"
systemctl() {
    [[ $* == 'enable --now pgoutbox' ]]
    pgoutbox run -c "$PWD/pgoutbox.yaml" 2>relay.log &
}
"#;

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_deploy_a_relay_over_tls() {
    let certificates =
        Certificates::new(/* CA name */ "pgoutbox tests", /* host */ "127.0.0.1");
    let options = KafkaOptions { tls: Some((&certificates).into()), ..KafkaOptions::default() };
    let kafka = PrivateKafka::start(&options).await;
    let mut server = start_unprepared_postgres(&certificates).await;
    // An HTTP server that records its requests stands in for Alertmanager.
    let alertmanager = Webhook::start().await;
    let directory = TempDir::new().unwrap();
    let directory = directory.path();

    // `PASSWORD` belongs to the test server's superuser, and `secret` to the test broker's SCRAM
    // user.
    let values = [
        ("db.example.com:5432", &*format!("127.0.0.1:{}", server.cluster().port())),
        ("kafka.example.com:9093", &kafka.brokers_of(KafkaListener::Scram)),
        ("alertmanager.example.com:9093", &format!("127.0.0.1:{}", alertmanager.port())),
        ("127.0.0.1:7432", &format!("127.0.0.1:{}", free_port())),
        ("ADMIN-PASSWORD", PASSWORD),
        ("KAFKA-PASSWORD", "secret"),
        ("/etc/pgoutbox", directory.to_str().unwrap()),
    ];
    let page = replace_example_values(&read_repo_file("docs/production.md"), &values);
    // The page's first shell block sets up the login to PostgreSQL, so each script starts with it.
    // The second changes server settings.
    let [log_in, configure_postgres, remaining @ ..] = &*code_blocks(&page, "sh") else {
        panic!("too few commands")
    };

    shell::run(directory, &format!("{log_in}{configure_postgres}")).await;
    // The page has no commands for the next steps: restarting the server, and saving the
    // configuration and the CA certificate.
    assert!(server.stop("fast").has_stopped);
    server.start_again().await;
    fs::write(directory.join("pgoutbox.yaml"), &code_blocks(&page, "yaml")[0]).unwrap();
    fs::copy(certificates.ca_certificate(), directory.join("ca.pem")).unwrap();

    let output =
        shell::run(directory, &format!("{FAKE_SYSTEMCTL}{log_in}{}", remaining.concat())).await;

    // The page's commands send one test event to a topic of six partitions, and one test alert.
    let topics = Topics::named(&kafka.brokers(), "outbox.event.smoke-test");
    assert_eq!(Reader::new(&topics).read_to_end().len(), 1, "{output}");
    // `partitions` appends its argument to the name above, and returns that topic's partition
    // count.
    assert_eq!(topics.partitions(""), 6);
    let alerts = format!("{:?}", alertmanager.requests());
    assert!(alerts.contains("PgoutboxTest"), "{alerts}");
}

/// Starts a server with TLS and the application's database, but without logical replication.
async fn start_unprepared_postgres(certificates: &Certificates) -> PrivatePostgres {
    let certificate = certificates.certificate();
    let key = certificates.key();
    let settings = [
        ("wal_level", "replica"),
        ("ssl", "on"),
        ("ssl_cert_file", certificate.to_str().unwrap()),
        ("ssl_key_file", key.to_str().unwrap()),
    ];
    let server = PrivatePostgres::start(Server::Oldest, &settings).await;
    server.cluster().connect("postgres").await.run("CREATE DATABASE shop").await;
    server
}
