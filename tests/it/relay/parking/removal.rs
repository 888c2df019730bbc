//! A key's live events wait until its delivered events have left the store, so that a crash cannot repeat an old one last.

use serde_json::json;

use crate::support::{Database, Relay, Server, Settings};

on_postgres!(a_crash_before_a_removal_leaves_the_newest_event_last);

async fn a_crash_before_a_removal_leaves_the_newest_event_last(server: Server) {
    let (correct, broken) =
        tokio::join!(deliveries(server, None), deliveries(server, Some("return_early")));
    assert_eq!(correct, ["1", "1", "2"]);
    assert_eq!(broken, ["1", "2", "1"], "the test cannot see the fault");
}

/// Parks event 1, delivers it while its row cannot be deleted, writes event 2, and crashes.
async fn deliveries(server: Server, fault: Option<&'static str>) -> Vec<String> {
    let database = Database::create(server, "removal").await;
    database.create_outbox().await;
    let settings = Settings::stdout(&database).with_short_waits();
    Relay::init(&settings, &database.admin_url());
    let insert = async |n: u32| {
        let sql = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload) VALUES ('order', 'a', '{n}', '{n}')"
        );
        database.sql().run(&sql).await;
        database.wal_end().await
    };
    let unmatched = json!([{"sink": "out", "match": {"event_type": "other"}}]);
    let mut relay = Relay::streaming(&settings.clone().with("routes", unmatched)).await;
    database.wait_confirmed(insert(1).await).await;
    relay.terminate().await;

    database.sql().run(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no'; END $$;
         CREATE TRIGGER refuse BEFORE DELETE ON pgoutbox.parked FOR EACH ROW EXECUTE FUNCTION refuse()").await;
    let mut faulty = settings.clone();
    faulty.sabotage = fault;
    let mut relay = Relay::streaming(&faulty).await;
    relay.wait_printed(1).await;
    let end = insert(2).await;
    match fault {
        Some(_) => database.wait_confirmed(end).await,
        None => drop(relay.wait_status("a held event", |it| it["parked"]["waiting"] == 1).await),
    }
    let mut events = relay.wait_printed(1 + usize::from(fault.is_some())).await;
    relay.kill();

    database.sql().run("DROP TRIGGER refuse ON pgoutbox.parked").await;
    events.extend(Relay::start(&settings).wait_printed(3 - events.len()).await);
    events.iter().map(|it| it["event_type"].as_str().unwrap().to_owned()).collect()
}
