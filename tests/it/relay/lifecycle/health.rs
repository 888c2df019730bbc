//! Tests what the health endpoints and the status report while a relay is starting or working
//! through a backlog.

use serde_json::json;

use super::Fixture;
use crate::support::Lsn;
use crate::support::{Database, Relay, Server, Settings, wait_until};

on_postgres!(
    a_relay_that_cannot_connect_is_live_but_not_ready,
    the_confirmed_position_in_the_status_advances_during_a_backlog,
);

/// While PostgreSQL or the broker is unreachable, `/readyz` fails with the cause. `/livez`
/// succeeds, so that an orchestrator does not restart the relay.
async fn a_relay_that_cannot_connect_is_live_but_not_ready(server: Server) {
    let fixture = Fixture::new(server, /* name hint */ "early").await;
    let settings = || fixture.settings.clone().with_free_http_port();
    // Nothing listens on port 1.
    let no_server = fixture.database.relay_url_at(1);
    let no_broker = json!(["127.0.0.1:1"]);
    for (settings, cause) in [
        (settings().with("source.postgres.url", no_server), "cannot connect to `127.0.0.1` port 1"),
        (settings().with("sinks.events.kafka.brokers", no_broker), "127.0.0.1:1"),
    ] {
        let relay = Relay::start(&settings);
        wait_until(&format!("not ready since {cause}"), async || {
            let (code, body) = relay.get("/readyz").await?;
            let names_cause = body.starts_with("starting: ") && body.contains(cause);
            (code == 503 && names_cause).then_some(())
        })
        .await;
        let (liveness_code, _body) = relay.get("/livez").await.unwrap();
        assert_eq!(liveness_code, 200);
        assert_eq!(relay.state().await.as_deref(), Some("starting"));
    }
}

/// The status must be updated even though the relay always has more to read.
async fn the_confirmed_position_in_the_status_advances_during_a_backlog(server: Server) {
    const EVENTS: u32 = 100_000;
    let database = Database::create(server, "backlog").await;
    database.create_outbox().await;
    // Replace the stdout sink, which is named `out`, with one that discards its events.
    let settings = Settings::stdout(&database).with("sinks.out", json!({"null": {}}));
    Relay::init(&settings, &database.admin_url());
    let start = database.confirmed().await.unwrap();

    // Commit the backlog in transactions of ten events.
    let fill = format!(
        "DO $$ BEGIN FOR n IN 1..{} LOOP
           INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
           SELECT 'order', n, 'happened', '{{}}' FROM generate_series(1, 10);
           COMMIT;
         END LOOP; END $$",
        EVENTS / 10
    );
    database.sql().run(&fill).await;

    let relay = Relay::start(&settings);
    wait_until("the status to move", async || {
        let confirmed: Lsn = relay.status().await?["confirmed"].as_str()?.parse().ok()?;
        (confirmed > start).then_some(())
    })
    .await;
    // The position must have advanced before the whole backlog was delivered.
    let delivered =
        relay.metric("pgoutbox_events_delivered_total", /* labels */ &[]).await.unwrap();
    assert!(delivered < f64::from(EVENTS), "the position advanced only after the whole backlog");
}
