//! Tests the relay on the outbox tables of other frameworks. A *mapping* is the `tables` and
//! `routes` configuration for such a table. Each is tested as `docs/frameworks.md` documents it,
//! and as `init --example` guesses it.
//!
//! A `Case` has the SQL that creates one framework's tables and writes an event, and the record
//! that must result.

mod cases;

use std::process::Command;

use serde_json::{Value, json};

use self::cases::Case;
use crate::common::binary;
use crate::support::{Database, Reader, Record, Relay, Server, Settings, Topics, kafka_brokers};

const FRAMEWORKS_PAGE: &str = include_str!("../../../docs/frameworks.md");

/// Defines a test for each `test_name: CASE` pair, and one which checks that every documented
/// mapping has a case.
macro_rules! frameworks {
    ($($name:ident: $case:ident),*) => {
        $(#[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            assert_documented_mapping(&cases::$case).await;
            assert_guessed_mapping(&cases::$case).await;
        })*

        #[test]
        fn every_documented_mapping_is_tested() {
            assert_eq!(FRAMEWORKS_PAGE.matches("```yaml").count(), [$(&cases::$case),*].len());
        }
    };
}

frameworks!(
    prisma_is_relayed: PRISMA,
    ef_core_is_relayed: EF_CORE,
    django_is_relayed: DJANGO,
    rails_is_relayed: RAILS,
    spring_modulith_is_relayed: SPRING_MODULITH,
    mass_transit_is_relayed: MASS_TRANSIT,
    cap_is_relayed: CAP,
    kafka_flow_is_relayed: KAFKA_FLOW,
    eventuate_tram_is_relayed: EVENTUATE_TRAM,
    watermill_is_relayed: WATERMILL,
    symfony_messenger_is_relayed: SYMFONY_MESSENGER
);

/// Returns the first YAML block in the case's section of the manual.
fn documented_mapping(case: &Case) -> &'static str {
    let (_, section) = FRAMEWORKS_PAGE.split_once(&format!("\n## {}\n", case.section)).unwrap();
    let (_, from_yaml) = section.split_once("```yaml\n").unwrap();
    let (yaml, _) = from_yaml.split_once("```").unwrap();
    yaml
}

/// Checks the whole record that results from the documented mapping.
async fn assert_documented_mapping(case: &Case) {
    let yaml = documented_mapping(case);
    let database = create_database_with_tables(case.tables).await;
    let records = relay_rows(&database, yaml, &case.rows_sql()).await;
    let [record] = &records[..] else { panic!("{records:?}") };
    assert_eq!(record.topic, case.expected_topic);
    assert_eq!(record.key.as_deref(), Some(case.expected_key.as_bytes()));
    assert_eq!(record.text(), case.expected_value);
    for (name, value) in case.expected_headers {
        assert_eq!(record.header(name), Some(*value), "{name}");
    }
}

/// Checks the keys and values that result from the mapping of `init --example`.
async fn assert_guessed_mapping(case: &Case) {
    let database = create_database_with_tables(case.tables).await;
    let example = example_config(&database, &[]);
    // `init --example` leaves it to the user to declare a due time as data, and says how.
    let mut guessed: Value = serde_saphyr::from_str(&example).unwrap();
    let documented: Value = serde_saphyr::from_str(documented_mapping(case)).unwrap();
    if let Some(columns) = documented["source"]["postgres"]["tables"][0].get("data_columns") {
        assert!(example.contains("data_columns"), "{example}");
        let table = guessed["source"]["postgres"]["tables"][0].as_object_mut().unwrap();
        assert_eq!(table.insert("data_columns".to_owned(), columns.clone()), None);
    }
    let yaml = guessed.to_string();
    // The Rails case has the aggregate type `Billing::Invoice`, which is not valid in a topic name.
    // Only the documented route strips the Ruby module, so remove it from the row here.
    let records = relay_rows(&database, &yaml, &case.rows_sql().replace("Billing::", "")).await;
    for record in records {
        assert_eq!(record.key.as_deref(), case.guessed_key.map(str::as_bytes), "{yaml}");
        assert_eq!(record.text(), case.expected_value, "{yaml}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_named_table_is_mapped_whatever_its_name_contains() {
    let database = create_database_with_tables(
        r#"CREATE TABLE "Log ${env:HOME}" ("EventId" int, "Key" text, "Body" text)"#,
    )
    .await;
    let yaml = example_config(&database, &["--table", "Log ${env:HOME}"]);
    let records =
        relay_rows(&database, &yaml, r#"INSERT INTO "Log ${env:HOME}" VALUES (1, 'k', 'b')"#).await;
    let [record] = &records[..] else { panic!("{records:?}") };
    assert_eq!((record.key.as_deref(), record.text()), (Some(&b"k"[..]), "b"));
}

/// `init --example` must map the column `eventtype`, even if the others have Debezium's names.
#[tokio::test(flavor = "multi_thread")]
async fn an_event_type_is_mapped_beside_standard_columns() {
    let columns = "id int, aggregatetype text, aggregateid text, eventtype text, payload text";
    let database = create_database_with_tables(&format!("CREATE TABLE outbox ({columns})")).await;
    let row = "INSERT INTO outbox VALUES (1, 'order', 'k', 'Changed', 'b')";
    let records = relay_rows(&database, &example_config(&database, &[]), row).await;
    assert_eq!(records[0].header("eventType"), Some("Changed"));
}

async fn create_database_with_tables(tables: &str) -> Database {
    let database = Database::create(Server::Newest, "frameworks").await;
    database.sql().run(tables).await;
    database
}

/// Returns the YAML configuration that `pgoutbox init --example` prints for the database.
fn example_config(database: &Database, arguments: &[&str]) -> String {
    let mut command = Command::new(binary::program());
    command.args(["init", "--example", "--url", &database.relay_url()]).args(arguments);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Starts a relay with the tables and routes of `yaml`, runs the SQL `rows`, and returns the
/// delivered records. The topics get a prefix that is unique to the test, which is removed again
/// from the returned records.
async fn relay_rows(database: &Database, yaml: &str, rows: &str) -> Vec<Record> {
    let topics = Topics::new(&kafka_brokers(), "frameworks");
    let mut file: Value = serde_saphyr::from_str(yaml).unwrap();
    for route in file["routes"].as_array_mut().unwrap() {
        let Some(topic) = route.get_mut("topic") else { continue };
        // A topic is either a template, or a regular expression rewrite whose `replace` member has
        // the name.
        let name = if topic.is_object() { &mut topic["replace"] } else { topic };
        *name = json!(topics.name(name.as_str().unwrap()));
    }

    let tables = file["source"]["postgres"]["tables"].take();
    // The framework owns the table, so a mapping must not make the relay update its rows (`mark`)
    // or delete them (`retention`).
    assert!(tables[0].get("mark").is_none() && tables[0].get("retention").is_none(), "{yaml}");
    let settings = Settings::new(database, &topics)
        .with("source.postgres.tables", tables)
        .with("routes", file["routes"].take());
    Relay::init(&settings, &database.admin_url());

    let _relay = Relay::streaming(&settings).await;
    database.sql().run(rows).await;
    database.wait_confirmed(database.wal_end().await).await;
    let mut reader = Reader::new(&topics);
    reader.read_count(1);
    let mut records = reader.read_to_end().to_vec();
    for record in &mut records {
        record.topic = record.topic.replacen(topics.prefix(), "", 1);
    }
    records
}
