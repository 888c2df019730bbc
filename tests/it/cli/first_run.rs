//! Tests `run --url` and `init --example`, which need no configuration file. The commands that they
//! suggest are run as printed, to prove that they work.

use crate::admin::setup;
use crate::support::{
    Database, PrivatePostgres, Rabbit, RabbitReader, RabbitVersion, Reader, Relay, Server,
    Settings, Topics, code_spans, kafka_brokers, wait_until,
};

in_fast_suite!(run_with_a_url_finds_the_table_prints_its_events_and_suggests_a_kafka_command);
on_postgres!(
    a_missing_table_is_created_by_the_suggested_command,
    a_terminal_gets_a_prompt_to_create_the_table_and_human_readable_events,
    an_example_file_passes_check_once_the_broker_address_is_filled_in,
    an_outbox_with_unrecognized_columns_is_reported_with_its_column_names,
    an_example_file_names_the_table_option_and_has_a_partial_guess,
    a_guessed_mapping_is_shown_and_runs_only_with_consent,
    a_guessed_table_is_not_polled_through_its_status_column,
    an_example_file_for_rabbitmq_uses_the_exchange_and_routing_key_of_each_row,
    connection_strings_of_jdbc_sqlalchemy_prisma_and_npgsql_are_accepted
);

/// Creates an outbox with Debezium's column names under an unusual name, and a second table that is
/// not an outbox.
const OUTBOX: &str = r#"
    CREATE SCHEMA shop;
    CREATE TABLE shop."Events" (id uuid PRIMARY KEY DEFAULT gen_random_uuid(),
        aggregatetype text NOT NULL, aggregateid text NOT NULL, type text, payload jsonb);
    CREATE TABLE shop.orders (id bigint PRIMARY KEY, payload jsonb)"#;

async fn run_with_a_url_finds_the_table_prints_its_events_and_suggests_a_kafka_command(
    server: Server,
) {
    let database = Database::create(server, "direct").await;
    database.sql().run(OUTBOX).await;
    let mut relay =
        Relay::start_in_shell(&format!("pgoutbox run --url '{}'", database.admin_url()));
    relay.wait_for_log(&["found", "shop.Events"]).await;
    relay.wait_for_log(&["reading", "temporary slot"]).await;
    insert(&database, "printed").await;
    let [event] = &relay.wait_printed(1).await[..] else { panic!("{}", relay.log()) };
    assert_eq!(event["event_type"], "printed");
    assert!(relay.terminate().await.success());
    let log = relay.whole_log();
    assert!(!log.contains(password_in_url(&database.admin_url())), "{log}");

    // The suggested command has Kafka's default address, so substitute that of the test broker.
    let line = log.lines().find(|line| line.contains(" --kafka ")).unwrap();
    let line = line.replace("localhost:9092", &kafka_brokers());
    let mut relay = Relay::start_in_shell(&with_password(&line, &database));
    relay.wait_for_log(&["reading", "temporary slot"]).await;
    insert(&database, "sent").await;
    let topics = Topics::named(&kafka_brokers(), &format!("outbox.event.{}", database.name()));
    let mut reader = Reader::new(&topics);
    let [record] = reader.read_count(1) else { panic!("one record") };
    assert_eq!(record.header("eventType"), Some("sent"));
    relay.wait_for_log(&["sent", "1 event"]).await;
    assert!(relay.terminate().await.success());

    // No slot may remain, because it would retain WAL.
    let slots = "SELECT count(*) FROM pg_replication_slots WHERE database = current_database()";
    wait_until("the slots to go", async || {
        (database.sql().value(slots).await.as_deref() == Some("0")).then_some(())
    })
    .await;
}

async fn a_missing_table_is_created_by_the_suggested_command(server: Server) {
    let database = Database::create(server, "direct").await;
    let mut relay =
        Relay::start_in_shell(&format!("pgoutbox run --url '{}'", database.admin_url()));
    assert_eq!(relay.wait_exit().await.code(), Some(1));
    let log = relay.whole_log();
    let fix = code_spans(&log).into_iter().find(|it| it.contains("--create-table")).expect(&log);
    let mut relay = Relay::start_in_shell(&with_password(&fix, &database));
    run_suggested_insert(&mut relay, &database).await;
    let [event] = &relay.wait_printed(1).await[..] else { panic!("{}", relay.log()) };
    assert_eq!(event["aggregate_id"], "ord-17");
}

async fn a_terminal_gets_a_prompt_to_create_the_table_and_human_readable_events(server: Server) {
    let database = Database::create(server, "direct").await;
    let line = format!("pgoutbox run --url {}", database.admin_url());
    // Pressing Enter accepts the offer to create the table.
    let mut relay = Relay::start_on_terminal(&line, "\n");
    relay.wait_for_log(&["created", "public.outbox"]).await;
    run_suggested_insert(&mut relay, &database).await;
    relay.wait_for_log(&["OrderPaid", " order/ord-17 ", " {\"cents\": 4200}"]).await;
    // `printed` returns only the events that were printed as JSON.
    assert!(relay.printed().is_empty(), "{}", relay.log());
}

async fn an_example_file_passes_check_once_the_broker_address_is_filled_in(server: Server) {
    let database = Database::create(server, "direct").await;
    database.sql().run(OUTBOX).await;
    let mut command =
        Relay::start_in_shell(&format!("pgoutbox init --example --url '{}'", database.relay_url()));
    assert!(command.wait_exit().await.success());
    let text = command.whole_log();
    // The password in the URL is `relay`. The file must refer to a variable instead of containing
    // it.
    assert!(text.contains("password: ${env:PGPASSWORD}") && !text.contains(":relay@"), "{text}");

    // The log mixes the file on stdout with the `found` note on stderr. Remove that note, and fill
    // in this test's slot, broker and password.
    let lines = text.lines().filter(|line| !line.starts_with("found "));
    let slot = format!("    slot: {}", database.name());
    let text = lines
        .map(|line| if line.trim_start().starts_with("slot: ") { &slot } else { line })
        .collect::<Vec<_>>()
        .join("\n")
        .replace("localhost:9092", &kafka_brokers())
        .replace("${env:PGPASSWORD}", password_in_url(&database.relay_url()));

    let settings = Settings::from_yaml(&text);
    setup::init(&database, &settings, &[]).await;
    let errors = setup::check(&settings).await.findings("error");
    assert!(errors.is_empty(), "{errors:?}");
}

/// The error must not overlook the table, or suggest creating another one.
async fn an_outbox_with_unrecognized_columns_is_reported_with_its_column_names(server: Server) {
    let database = Database::create(server, "direct").await;
    database.sql().run("CREATE TABLE outbox (id bigint, topic text, body jsonb)").await;
    let mut relay =
        Relay::start_in_shell(&format!("pgoutbox run --url '{}'", database.admin_url()));
    assert_eq!(relay.wait_exit().await.code(), Some(1));
    let log = relay.whole_log();
    assert!(log.contains("`id`, `topic`, `body`") && !log.contains("--create-table"), "{log}");

    let fix = code_spans(&log).into_iter().find(|it| it.contains("--example")).expect(&log);
    let (line, _redirect_target) = fix.split_once(" > ").unwrap();
    let mut command = Relay::start_in_shell(&with_password(line, &database));
    assert!(command.wait_exit().await.success());
    let text = command.whole_log();
    assert!(text.contains("# The table has the columns id, topic, body."), "{text}");
}

async fn an_example_file_names_the_table_option_and_has_a_partial_guess(server: Server) {
    let database = Database::create(server, "direct").await;
    let table = "CREATE TABLE journal (line_no bigint PRIMARY KEY, record_key text, stuff text)";
    database.sql().run(table).await;
    let example = async |options: &str| {
        let url = database.admin_url();
        let mut command =
            Relay::start_in_shell(&format!("pgoutbox init --example --url '{url}' {options}"));
        assert!(command.wait_exit().await.success(), "{}", command.whole_log());
        command.whole_log()
    };

    let output = example("").await;
    assert!(output.contains("again with `--table SCHEMA.TABLE`"), "{output}");

    let output = example("--table journal").await;
    for expected in ["id: line_no", "aggregate_id: record_key", "Add `payload: COLUMN`"] {
        assert!(output.contains(expected), "{output}");
    }
}

/// Creates a table with nonstandard column names, whose roles the relay must guess.
const NONSTANDARD_OUTBOX: &str = r#"CREATE TABLE "LoanOutbox"
    ("Id" int PRIMARY KEY, "Type" text, "Content" text, processed_at timestamptz)"#;

async fn a_guessed_mapping_is_shown_and_runs_only_with_consent(server: Server) {
    let database = Database::create(server, "direct").await;
    database.sql().run(NONSTANDARD_OUTBOX).await;
    let mut relay =
        Relay::start_in_shell(&format!("pgoutbox run --url '{}'", database.admin_url()));
    assert_eq!(relay.wait_exit().await.code(), Some(1));
    let log = relay.whole_log();
    assert!(log.contains("id = Id, event_type = Type, payload = Content"), "{log}");
    // Without consent, the relay must not have created a publication.
    let publications = database.sql().value("SELECT count(*) FROM pg_publication").await;
    assert_eq!(publications.as_deref(), Some("0"));

    // The user consents by naming the table with `--table`.
    let fix = code_spans(&log).into_iter().find(|it| it.contains("--table")).expect(&log);
    let mut relay = Relay::start_in_shell(&with_password(&fix, &database));
    relay.wait_for_log(&["reading", "temporary slot"]).await;
    database.sql().run(r#"INSERT INTO "LoanOutbox" VALUES (1, 'Lent', '{}')"#).await;
    let [event] = &relay.wait_printed(1).await[..] else { panic!("{}", relay.log()) };
    assert_eq!(event["event_type"], "Lent");
}

/// Polling would set `processed_at`, whose purpose the relay has only guessed. A trial therefore
/// falls back to a preview, a permanent relay (`--slot`) refuses to start, and the example file
/// contains a warning.
async fn a_guessed_table_is_not_polled_through_its_status_column(server: Server) {
    let database = Database::create(server, "direct").await;
    database.sql().run(NONSTANDARD_OUTBOX).await;
    let options = format!("--url '{}' --table LoanOutbox --poll", database.admin_url());
    let mut preview = Relay::start_in_shell(&format!("pgoutbox run {options}"));
    preview.wait_for_log(&["reading", "read-only preview"]).await;
    let mut relay = Relay::start_in_shell(&format!("pgoutbox run {options} --slot loans"));
    relay.wait_for_log(&["polling may update `processed_at`"]).await;
    assert_eq!(relay.wait_exit().await.code(), Some(1));
    let mut command = Relay::start_in_shell(&format!("pgoutbox init --example {options}"));
    command.wait_for_log(&["# Polling may use `processed_at` as the status column"]).await;
}

async fn an_example_file_for_rabbitmq_uses_the_exchange_and_routing_key_of_each_row(
    server: Server,
) {
    let database = Database::create(server, "direct").await;
    let tables = r#"
        CREATE TABLE guessed (id int, topic text, "ExchangeName" text, "RoutingKey" text, body text);
        CREATE TABLE standard (id int, aggregate_type text, aggregate_id text, payload jsonb,
            exchange text, routing_key text)"#;
    database.sql().run(tables).await;
    let example = async |options: &str| {
        let url = database.admin_url();
        let mut command =
            Relay::start_in_shell(&format!("pgoutbox init --example --url '{url}' {options}"));
        assert!(command.wait_exit().await.success(), "{}", command.whole_log());
        command.whole_log()
    };

    for (table, exchange, routing_key) in
        [("guessed", "ExchangeName", "RoutingKey"), ("standard", "exchange", "routing_key")]
    {
        let file = example(&format!("--table {table} --rabbitmq amqp://localhost")).await;
        assert!(file.contains(&format!("exchange: ${{{exchange}}}")), "{file}");
        assert!(file.contains(&format!("routing_key: ${{{routing_key}}}")), "{file}");
        assert!(!file.contains("create:"), "{file}");
    }

    // For Kafka, a column `exchange` is more likely business data.
    let file = example("--table standard").await;
    assert!(file.contains("topic: outbox.event.${aggregate_type}"), "{file}");
}

async fn connection_strings_of_jdbc_sqlalchemy_prisma_and_npgsql_are_accepted(server: Server) {
    let database = Database::create(server, "direct").await;
    let url = database.admin_url();
    let (_scheme, address) = url.split_once("://").unwrap();
    let (login, host_and_path) = address.split_once('@').unwrap();
    let (user, password) = login.split_once(':').unwrap();
    let (host, _path) = host_and_path.split_once('/').unwrap();
    let name = database.name();
    for text in [
        format!("jdbc:postgresql://{host}/{name}?user={user}&password={password}&currentSchema=a"),
        format!("postgresql+psycopg://{login}@{host}/{name}"),
        format!("postgresql://{login}@{host}/{name}?schema=public&connection_limit=5"),
        format!("Host={host};Database={name};User ID={user};Pwd={password};Pooling=true"),
    ] {
        let mut command = Relay::start_in_shell(&format!("pgoutbox init --example --url '{text}'"));
        assert!(command.wait_exit().await.success(), "{}", command.log());
        let file = command.whole_log();
        assert!(file.contains(&format!("url: postgres://{user}@{host}/{name}\n")), "{file}");
        assert!(file.contains("password: ${env:PGPASSWORD}"), "{file}");
    }
}

/// `wal_level = replica` is PostgreSQL's default. The trial falls back to a preview, which only
/// runs `SELECT` queries.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_logical_wal_is_previewed_with_the_statement_that_enables_it() {
    let postgres = PrivatePostgres::start(Server::Oldest, &[("wal_level", "replica")]).await;
    let database = Database::create_on(&postgres.cluster(), "direct").await;
    let line = format!("pgoutbox run --url '{}' --create-table", database.admin_url());
    let mut relay = Relay::start_in_shell(&line);
    run_suggested_insert(&mut relay, &database).await;
    relay.wait_printed(1).await;
    assert!(relay.log().contains("ALTER SYSTEM SET wal_level = logical"), "{}", relay.log());

    // `--slot` with a broker asks for a permanent relay, which must fail instead of falling back to
    // a preview.
    let mut permanent =
        Relay::start_in_shell(&format!("{line} --slot orders --kafka {}", kafka_brokers()));
    assert_eq!(permanent.wait_exit().await.code(), Some(1));
    assert!(permanent.whole_log().contains("ALTER SYSTEM SET wal_level = logical"));

    // With `--poll`, the trial needs no logical WAL.
    let mut polling = Relay::start_in_shell(&format!("{line} --poll"));
    polling.wait_for_log(&["reading", "by polling"]).await;
    database
        .sql()
        .run("INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', 'b', 'c')")
        .await;
    polling.wait_printed(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trial_creates_its_queue_on_an_empty_rabbitmq() {
    let database = Database::create(Server::Newest, "direct").await;
    database.sql().run(OUTBOX).await;
    let rabbit = Rabbit::create(RabbitVersion::Newest, "direct");
    rabbit.allow_everything();
    let from = database.admin_url();
    let to = rabbit.relay_url();
    let mut relay =
        Relay::start_in_shell(&format!("pgoutbox run --url '{from}' --rabbitmq '{to}'"));
    relay.wait_for_log(&["reading"]).await;
    insert(&database, "sent").await;
    relay.wait_for_log(&["sent", "1 event"]).await;
    let queue = format!("outbox.event.{}", database.name());
    let mut reader = RabbitReader::new(&rabbit, &[&queue]).await;
    assert_eq!(reader.read_count(1).await.len(), 1);
    reader.close().await;
}

/// Runs the sample `INSERT` that the relay prints after it has created a table. It writes an
/// `OrderPaid` event for the order `ord-17`, with the payload `{"cents": 4200}`.
async fn run_suggested_insert(relay: &mut Relay, database: &Database) {
    let line = relay.wait_for_log(&["to try it: "]).await;
    database.sql().run(line.split_once("to try it: ").unwrap().1.trim()).await;
}

/// Inserts an event whose aggregate type is the database's name, which gives the test its own topic
/// or queue.
async fn insert(database: &Database, event_type: &str) {
    let sql = format!(
        r#"INSERT INTO shop."Events" (aggregatetype, aggregateid, type, payload)
           VALUES ('{}', 'a', '{event_type}', '1')"#,
        database.name()
    );
    database.sql().run(&sql).await;
}

fn password_in_url(url: &str) -> &str {
    let (scheme_and_login, _host) = url.split_once('@').unwrap();
    let (_scheme_and_user, password) = scheme_and_login.rsplit_once(':').unwrap();
    password
}

/// Replaces the password placeholder in a suggested command with the administrator's password.
fn with_password(line: &str, database: &Database) -> String {
    line.replace("PGPASSWORD=…", &format!("PGPASSWORD={}", password_in_url(&database.admin_url())))
}
