//! Tests that a key's new events wait until its delivered parked events have been deleted from
//! `pgoutbox.parked`. Otherwise a crash would redeliver an old event after a newer one.

use serde_json::json;

use crate::support::{Database, Relay, Server, Settings};

on_postgres!(a_crash_before_a_removal_leaves_the_newest_event_last);

/// The sabotage `return_early` sends new events without waiting for the deletion, which proves that
/// the test can fail.
async fn a_crash_before_a_removal_leaves_the_newest_event_last(server: Server) {
    let (correct, broken) = tokio::join!(
        deliveries_around_crash(server, /* fault */ None),
        deliveries_around_crash(server, Some("return_early"))
    );
    // Both relays repeat event 1 after the crash, but only the correct one ends with the newest
    // event.
    assert_eq!(correct, ["1", "1", "2"]);
    assert_eq!(broken, ["1", "2", "1"], "the test did not detect the sabotage");
}

/// Parks event 1, delivers it while its parked row cannot be deleted, writes event 2, and kills and
/// restarts the relay. Returns the numbers of the delivered events in order. `fault` is the
/// sabotage of the relay that is killed, if any.
async fn deliveries_around_crash(server: Server, fault: Option<&'static str>) -> Vec<String> {
    let database = Database::create(server, "removal").await;
    database.create_outbox().await;
    // The relay prints its events through the sink `out`. Short waits make it park and retry within
    // seconds.
    let settings = Settings::stdout(&database).with_short_waits();
    Relay::init(&settings, &database.admin_url());
    // This commits an event whose type is its number, and returns the end of the WAL.
    let insert = async |n: u32| {
        let sql = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload) VALUES ('order', 'a', '{n}', '{n}')"
        );
        database.sql().run(&sql).await;
        database.wal_end().await
    };

    // Event 1 is parked because it matches no route.
    let unmatched = json!([{"sink": "out", "match": {"event_type": "other"}}]);
    let mut relay = Relay::streaming(&settings.clone().with("routes", unmatched)).await;
    database.wait_confirmed(insert(1).await).await;
    relay.terminate().await;

    // The next relay has a route for event 1 and delivers it, but this trigger keeps it from
    // deleting the parked row.
    database.sql().run(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no'; END $$;
         CREATE TRIGGER refuse BEFORE DELETE ON pgoutbox.parked FOR EACH ROW EXECUTE FUNCTION refuse()").await;
    let mut faulty = settings.clone();
    faulty.sabotage = fault;
    let mut relay = Relay::streaming(&faulty).await;
    relay.wait_printed(1).await;

    let end = insert(2).await;
    let printed_count = if fault.is_some() {
        // The sabotaged relay delivers and confirms event 2, whereas a correct one holds it.
        database.wait_confirmed(end).await;
        2
    } else {
        // `waiting` counts the events that are held in memory.
        relay.wait_status("a held event", |status| status["parked"]["waiting"] == 1).await;
        1
    };
    let mut events = relay.wait_printed(printed_count).await;
    relay.kill();

    database.sql().run("DROP TRIGGER refuse ON pgoutbox.parked").await;
    // There are three deliveries in total, because event 1 is delivered twice.
    let remaining = 3 - events.len();
    events.extend(Relay::start(&settings).wait_printed(remaining).await);
    events.iter().map(|it| it["event_type"].as_str().unwrap().to_owned()).collect()
}
