//! A05, a gap in the numbers: a row with a low number is committed after one with a high number, while the table is polled.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use crate::checker::{Workload, judge_topics, read_all};
use crate::postgres::polling::PolledOutbox;
use crate::support::{Reader, Record, Relay, Server, Sql, first_texts, sized};

on_postgres!(a05_poll_gap, a05_many_writers);

/// A row that is committed late is sent as soon as it is there, and holds nobody up until then; one that is rolled back never
/// is.
async fn a05_poll_gap(server: Server) {
    let outbox = PolledOutbox::create(server, "a05").await;
    let mut relay = Relay::streaming(&outbox.settings).await;
    let mut reader = Reader::new(&outbox.topics);
    for (turn, end) in ["COMMIT", "ROLLBACK"].into_iter().enumerate() {
        let first = u32::try_from(turn * 10).unwrap();
        let late = outbox.database.connect().await;
        late.run("BEGIN").await;
        late.run(&insert(first)).await;
        outbox.database.insert("order", "b", first + 1).await;
        reader.read_until("the row that was committed first", |all| {
            first_texts(all).contains(&&*text(first + 1))
        });
        late.run(end).await;
        outbox.database.insert("order", "c", first + 2).await;
        reader.read_until("the last row", |all| first_texts(all).contains(&&*text(first + 2)));
    }
    assert!(relay.terminate().await.success());
    let sent = reader.read_to_end();
    assert_eq!(sent.len(), 5, "nothing is sent twice");
    let texts: HashSet<_> = first_texts(sent).into_iter().map(str::to_owned).collect();
    assert_eq!(texts, [0, 1, 2, 11, 12].map(text).into());
}

/// Of many writers that commit out of order, nothing is missing, and each key has its order.
async fn a05_many_writers(server: Server) {
    let outbox = PolledOutbox::create(server, "a05w").await;
    let _relay = Relay::streaming(&outbox.settings).await;
    let writers = sized(40, 200);
    let workload = Workload {
        writers,
        aggregates: writers,
        transactions: usize::MAX,
        rows: 1..=3,
        pace: Some(Duration::from_millis(100)),
        ..Workload::default()
    };
    let load = workload.start(&outbox.database).await;
    tokio::time::sleep(Duration::from_secs(sized(5, 60))).await;
    let history = load.stop().await;
    let mut reader = Reader::new(&outbox.topics);
    let records = read_all(&history, &mut reader);
    judge_topics(&history, records, &outbox.topics).assert_clean();
    assert_eq!(records.len(), history.len(), "nothing is sent twice");
    let late = late(outbox.database.sql(), records).await;
    eprintln!("{late} of {} events were committed after later ones had been sent", records.len());
    assert!(late > 0);
}

/// How many of the rows came after one that was inserted later.
async fn late(sql: &Sql, records: &[Record]) -> usize {
    let rows = sql.rows("SELECT id, seq FROM outbox").await.into_iter();
    let places: HashMap<_, i64> =
        rows.map(|row| (row[0].clone(), row[1].as_ref().unwrap().parse().unwrap())).collect();
    let mut reached = HashMap::new();
    let is_late = records.iter().filter(|record| {
        let place = places[&record.header("id").map(str::to_owned)];
        let reached = reached.entry((&record.topic, record.partition)).or_insert(place);
        *reached = place.max(*reached);
        place < *reached
    });
    is_late.count()
}

fn insert(n: u32) -> String {
    format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
         VALUES ('order', 'a', 'happened', '{{\"n\": {n}}}')"
    )
}

fn text(n: u32) -> String {
    format!("{{\"n\": {n}}}")
}
