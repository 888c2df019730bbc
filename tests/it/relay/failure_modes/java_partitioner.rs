//! Tests that the relay sends each key to the same partition as Kafka's Java client does, so that a
//! key stays in one partition when both produce to a topic.

use crate::support::{Database, Reader, Relay, Server, Settings, Topics, kafka_brokers};

in_fast_suite!(keys_go_to_the_same_partitions_as_with_the_java_client);

/// Each key, with the partition that Java's murmur2 partitioner chooses for it in each of
/// [`TOPICS`].
const EXPECTED_PARTITIONS: [(&str, [i32; 3]); 7] = [
    ("ord-1001", [2, 0, 6]),
    ("ord-1002", [0, 2, 8]),
    ("ord-1003", [2, 0, 6]),
    ("cust-7", [1, 1, 1]),
    ("42", [0, 4, 4]),
    ("客-1", [3, 1, 7]),
    ("", [1, 3, 9]),
];

/// The name suffix and the partition count of each topic.
const TOPICS: [(&str, i32); 3] = [("four", 4), ("six", 6), ("twelve", 12)];

async fn keys_go_to_the_same_partitions_as_with_the_java_client(server: Server) {
    let database = Database::create(server, /* name hint */ "a18").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), /* name hint */ "a18");
    for (suffix, partitions) in TOPICS {
        topics.create(suffix, partitions, /* replicas */ 1, /* settings */ &[]).await;
    }
    let settings = Settings::new(&database, &topics);
    Relay::init(&settings, &database.admin_url());

    let _relay = Relay::streaming(&settings).await;
    for (suffix, _) in TOPICS {
        for (key, _) in EXPECTED_PARTITIONS {
            // The aggregate type selects the topic. The event's number, 1, only fills the payload.
            database.insert(suffix, key, 1).await;
        }
    }

    let mut reader = Reader::new(&topics);
    let records = reader.read_count(EXPECTED_PARTITIONS.len() * TOPICS.len());
    for (key, partitions) in EXPECTED_PARTITIONS {
        for ((suffix, _), partition) in TOPICS.into_iter().zip(partitions) {
            let topic = topics.name(suffix);
            let found: Vec<i32> = records
                .iter()
                // The empty key must arrive as an empty key, not as a null one.
                .filter(|record| {
                    record.topic == topic && record.key.as_deref() == Some(key.as_bytes())
                })
                .map(|record| record.partition)
                .collect();
            assert_eq!(found, [partition], "`{key}` in {topic}");
        }
    }
}
