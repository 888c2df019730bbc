//! Tests that the commands in `docs/quickstart.md` work as printed, for Kafka and for the page's
//! two variants, which use a webhook and RabbitMQ.
//!
//! The page creates the database `shop`, and writes one `InvoicePaid` event for the invoice
//! `inv-17`, with the payload `{"cents": 4200}`. Its numbered steps come first, and are followed by
//! the variants, whose headings start with "With".

use tempfile::TempDir;

use super::shell::{self, replace_example_values};
use crate::common::port::free_port;
use crate::common::postgres::PASSWORD;
use crate::common::read_repo_file;
use crate::support::markdown::{code_blocks, section};
use crate::support::{
    PrivatePostgres, Rabbit, RabbitVersion, Reader, Server, Topics, kafka_brokers,
};

const PAGE: &str = "docs/quickstart.md";

// These are the indexes, in the result of `step_commands`, of the two steps that a variant changes.
const WRITE_CONFIGURATION_STEP: usize = 2;
const READ_EVENT_STEP: usize = 6;

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_deliver_an_event() {
    // The names of the page's database, role and slot are fixed, so it needs its own server.
    let server = PrivatePostgres::start(Server::Oldest, /* settings */ &[]).await;
    let topics = Topics::named(&kafka_brokers(), "outbox.event.invoice");
    // Delete the topic of an earlier run. The empty suffix selects the topic with exactly the name
    // above.
    if topics.exists("") {
        topics.delete("").await;
    }
    let output = run(&step_commands(&server)).await;

    let payload = &code_blocks(&section(&read_repo_file(PAGE), "7. Read the event"), "text")[0];
    assert!(output.contains(&format!("\n{payload}")), "{output}");
    let mut reader = Reader::new(&topics);
    let [record] = reader.read_to_end() else { panic!("expected one record:\n{output}") };
    let sql = server.cluster().connect("shop").await;
    assert_eq!(record.text(), payload.trim_end());
    assert_eq!(record.key.as_deref(), Some(&b"inv-17"[..]));
    assert_eq!(record.header("eventType"), Some("InvoicePaid"));
    assert_eq!(record.header("id").unwrap(), sql.value("SELECT id FROM outbox").await.unwrap());
    // The page's cleanup has dropped the slot.
    assert_eq!(sql.value("SELECT slot_name FROM pg_replication_slots").await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_webhook_variant_delivers_an_event() {
    let server = PrivatePostgres::start(Server::Oldest, &[]).await;
    let port = free_port().to_string();
    let variant = replace_example_values(
        &section(&read_repo_file(PAGE), "With a webhook"),
        &[("8080", &port)],
    );
    let [start_receiver, await_delivery] = &*code_blocks(&variant, "sh") else {
        panic!("expected two commands")
    };

    let mut steps = step_commands(&server);
    replace_sinks(&mut steps, &variant);
    steps[WRITE_CONFIGURATION_STEP] += start_receiver;
    // Wait until the page's Python receiver listens. A person who types the commands is slow enough
    // not to need this.
    steps[WRITE_CONFIGURATION_STEP] +=
        &format!("until (: </dev/tcp/127.0.0.1/{port}); do sleep 0.1; done\n");
    steps[READ_EVENT_STEP].clone_from(await_delivery);

    let output = run(&steps).await;
    assert!(output.contains(&code_blocks(&variant, "text")[0]), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rabbitmq_variant_delivers_an_event() {
    let server = PrivatePostgres::start(Server::Oldest, &[]).await;
    let rabbit = Rabbit::create(RabbitVersion::Newest, "quickstart");
    let broker = format!("127.0.0.1:{}", RabbitVersion::Newest.node().port);
    // This is the URL of the test broker's management API.
    let management = crate::common::shared_servers::address("rabbitmq", "AMQP_MANAGEMENT_URL");
    let values = [
        ("localhost:5672", broker.as_str()),
        ("http://localhost:15672", management.trim_end_matches('/')),
        // The page uses the default virtual host, `%2f`, but the test has one of its own.
        ("%2f", rabbit.name()),
    ];
    let variant = replace_example_values(&section(&read_repo_file(PAGE), "With RabbitMQ"), &values);

    let mut steps = step_commands(&server);
    replace_sinks(&mut steps, &variant);
    steps[READ_EVENT_STEP].clone_from(&code_blocks(&variant, "sh")[0]);

    let output = run(&steps).await;
    assert!(output.contains(r#""exchange":"outbox.event.invoice""#), "{output}");
    assert!(output.contains(r#""payload":"{\"cents\": 4200}""#), "{output}");
}

/// Returns the shell blocks of the numbered steps. Only the first has addresses and passwords,
/// which are replaced here.
fn step_commands(server: &PrivatePostgres) -> Vec<String> {
    let page = read_repo_file(PAGE);
    let (numbered_steps, _) = page.split_once("\n## With ").unwrap();
    let mut steps = code_blocks(numbered_steps, "sh");
    let values = [
        ("PGHOST=localhost", "PGHOST=127.0.0.1"),
        ("5432", &server.cluster().port().to_string()),
        ("PGPASSWORD=postgres", &format!("PGPASSWORD={PASSWORD}")),
        ("localhost:9092", &kafka_brokers()),
        ("127.0.0.1:7432", &format!("127.0.0.1:{}", free_port())),
    ];
    steps[0] = replace_example_values(&steps[0], &values);
    steps
}

/// Replaces the configuration from `sinks:` up to `http:` with the YAML block of `variant`, a
/// section of the page.
fn replace_sinks(steps: &mut [String], variant: &str) {
    let step = &mut steps[WRITE_CONFIGURATION_STEP];
    let start = step.find("sinks:").unwrap();
    let end = step.find("http:").unwrap();
    step.replace_range(start..end, &code_blocks(variant, "yaml")[0]);
}

/// Runs the steps as one script in a temporary directory, and returns its output.
async fn run(steps: &[String]) -> String {
    let directory = TempDir::new().unwrap();
    shell::run(directory.path(), &steps.concat()).await
}
