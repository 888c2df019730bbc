//! The consumers' inbox: `pgoutbox init --inbox`, and what docs/inbox.md tells people to type.

use std::process::{Command, Output};

use regex::{Captures, Regex};
use serde_json::json;
use tokio_postgres::{Client, Error};

use crate::release::deploy::read;
use crate::support::{
    Cluster, Database, PrivatePostgres, Relay, Server, Settings, Sql, run_to_end, wait_until,
};

quick!(a_service_gets_its_inbox_from_an_administrator);
on_postgres!(the_page_says_when_an_event_can_be_read_where_it_was_written);
on_each_postgres!(the_sql_of_the_page_handles_each_message_once);

const LANGUAGES: [&str; 6] = ["python", "java", "go", "csharp", "js", "rust"];

/// `pgoutbox init --inbox` with these arguments, which must succeed; gives what it prints.
pub(crate) fn create_inbox(arguments: &[&str]) -> String {
    run_to_end(&mut init(arguments))
}

fn init(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pgoutbox"));
    command.args(["init", "--inbox"]).args(arguments);
    command
}

/// The service's role owns nothing, and is told what to do about that.
async fn a_service_gets_its_inbox_from_an_administrator(server: Server) {
    let database = Database::create(server, "inbox").await;
    let own = database.relay_url();
    let admin = database.admin_url();
    let Output { status, stderr, .. } = init(&["--url", &own]).output().unwrap();
    let error = String::from_utf8(stderr).unwrap();
    let role = database.name();
    let fix = format!("`pgoutbox init --inbox --url ADMIN --role {role}`");
    assert!(status.code() == Some(1) && error.contains(&fix), "{error}");
    let said = [0, 1].map(|_| create_inbox(&["--url", &admin, "--role", role]));
    assert!(said[0].starts_with("created") && said[1].starts_with("exists"), "{said:?}");
    // As the service itself.
    let script = create_inbox(&["--print", "--role", role]);
    assert!(script.contains("CREATE TABLE") && script.contains("GRANT"), "{script}");
    database.sql().run(&script).await;
    let sql = Cluster::new(&own).connect(role).await;
    for is_new in ["t", "f"] {
        assert_eq!(sql.value("SELECT pgoutbox.claim('billing', 'm')").await.unwrap(), is_new);
    }
    sql.run("CALL pgoutbox.clean_inbox('0 days')").await;
    assert_eq!(sql.value("SELECT pgoutbox.claim('billing', 'm')").await.unwrap(), "t");
}

/// Each language's statements, in their order, do what the text around them says.
async fn the_sql_of_the_page_handles_each_message_once(server: Server) {
    let database = Database::create(server, "page").await;
    create_inbox(&["--url", &database.admin_url()]);
    let sql = database.sql();
    sql.run(
        "CREATE TABLE account (id text PRIMARY KEY, balance bigint); INSERT INTO account VALUES ('a', 0);
         CREATE TABLE inbox_messages (message_id text PRIMARY KEY, message_type text)",
    )
    .await;
    let page = read("docs/inbox.md");
    for (n, language) in LANGUAGES.into_iter().enumerate() {
        let code = blocks(&page, language).concat();
        let [claim, work] = &*statements(&code) else { panic!("{language}: {code}") };
        for _ in 0..2 {
            sql.run("BEGIN").await;
            if sql.value(&filled(claim, &[language])).await.unwrap() == "t" {
                sql.run(&filled(work, &["7", "a"])).await;
            }
            sql.run("COMMIT").await;
        }
        let balance = sql.value("SELECT balance FROM account").await.unwrap();
        assert_eq!(balance, (7 * (n + 1)).to_string(), "{language}");
    }
    let [code] = blocks(&page, "rust")[..] else { panic!("one block of Rust") };
    assert!(include_str!("inbox.rs").contains(code), "the page has other code than this file");
    let mut client = database.connect().await;
    for _ in 0..2 {
        handle(client.client(), "compiled", "a", 7).await.unwrap();
    }
    let balance = sql.value("SELECT balance FROM account").await.unwrap();
    assert_eq!(balance, (7 * (LANGUAGES.len() + 1)).to_string());
    let others = blocks(&page, "sql");
    assert!(others.len() >= 4, "{others:?}");
    for block in others {
        sql.run(block).await;
    }
    let counted = "SELECT pg_sequence_last_value('pgoutbox.inbox_duplicates')";
    assert_eq!(sql.value(counted).await.unwrap(), (LANGUAGES.len() + 1).to_string());
}

/// The page's own code, which so compiles and runs.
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

fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let begin = format!("```{language}\n");
    page.split(&begin).skip(1).map(|rest| rest.split("```").next().unwrap()).collect()
}

/// The texts in the code that are SQL, but for those that only begin or end a transaction.
fn statements(code: &str) -> Vec<String> {
    let text = Regex::new(r#""((?:SELECT|UPDATE) [^"]*)""#).unwrap();
    text.captures_iter(code).map(|found| found[1].to_owned()).collect()
}

/// The statement with values in place of its parameters, whichever way they are written.
fn filled(statement: &str, values: &[&str]) -> String {
    let parameter = Regex::new(r"%s|\?|\$\d").unwrap();
    assert_eq!(parameter.find_iter(statement).count(), values.len(), "{statement}");
    let mut values = values.iter();
    parameter
        .replace_all(statement, |_: &Captures<'_>| format!("'{}'", values.next().unwrap()))
        .into_owned()
}

/// A commit that waits for a synchronous standby has reached the consumer already, and nobody sees its rows; then the same
/// on a standby that is behind.
async fn the_page_says_when_an_event_can_be_read_where_it_was_written(server: Server) {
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
    let there = standby.cluster().connect(database.name()).await;

    sql.set("synchronous_standby_names", "nobody").await;
    // The server takes a moment to wait for it.
    let writer = database.cluster().connect(database.name()).await;
    let writing = tokio::spawn(async move {
        loop {
            writer.run(INSERT).await;
        }
    });
    let waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    wait_until("a commit to wait", async || (sql.value(waits).await? == "1").then_some(())).await;
    let visible = sql.value("SELECT count(*) FROM outbox").await.unwrap().parse::<usize>().unwrap();
    let event = relay.wait_printed(visible + 1).await.pop().unwrap();
    assert_eq!(asked(sql, "the primary", &event).await, ["f", "0"]);
    writing.abort();
    sql.set("synchronous_standby_names", "").await;
    wait_until("the rule to hold", async || {
        let [is_there, rows] = asked(sql, "the primary", &event).await;
        (is_there == "t").then(|| assert_eq!(rows, "1"))
    })
    .await;

    there.run("SELECT pg_wal_replay_pause()").await;
    let paused = "SELECT pg_get_wal_replay_pause_state()";
    wait_until("the standby to pause", async || {
        (there.value(paused).await? == "paused").then_some(())
    })
    .await;
    let printed = relay.printed().len();
    sql.run(INSERT).await;
    let event = relay.wait_printed(printed + 1).await.pop().unwrap();
    assert_eq!(asked(&there, "a standby", &event).await, ["f", "0"]);
    there.run("SELECT pg_wal_replay_resume()").await;
    wait_until("the rule to hold", async || {
        let [is_there, rows] = asked(&there, "a standby", &event).await;
        (is_there == "t").then(|| assert_eq!(rows, "1"))
    })
    .await;
}

const INSERT: &str = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
                      VALUES ('order', 'a', 'OrderPaid', '{}')";

/// What the page's question for this kind of server gives, and then how many rows with the event's id there are.
async fn asked(sql: &Sql, from: &str, event: &serde_json::Value) -> [String; 2] {
    let page = read("docs/inbox.md");
    let row = page.lines().find(|line| line.starts_with(&format!("| {from} |"))).unwrap();
    let mut question = row.split('`').nth(1).unwrap().to_owned();
    for name in ["lsn", "xid"] {
        let value = event["headers"][name].as_str().unwrap();
        question = question.replace(&format!("${name}"), value);
    }
    let rows =
        format!("SELECT count(*) FROM outbox WHERE id = '{}'", event["id"].as_str().unwrap());
    // In this order: the row must be there once the answer is yes.
    let is_there = sql.value(&question).await.unwrap();
    [is_there, sql.value(&rows).await.unwrap()]
}
