//! Tests the *inbox*, a table with which a consumer handles each message only once.
//!
//! `pgoutbox init --inbox` creates it, and `pgoutbox.claim(consumer, message_id)` returns true for
//! a new message. These tests also run the examples on the manual's page `docs/inbox.md`.

use std::process::{Command, Output};

use regex::{Captures, Regex};
use serde_json::json;
use tokio_postgres::{Client, Error};

use crate::common::binary;
use crate::common::read_repo_file;
use crate::support::{
    Cluster, Database, PrivatePostgres, Relay, Server, Settings, Sql, run_to_end, wait_until,
};

in_fast_suite!(a_service_gets_its_inbox_from_an_administrator);
on_postgres!(the_documented_queries_report_when_a_row_is_visible);
on_each_postgres!(the_documented_consumers_handle_each_message_once);

/// The languages in which the manual shows a consumer, named as in its code blocks.
const LANGUAGES: [&str; 6] = ["python", "java", "go", "csharp", "js", "rust"];

/// Runs `pgoutbox init --inbox` with `arguments`, asserts that it succeeds, and returns its output.
pub(crate) fn create_inbox(arguments: &[&str]) -> String {
    run_to_end(&mut init_inbox_command(arguments))
}

fn init_inbox_command(arguments: &[&str]) -> Command {
    let mut command = Command::new(binary::program());
    command.args(["init", "--inbox"]).args(arguments);
    command
}

/// The service's role may not create the inbox, so the error names the command that an
/// administrator must run.
async fn a_service_gets_its_inbox_from_an_administrator(server: Server) {
    let database = Database::create(server, "inbox").await;
    // The fixture's unprivileged relay role, which has the database's name, plays the consuming
    // service.
    let service_url = database.relay_url();
    let admin_url = database.admin_url();
    let Output { status, stderr, .. } =
        init_inbox_command(&["--url", &service_url]).output().unwrap();
    let error = String::from_utf8(stderr).unwrap();
    let role = database.name();
    let fix = format!("`pgoutbox init --inbox --url ADMIN --role {role}`");
    assert!(status.code() == Some(1) && error.contains(&fix), "{error}");

    // Run the command twice, and then the script that `--print` gives, to show that both are
    // idempotent.
    let outputs = [0, 1].map(|_| create_inbox(&["--url", &admin_url, "--role", role]));
    assert!(outputs[0].starts_with("created") && outputs[1].starts_with("exists"), "{outputs:?}");
    let script = create_inbox(&["--print", "--role", role]);
    assert!(script.contains("CREATE TABLE") && script.contains("GRANT"), "{script}");
    database.sql().run(&script).await;

    // The service can claim a message once, and again after the inbox has been cleaned.
    let sql = Cluster::new(&service_url).connect(role).await;
    for is_new in ["t", "f"] {
        assert_eq!(sql.value("SELECT pgoutbox.claim('billing', 'm')").await.unwrap(), is_new);
    }
    sql.run("CALL pgoutbox.clean_inbox('0 days')").await;
    assert_eq!(sql.value("SELECT pgoutbox.claim('billing', 'm')").await.unwrap(), "t");
}

/// Each example receives its message twice, and must add 7 cents to the account only once.
async fn the_documented_consumers_handle_each_message_once(server: Server) {
    let database = Database::create(server, "page").await;
    create_inbox(&["--url", &database.admin_url()]);
    let sql = database.sql();
    sql.run(
        "CREATE TABLE account (id text PRIMARY KEY, balance bigint); INSERT INTO account VALUES ('a', 0);
         CREATE TABLE inbox_messages (message_id text PRIMARY KEY, message_type text)",
    )
    .await;

    // Each language's example has two SQL statements: one claims a message ID, and one adds an
    // amount to an account. Run them twice, with the language as the message ID.
    let page = read_repo_file("docs/inbox.md");
    for (n, language) in LANGUAGES.into_iter().enumerate() {
        let code = fenced_code_blocks(&page, language).concat();
        let [claim, work] = &*sql_statements(&code) else { panic!("{language}: {code}") };
        for _ in 0..2 {
            sql.run("BEGIN").await;
            if sql.value(&bind_parameters(claim, &[language])).await.unwrap() == "t" {
                sql.run(&bind_parameters(work, &["7", "a"])).await;
            }
            sql.run("COMMIT").await;
        }
        let balance = sql.value("SELECT balance FROM account").await.unwrap();
        assert_eq!(balance, (7 * (n + 1)).to_string(), "{language}");
    }

    // This file has a copy of the Rust example, `handle`. Running it handles one more message, in
    // addition to the one per language.
    let [code] = fenced_code_blocks(&page, "rust")[..] else { panic!("one block of Rust") };
    assert!(include_str!("inbox.rs").contains(code), "the manual's example differs from `handle`");
    let mut client = database.connect().await;
    for _ in 0..2 {
        handle(client.client(), "compiled", "a", 7).await.unwrap();
    }
    let balance = sql.value("SELECT balance FROM account").await.unwrap();
    assert_eq!(balance, (7 * (LANGUAGES.len() + 1)).to_string());

    // The manual's SQL blocks must run too. The lower bound on their number proves that the search
    // has found them.
    let sql_blocks = fenced_code_blocks(&page, "sql");
    assert!(sql_blocks.len() >= 4, "{sql_blocks:?}");
    for block in sql_blocks {
        sql.run(block).await;
    }
    // `pgoutbox.claim` counts duplicates in this sequence, and every message was received twice.
    let count_duplicates = "SELECT pg_sequence_last_value('pgoutbox.inbox_duplicates')";
    assert_eq!(sql.value(count_duplicates).await.unwrap(), (LANGUAGES.len() + 1).to_string());
}

/// This is a verbatim copy of the manual's Rust example, which proves that the example compiles and
/// runs.
async fn handle(
    client: &mut Client,
    message_id: &str,
    account: &str,
    cents: i64,
) -> Result<(), Error> {
    let transaction = client.transaction().await?;
    let claim = "SELECT pgoutbox.claim('billing', $1)";
    if transaction.query_one(claim, &[&message_id]).await?.get(0) {
        let work = "UPDATE account SET balance = balance + $1 WHERE id = $2";
        transaction.execute(work, &[&cents, &account]).await?;
    }
    transaction.commit().await
}

fn fenced_code_blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let begin = format!("```{language}\n");
    page.split(&begin).skip(1).map(|rest| rest.split("```").next().unwrap()).collect()
}

/// Returns the `SELECT` and `UPDATE` statements among the string literals in `code`.
fn sql_statements(code: &str) -> Vec<String> {
    let text = Regex::new(r#""((?:SELECT|UPDATE) [^"]*)""#).unwrap();
    text.captures_iter(code).map(|found| found[1].to_owned()).collect()
}

/// Replaces the placeholders in `statement` (`%s`, `?` or `$1`) with the quoted `values`, in order.
fn bind_parameters(statement: &str, values: &[&str]) -> String {
    let parameter = Regex::new(r"%s|\?|\$\d").unwrap();
    assert_eq!(parameter.find_iter(statement).count(), values.len(), "{statement}");
    let mut values = values.iter();
    parameter
        .replace_all(statement, |_: &Captures<'_>| format!("'{}'", values.next().unwrap()))
        .into_owned()
}

/// A consumer can receive an event before a lagging standby has its row. The manual has a query for
/// the primary and one for a standby, which say whether the row is visible yet.
async fn the_documented_queries_report_when_a_row_is_visible(server: Server) {
    let postgres = PrivatePostgres::start(server, &[]).await;
    let database = Database::create_on(&postgres.cluster(), "early").await;
    let headers = json!({"lsn": "${@lsn}", "xid": "${xid}"});
    let settings =
        Settings::stdout(&database).with("routes", json!([{"sink": "out", "headers": headers}]));
    let init =
        Relay::command(&settings, "init", &["--create-table", "--url", &database.admin_url()]);
    assert!(init.status.success());
    let standby = postgres.start_standby(&[]).await;
    let mut relay = Relay::streaming(&settings).await;
    let sql = database.sql();
    let standby_sql = standby.cluster().connect(database.name()).await;

    // On the primary, an open transaction stands in for a commit that is not visible yet.
    let writer = database.connect().await;
    writer.run("BEGIN").await;
    let returned = writer.rows(&format!("{INSERT} RETURNING id, xid")).await.remove(0);
    let early_event = json!({"id": returned[0], "headers": {"lsn": "0/0", "xid": returned[1]}});
    assert_eq!(visibility_and_row_count(sql, "the primary", &early_event).await, ["f", "0"]);

    writer.run("COMMIT").await;
    let event = relay.wait_printed(1).await.remove(0);
    wait_until("the query to report the row as visible", async || {
        let [is_visible, rows] = visibility_and_row_count(sql, "the primary", &event).await;
        (is_visible == "t").then(|| assert_eq!(rows, "1"))
    })
    .await;

    // On the standby, replay is paused before the next event is written.
    standby_sql.run("SELECT pg_wal_replay_pause()").await;
    let paused = "SELECT pg_get_wal_replay_pause_state()";
    wait_until("the standby to pause", async || {
        (standby_sql.value(paused).await? == "paused").then_some(())
    })
    .await;
    let printed = relay.printed().len();
    sql.run(INSERT).await;
    let event = relay.wait_printed(printed + 1).await.pop().unwrap();
    assert_eq!(visibility_and_row_count(&standby_sql, "a standby", &event).await, ["f", "0"]);

    standby_sql.run("SELECT pg_wal_replay_resume()").await;
    wait_until("the query to report the row as visible", async || {
        let [is_visible, rows] = visibility_and_row_count(&standby_sql, "a standby", &event).await;
        (is_visible == "t").then(|| assert_eq!(rows, "1"))
    })
    .await;
}

const INSERT: &str = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
                      VALUES ('order', 'a', 'OrderPaid', '{}')";

/// Runs the manual's visibility query for `event`. The manual has a Markdown table with one query
/// per `server_kind`, in backticks and with the placeholders `$lsn` and `$xid`. Returns the result
/// (`t` or `f`), and the number of visible outbox rows with the event's ID.
async fn visibility_and_row_count(
    sql: &Sql,
    server_kind: &str,
    event: &serde_json::Value,
) -> [String; 2] {
    let page = read_repo_file("docs/inbox.md");
    let row = page.lines().find(|line| line.starts_with(&format!("| {server_kind} |"))).unwrap();
    let mut visibility_query = row.split('`').nth(1).unwrap().to_owned();
    for name in ["lsn", "xid"] {
        let value = event["headers"][name].as_str().unwrap();
        visibility_query = visibility_query.replace(&format!("${name}"), value);
    }
    let rows =
        format!("SELECT count(*) FROM outbox WHERE id = '{}'", event["id"].as_str().unwrap());
    // The rows are counted second, because the row must be visible once the query has said so.
    let is_visible = sql.value(&visibility_query).await.unwrap();
    [is_visible, sql.value(&rows).await.unwrap()]
}
