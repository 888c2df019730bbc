//! Tests that retention and `resend` allow for a `timestamp` column that holds local time.

use super::{clean, database_with_outbox, with_retention};
use crate::support::{Relay, Server, Settings, wait_until};

on_postgres!(
    a_local_time_west_of_utc_does_not_expire_a_row_early,
    a_resend_selects_a_period_in_utc_and_in_local_time
);

async fn a_local_time_west_of_utc_does_not_expire_a_row_early(server: Server) {
    let database = database_with_outbox(server, "west").await;
    let sql = database.sql();
    sql.run("ALTER TABLE outbox ALTER created_at TYPE timestamp").await;
    let settings = with_retention(Settings::stdout(&database));
    Relay::init(&settings, &database.admin_url());
    let _relay = Relay::streaming(&settings).await;

    // The application's zone is its own, so the database's settings do not reveal it.
    sql.run(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, created_at)
         VALUES ('order', 'new', 'happened', '{}', now() AT TIME ZONE 'Pacific/Pago_Pago'),
                ('order', 'old', 'happened', '{}', now() - interval '2 days')",
    )
    .await;
    let remaining = wait_until("the old row to be deleted", async || {
        clean(&settings, &[]);
        let query = "SELECT coalesce(string_agg(aggregate_id, ','), '') FROM outbox";
        sql.value(query).await.filter(|keys| !keys.contains("old"))
    })
    .await;
    assert_eq!(remaining, "new");
}

async fn a_resend_selects_a_period_in_utc_and_in_local_time(server: Server) {
    let database = database_with_outbox(server, "period").await;
    let sql = database.sql();
    sql.run("ALTER TABLE outbox ALTER created_at TYPE timestamp, ADD seq bigserial").await;
    let name = database.name();
    sql.run(&format!("ALTER DATABASE {name} SET timezone = 'America/Los_Angeles'")).await;
    let settings = Settings::stdout(&database);
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, created_at)
                  SELECT 'order', key, 'happened', '{}', written::timestamp
                  FROM (VALUES ('local', '2026-01-01 04:30'), ('between', '2026-01-01 08:00'),
                               ('utc', '2026-01-01 12:30'), ('repeated', '2025-11-02 01:10'))
                       AS row (key, written)";
    sql.run(insert).await;
    database.wait_confirmed(database.wal_end().await).await;

    let mut printed = relay.wait_printed(4).await.len();
    let mut resent_keys = async |since: &str, until: &str| {
        let line = format!("pgoutbox resend --since {since} --until {until}");
        let output = Relay::run_command_line(&settings, &line);
        // A later event shows that the test has read all output of the resend.
        database.insert("order", "last", 0).await;
        let events = wait_until(&format!("the events of {output}"), async || {
            let events = relay.printed().split_off(printed);
            (events.last()?["key"] == "last").then_some(events)
        })
        .await;
        printed += events.len();
        Vec::from_iter(events.iter().map(|event| event["key"].as_str().unwrap().to_owned()))
    };

    let keys = resent_keys("2026-01-01T12:00:00Z", "2026-01-01T13:00:00Z").await;
    assert_eq!(keys, ["local", "utc", "last"]);
    // This period begins at 01:30 local time. The clocks then go back, and it ends at 01:20.
    let keys = resent_keys("2025-11-02T08:30:00Z", "2025-11-02T09:20:00Z").await;
    assert_eq!(keys, ["repeated", "last"]);
}
