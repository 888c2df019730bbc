//! Tests that a resend waits until queries see every transaction whose events may have been
//! delivered, and for no others.
//!
//! A commit that is still waiting for a synchronous standby may have been delivered, for example by
//! an earlier release, although queries cannot see its rows yet. A resend that read the table at
//! that time would miss the newest event, so consumers would receive an older event of the key
//! last.

use serde_json::Value;

use super::{resend, wait_resend_done};
use crate::support::{Database, Relay, Server, Settings};
use crate::support::{PrivatePostgres, wait_until};

on_postgres!(a_resend_completes_after_a_row_with_a_future_xid);
on_postgres!(a_resend_reports_a_missing_standby_and_can_be_canceled);
on_each_postgres!(a_resend_after_a_restart_waits_for_a_commit_that_was_delivered_before);

const INSERT: &str = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
                      VALUES ('order', 'a', 'placed', '{}')";

/// The rows of a restored dump have the transaction IDs of another server. A resend must not wait
/// for those transactions.
async fn a_resend_completes_after_a_row_with_a_future_xid(server: Server) {
    let database = Database::create(server, "future").await;
    database.create_outbox().await;
    let sql = database.sql();
    sql.run("ALTER TABLE outbox ADD seq bigserial, ADD xid xid8 DEFAULT pg_current_xact_id()")
        .await;
    sql.run(INSERT).await;
    // Give the row a transaction ID that this server will not reach during the test.
    sql.run("UPDATE outbox SET xid = (xid::text::bigint + 100000000)::text::xid8").await;
    // The relay polls the table, and `--existing send` makes it deliver the row that was written
    // before `init`.
    let settings = Settings::stdout(&database).with("source.postgres.mode", "table");
    let arguments = ["--existing", "send", "--url", &database.admin_url()];
    let init = Relay::command(&settings, "init", &arguments);
    assert!(init.status.success(), "{init:?}");
    let mut relay = Relay::streaming(&settings).await;
    relay.wait_printed(1).await;

    resend(&settings, &["--all", "--no-wait"]);

    wait_resend_done(&database).await;
    let printed = relay.wait_printed(2).await;
    // The second printed event is the resent copy of the first.
    assert_eq!(ids(&printed[1..]), ids(&printed[..1]));
}

async fn a_resend_reports_a_missing_standby_and_can_be_canceled(server: Server) {
    let postgres = PrivatePostgres::start(server, /* settings */ &[]).await;
    let database = Database::create_on(&postgres.cluster(), "standby").await;
    database.create_outbox().await;
    let sql = database.sql();
    sql.run("ALTER TABLE outbox ADD seq bigserial").await;
    let settings = Settings::stdout(&database).with_short_waits();
    Relay::init(&settings, &database.admin_url());
    let mut relay = start_relay_that_sends_waiting_commits(&settings).await;
    sql.run(INSERT).await;
    let visible_rows = write_until_a_commit_waits(&database).await;
    // The relay also delivers the one row whose commit is waiting.
    let originals = relay.wait_printed(visible_rows + 1).await;

    resend(&settings, &["--all", "--no-wait"]);
    wait_until_resend_reports_the_standby(&database).await;
    resend(&settings, &["--cancel", "--no-wait"]);
    wait_resend_done(&database).await;
    assert_eq!(relay.printed().len(), originals.len(), "rows were resent without the newest one");

    // Without a synchronous standby, the waiting commit completes. A resend then repeats every
    // event, in the original order.
    sql.alter_system("synchronous_standby_names", "").await;
    resend(&settings, &["--all"]);
    let printed = relay.wait_printed(2 * originals.len()).await;
    assert_eq!(ids(&printed[originals.len()..]), ids(&originals));
}

async fn a_resend_after_a_restart_waits_for_a_commit_that_was_delivered_before(server: Server) {
    let postgres = PrivatePostgres::start(server, &[]).await;
    let database = Database::create_on(&postgres.cluster(), "restart").await;
    database.create_outbox().await;
    let sql = database.sql();
    sql.run("ALTER TABLE outbox ADD seq bigserial; CREATE TABLE unrelated (n int)").await;
    let settings = Settings::stdout(&database).with_short_waits();
    Relay::init(&settings, &database.admin_url());
    let mut first = start_relay_that_sends_waiting_commits(&settings).await;
    sql.run(INSERT).await;
    let visible_rows = write_until_a_commit_waits(&database).await;
    // The relay also delivers the one row whose commit is waiting.
    let originals = first.wait_printed(visible_rows + 1).await;
    // Wait until the slot has passed the waiting commit, so that the second relay never sees that
    // commit in its stream.
    database.wait_confirmed(database.wal_end().await).await;
    assert!(first.terminate().await.success());

    // This transaction stays open, and must not delay the resend.
    let other_writer = database.connect().await;
    other_writer.run("BEGIN; INSERT INTO unrelated VALUES (1)").await;
    let mut second = Relay::streaming(&settings).await;
    resend(&settings, &["--all", "--no-wait"]);
    wait_until_resend_reports_the_standby(&database).await;
    assert!(second.printed().is_empty(), "rows were resent without the newest one");

    sql.alter_system("synchronous_standby_names", "").await;
    wait_resend_done(&database).await;
    assert_eq!(ids(&second.wait_printed(originals.len()).await), ids(&originals));
}

/// Starts a relay that, like an earlier release, does not wait for synchronous standbys.
async fn start_relay_that_sends_waiting_commits(settings: &Settings) -> Relay {
    let environment = [("PGOUTBOX_SABOTAGE", "send_invisible_commits")];
    let mut relay = Relay::start_with(settings, /* arguments */ &[], &environment);
    relay.wait_state("streaming").await;
    relay
}

/// Waits until the resend's stored progress gives the synchronous standby as its reason for
/// waiting.
async fn wait_until_resend_reports_the_standby(database: &Database) {
    let query = "SELECT max(resend->>'waits') FROM pgoutbox.relay";
    wait_until("the resend to report its wait", async || {
        let reason = database.sql().value(query).await?;
        reason.contains("synchronous standby").then_some(())
    })
    .await;
}

/// Configures a synchronous standby that does not exist, and inserts rows until that takes effect
/// and a commit blocks. Returns the number of visible rows, which excludes the blocked one.
async fn write_until_a_commit_waits(database: &Database) -> usize {
    let sql = database.sql();
    let writer = database.connect().await;
    sql.alter_system("synchronous_standby_names", "nobody").await;
    let writing = tokio::spawn(async move {
        loop {
            writer.run(INSERT).await;
        }
    });
    let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query LIKE 'INSERT INTO outbox%'";
    wait_until("a commit to wait", async || (sql.value(waiting).await? == "1").then_some(())).await;
    writing.abort();
    sql.value("SELECT count(*) FROM outbox").await.unwrap().parse().unwrap()
}

fn ids(events: &[Value]) -> Vec<&str> {
    events.iter().map(|event| event["id"].as_str().unwrap()).collect()
}
