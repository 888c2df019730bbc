//! Tests that the relay follows renamed columns without an operator.
//!
//! The outbox starts with its key in `order_id` and a header in `region`, and its route matches on
//! `channel`. Each migration also writes events. A *deployment* is the changes between
//! `begin_deployment` and `end_deployment`, during which the fixture's `timing` has the relay
//! either running or down. `end_deployment` compares the delivered records with the expected ones,
//! and `finish` does so for the parked, scheduled and resent events.

use tokio::task::block_in_place;

use super::fixture::{Fixture, Mode, OUTBOX_COLUMNS_SQL, Timing};
use crate::admin::setup::check;
use crate::support::{
    PrivatePostgres, Relay, Server, code_spans, postgres_client, run_to_end, wait_until,
};

in_each_mode!(
    every_used_column_is_followed_with_a_warning_until_it_is_configured,
    former_columns_allows_a_name_before_its_migration,
    repeated_renames_a_new_type_and_a_rollback_are_followed,
    an_unused_column_with_the_default_name_never_becomes_the_key,
    columns_are_followed_although_streamed_rows_omit_or_reorder_others,
    a_rename_is_followed_in_a_restored_dump,
);
on_postgres!(polling_follows_its_status_column);

const OLD_NAME_WARNING: &str = "is now `";

async fn every_used_column_is_followed_with_a_warning_until_it_is_configured(mut fixture: Fixture) {
    let renames = [
        ("id", "event_no"),
        ("aggregate_type", "entity"),
        ("order_id", "job_id"),
        ("region", "zone"),
        ("channel", "medium"),
        ("type", "kind"),
        ("payload", "body"),
    ];
    fixture.start().await;
    fixture.begin_deployment().await;
    fixture.rename(&renames).await;
    // `rename` also alters the schedule table, which has no `created_at`, so this column is renamed
    // directly.
    fixture.sql.run("ALTER TABLE outbox RENAME created_at TO written_at").await;
    fixture.write_events().await;
    fixture.end_deployment().await;
    wait_until("a warning", async || status_warns_of_old_name(&fixture).then_some(())).await;

    let report = check(&fixture.settings).await;
    fixture.begin_deployment().await;
    for (old, new) in renames {
        let fix = report.expect_finding_and_get_fix(
            "warning",
            &[&format!("column `{old}`"), &format!("is now `{new}`")],
        );
        // The fix says either "add `ROLE: NEW` to the `columns` …" or "replace `OLD` with `NEW` …".
        let spans = code_spans(&fix);
        if fix.starts_with("add ") {
            fixture.paste_under("source.postgres.tables.0.columns", &spans[0]);
        } else {
            fixture.replace_in_settings(&spans[0], &spans[1]);
        }
    }
    fixture.reload().await;
    fixture.end_deployment().await;
    fixture.finish().await;

    let warnings = check(&fixture.settings).await.findings("warning");
    assert!(!warnings.concat().contains(OLD_NAME_WARNING), "{warnings:?}");
    wait_until("no warning", async || (!status_warns_of_old_name(&fixture)).then_some(())).await;
}

async fn former_columns_allows_a_name_before_its_migration(mut fixture: Fixture) {
    fixture.start().await;
    fixture.begin_deployment().await;
    fixture.replace_in_settings("order_id", "job_id");
    fixture.replace_in_settings("region", "zone");
    // Without `former_columns`, the unknown name could be a typo.
    let errors = check(&fixture.settings).await.findings("error");
    assert!(errors.concat().contains("has no column `job_id`"), "{errors:?}");
    fixture.paste_table_setting("former_columns: {job_id: order_id, zone: region}");
    fixture.reload().await;
    fixture.end_deployment().await;

    fixture.begin_deployment().await;
    fixture.rename(&[("order_id", "job_id"), ("region", "zone")]).await;
    fixture.end_deployment().await;
    fixture.finish().await;
}

/// The names `job_id` and `task_id` exist only in the middle of a deployment, so a relay that is
/// down meanwhile never finds them in the catalog. The configuration stays unchanged.
async fn repeated_renames_a_new_type_and_a_rollback_are_followed(mut fixture: Fixture) {
    fixture.start().await;
    fixture.begin_deployment().await;
    fixture.rename(&[("order_id", "job_id"), ("region", "zone")]).await;
    fixture.rename(&[("job_id", "order_id")]).await;
    fixture.end_deployment().await;

    fixture.begin_deployment().await;
    fixture.rename(&[("order_id", "task_id"), ("zone", "region")]).await;
    fixture.rename(&[("task_id", "work_id"), ("id", "event_no")]).await;
    fixture.migrate("ALTER TABLE $table ALTER work_id TYPE varchar(40)").await;
    fixture.end_deployment().await;
    fixture.finish().await;

    let errors = check(&fixture.settings).await.findings("error");
    assert!(errors.is_empty(), "an old name is only a warning: {errors:?}");
}

/// The table has an unused column `aggregate_id`, the default name of the key. One deployment
/// renames the real key to `job_id`, in the table and the settings. Older rows have no `job_id`,
/// and must still take their key from `order_id`.
async fn an_unused_column_with_the_default_name_never_becomes_the_key(mut fixture: Fixture) {
    fixture.sql.run("ALTER TABLE outbox ADD aggregate_id text DEFAULT 'unused'").await;
    fixture.paste_table_setting("order_by: [order_id]");
    fixture.start().await;

    fixture.begin_deployment().await;
    fixture.rename(&[("order_id", "job_id")]).await;
    fixture.replace_in_settings("order_id", "job_id");
    fixture.reload().await;
    fixture.end_deployment().await;
    fixture.finish().await;
}

/// Streamed rows omit three columns that precede the key `order_id`: a dropped one, a generated
/// one, and `note`, which the publication's column list leaves out. In the table's partition, the
/// key is also moved to the last position.
async fn columns_are_followed_although_streamed_rows_omit_or_reorder_others(mut fixture: Fixture) {
    let publication = fixture.database.name();
    let setup = format!(
        "DROP TABLE outbox;
         CREATE TABLE outbox (obsolete text, doubled integer GENERATED ALWAYS AS (id * 2) STORED, {OUTBOX_COLUMNS_SQL})
             PARTITION BY RANGE (id);
         ALTER TABLE outbox DROP obsolete;
         CREATE TABLE reordered (LIKE outbox INCLUDING GENERATED);
         ALTER TABLE reordered DROP order_id, ADD order_id text;
         ALTER TABLE outbox ATTACH PARTITION reordered DEFAULT;
         CREATE INDEX ON outbox (xid, seq);
         CREATE PUBLICATION {publication}
             FOR TABLE outbox (id, aggregate_type, order_id, region, channel, type, payload, created_at, seq, xid)
             WITH (publish = 'insert', publish_via_partition_root = true)"
    );
    fixture.sql.run(&setup).await;
    fixture.start().await;

    fixture.begin_deployment().await;
    fixture.rename(&[("order_id", "job_id"), ("region", "zone")]).await;
    fixture.rename(&[("job_id", "task_id")]).await;
    fixture.end_deployment().await;
    fixture.finish().await;
}

async fn a_rename_is_followed_in_a_restored_dump(mut fixture: Fixture) {
    // A dump omits a dropped column, so the later columns get other attribute numbers.
    fixture.sql.run("ALTER TABLE outbox DROP note").await;
    fixture.start().await;
    fixture.begin_deployment().await;
    fixture.rename(&[("order_id", "job_id"), ("region", "zone")]).await;
    if fixture.timing == Timing::Live {
        fixture.assert_settled().await;
        fixture.stop_relay().await;
    }

    let postgres = restore_on_new_server(&mut fixture).await;
    let admin_url = postgres.cluster().url(fixture.database.name());
    fixture.run_command(&format!("pgoutbox recover --url {admin_url}"));
    fixture.write_events().await;
    fixture.end_deployment().await;
    // These steps replace `finish`, which would reject the duplicates that the recovery sends.
    fixture.deliver_scheduled_and_parked_events().await;
    fixture.assert_resend_is_identical().await;
}

async fn polling_follows_its_status_column(server: Server) {
    let mut fixture = Fixture::new(server, Mode::Polling, Timing::Live).await;
    let setup = "ALTER TABLE outbox DROP xid, ADD sent_at timestamptz;
                 CREATE INDEX ON outbox (seq) WHERE sent_at IS NULL";
    fixture.sql.run(setup).await;
    fixture.paste_table_setting("mark: sent_at");
    fixture.start().await;

    for (timing, rename) in
        [(Timing::Live, "sent_at TO relayed_at"), (Timing::RelayDown, "relayed_at TO done_at")]
    {
        fixture.timing = timing;
        fixture.begin_deployment().await;
        fixture.sql.run(&format!("ALTER TABLE outbox RENAME {rename}")).await;
        fixture.write_events().await;
        fixture.end_deployment().await;
    }
    fixture.finish().await;
    fixture.wait_until_true("SELECT bool_and(done_at IS NOT NULL) FROM outbox").await;
}

fn status_warns_of_old_name(fixture: &Fixture) -> bool {
    let output = block_in_place(|| Relay::command(&fixture.settings, "status", &[]));
    String::from_utf8_lossy(&output.stdout).contains(OLD_NAME_WARNING)
}

/// Restores a dump of the fixture's database, and points the application and the settings at the
/// returned server.
async fn restore_on_new_server(fixture: &mut Fixture) -> PrivatePostgres {
    let postgres = PrivatePostgres::start(Server::Newest, /* settings */ &[]).await;
    let cluster = postgres.cluster();
    let name = fixture.database.name();
    let create_role = format!("CREATE ROLE {name} LOGIN REPLICATION PASSWORD 'relay'");
    cluster.connect("postgres").await.run(&create_role).await;
    cluster.connect("postgres").await.run(&format!("CREATE DATABASE {name}")).await;

    let dump = tempfile::NamedTempFile::new().unwrap();
    let source_url = fixture.database.admin_url();
    run_to_end(
        postgres_client("pg_dump").args(["--no-owner", "-d", &source_url, "-f"]).arg(dump.path()),
    );
    run_to_end(postgres_client("psql").args(["-Xqd", &cluster.url(name), "-f"]).arg(dump.path()));

    fixture.sql = cluster.connect(name).await;
    let relay_url = cluster.url_for_role(name, "relay", name);
    fixture.set("source.postgres.url", relay_url);
    postgres
}
