//! Stored events move to the queue that a new event of their key would join.

use pgoutbox::internals::config::Config;
use pgoutbox::internals::outbox::Value;
use pgoutbox::internals::parked::{self, Catalog, Fate, ParkedEvent, TableName};

use super::{SLOT, Scene, at, parked_event};
use crate::support::Server;

on_postgres!(
    rerouting_covers_every_page_and_writes_only_changed_rows,
    tables_can_swap_names,
    a_halted_copy_takes_its_new_sink,
    a_row_is_needed_after_its_id_column_is_renamed,
);

fn table(name: &str) -> TableName {
    TableName { schema: "public".to_owned(), table: name.to_owned() }
}

/// The table and length of each queue.
async fn queues(scene: &Scene) -> Vec<String> {
    let units = parked::units(&scene.session, SLOT).await.unwrap();
    units.iter().map(|unit| format!("{} {}", unit.table, unit.events)).collect()
}

async fn rerouting_covers_every_page_and_writes_only_changed_rows(server: Server) {
    let scene = Scene::new(server).await;
    let events: Vec<_> = (0..2100).map(|n| scene.event(at(1, n), Some("a\\b"))).collect();
    scene.park(&events).await;
    let reroute = async || {
        parked::reroute(&scene.session, &scene.holder, &scene.config.postgres().unwrap())
            .await
            .unwrap();
        scene.sql().rows("SELECT DISTINCT xmin::text FROM pgoutbox.parked ORDER BY 1").await
    };
    assert_eq!(reroute().await, reroute().await);
    let sink = scene.config.sinks.iter().map(|(name, _)| name.clone()).next();
    assert_ne!(sink, events[0].sink);
    scene.park(&[ParkedEvent { sink, ..scene.event(at(2, 0), Some("a\\b")) }]).await;
    assert_eq!(queues(&scene).await, ["outbox 2101"]);
}

async fn tables_can_swap_names(server: Server) {
    let scene = Scene::new(server).await;
    let swap = [(table("outbox"), table("other")), (table("other"), table("outbox"))];
    for commit in 1..=3 {
        parked::rename_tables(&scene.session, &scene.holder, &swap).await.unwrap();
        scene.park(&[scene.event(at(commit, 0), Some("a"))]).await;
    }
    assert_eq!(queues(&scene).await, ["outbox 2", "other 1"]);
}

async fn a_halted_copy_takes_its_new_sink(server: Server) {
    let scene = Scene::new(server).await;
    let events = [0, 1].map(|n| scene.event(at(1, n), Some("a")));
    scene.park(&[ParkedEvent { fate: Fate::Halted, sink: None, ..events[0].clone() }]).await;
    scene.park(&events).await;
    assert_eq!(queues(&scene).await, ["outbox 2"]);
}

async fn a_row_is_needed_after_its_id_column_is_renamed(server: Server) {
    let scene = Scene::new(server).await;
    scene.sql().run("CREATE TABLE renamed AS SELECT unnest(ARRAY['a  ', 'b  ']) AS event_id").await;
    // An event's ID can be formatted differently from its column's value.
    let row = scene.row(
        "public",
        "outbox",
        &["id", "payload"],
        [Value::Text(b"a  "), Value::Omitted(5000)],
    );
    scene.park(&[ParkedEvent { fate: Fate::Dead, ..parked_event(at(1, 0), row, "a", None) }]).await;
    let text =
        "source: {postgres: {url: x, tables: [{table: public.renamed, columns: {id: event_id}}]}}";
    let source = Config::parse(text, None, &|_| None).unwrap().postgres().unwrap().source;
    let rows = Catalog::table(&scene.session, &source, &source.tables[0]).await.unwrap().unwrap();
    let sql = format!("SELECT * FROM renamed WHERE event_id IN ({})", parked::needed_rows(&rows));
    assert_eq!(scene.sql().rows(&sql).await, [[Some("a  ".to_owned())]]);
}
