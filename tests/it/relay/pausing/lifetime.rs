//! Tests that a pause survives takeovers, restarts, reloads and resharding, and ends when it
//! expires or the database loses it.

use std::net::TcpListener;
use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;

use super::{Fixture, http_sink, is_firing, wait_received};
use crate::support::{
    Reader, Relay, Server, Topics, deduplicated_texts, free_port, kafka_brokers, wait_until,
};

on_postgres!(
    a_pause_survives_kills_and_takeovers_while_kafka_continues,
    a_relay_starts_paused_and_ready_while_the_paused_broker_is_down,
    a_start_does_not_wait_for_paused_brokers_that_never_answer,
    a_pause_covers_new_and_stopped_shards,
    reshard_finishes_after_the_resume_that_it_prints,
    a_renamed_sink_stays_paused,
    a_forgotten_pause_alerts_and_a_timed_pause_expires,
    a_pause_that_the_database_loses_ends_with_a_warning,
);

async fn a_pause_survives_kills_and_takeovers_while_kafka_continues(server: Server) {
    let topics = Topics::new(&kafka_brokers(), "pausing");
    topics.create("order", /* partitions */ 1, /* replicas */ 1, &[]).await;
    let brokers: Vec<&str> = topics.brokers().split(',').collect();
    let mut fixture = Fixture::new(server).await;
    fixture.configure("sinks.shipping", json!({"kafka": {"brokers": brokers}}));
    fixture.configure("routes.1.topic", topics.name("order"));
    let database = &fixture.database;
    let mut first = fixture.init_and_start().await;
    let mut second = Relay::start(&fixture.settings.clone().with_free_http_port());
    second.wait_state("standby").await;

    // Freeze the active instance so that it cannot acknowledge the pause, and kill it while the
    // command waits for that. The command must succeed once the standby has taken over.
    first.signal("STOP");
    let mut pause = Relay::start_command(&fixture.settings, "pause", &["--sink", "billing"]);
    let find_pause = "SELECT 1 FROM pgoutbox.relay WHERE slot LIKE '%/pause/state'";
    wait_until("the stored pause", async || database.sql().value(find_pause).await).await;
    first.kill();
    assert!(pause.wait_exit().await.success(), "{}", pause.whole_log());

    // The invoice is parked for the paused sink, while the order reaches Kafka.
    database.insert("invoice", "a", 1).await;
    database.insert("order", "b", 2).await;
    database.wait_parked([1]).await;
    let mut reader = Reader::new(&topics);
    reader.read_count(1);

    // The pause also survives a second takeover.
    let mut third = Relay::start(&fixture.settings);
    third.wait_state("standby").await;
    second.kill();
    database.insert("invoice", "a", 3).await;
    database.insert("order", "b", 4).await;
    database.wait_parked([1, 3]).await;
    reader.read_until("both orders", |records| deduplicated_texts(records).len() == 2);
    database.wait_confirmed(database.wal_end().await).await;
    fixture.assert_delivered_only_after_resume(&[1, 3]).await;
}

async fn a_relay_starts_paused_and_ready_while_the_paused_broker_is_down(server: Server) {
    let mut fixture = Fixture::new(server).await;
    fixture.init();
    let unreachable_broker = format!("127.0.0.1:{}", free_port());
    fixture.configure("sinks.billing", json!({"kafka": {"brokers": [unreachable_broker]}}));
    fixture.configure("routes.0.topic", "invoices");
    let output = fixture.run("pgoutbox pause --sink billing");
    assert!(output.contains("no relay is active"), "{output}");
    fixture.database.insert("invoice", "a", 1).await;
    fixture.database.insert("order", "b", 2).await;

    let active = Relay::streaming(&fixture.settings).await;
    wait_received(&fixture.shipping, &[2]).await;
    fixture.database.wait_parked([1]).await;

    // Both instances must report that they are ready, because a rolling update waits for that.
    let mut standby = Relay::start(&fixture.settings.clone().with_free_http_port());
    standby.wait_state("standby").await;
    for relay in [&active, &standby] {
        wait_until("readiness", async || {
            relay.get("/readyz").await.filter(|(code, _)| *code == 200)
        })
        .await;
    }
}

async fn a_start_does_not_wait_for_paused_brokers_that_never_answer(server: Server) {
    const SINKS_PER_KIND: u32 = 3;
    /// How long the start would take if the sinks of even one kind waited for their timeout of 10
    /// s.
    const CONNECT_TIMEOUTS: Duration = Duration::from_secs(10).saturating_mul(SINKS_PER_KIND);

    let mut fixture = Fixture::new(server).await;
    fixture.init();
    // The kernel accepts connections to this listener, and nobody reads them.
    let silent_broker = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent_broker.local_addr().unwrap();
    // Each kind of sink comes with its settings, and the key that names a route's destination.
    let kinds = [
        ("kafka", json!({"brokers": [address]}), "topic"),
        ("rabbitmq", json!({"url": format!("amqp://{address}")}), "exchange"),
        ("nats", json!({"servers": format!("nats://{address}")}), "subject"),
    ];
    let mut routes = vec![
        json!({"match": {"aggregate_type": "invoice"}, "sink": "billing"}),
        json!({"match": {"aggregate_type": "order"}, "sink": "shipping"}),
    ];
    for (kind, settings, destination_key) in kinds {
        for number in 1..=SINKS_PER_KIND {
            let name = format!("{kind}{number}");
            fixture.configure(&format!("sinks.{name}"), json!({kind: settings}));
            routes.push(
                json!({"match": {"aggregate_type": name}, "sink": name, destination_key: "events"}),
            );
        }
    }
    fixture.configure("routes", routes);
    // Pause every sink except `shipping`.
    fixture.run("pgoutbox pause");
    fixture.run("pgoutbox resume --sink shipping");
    fixture.database.insert("order", "a", 1).await;

    let started = Instant::now();
    let _relay = Relay::start(&fixture.settings);
    wait_received(&fixture.shipping, &[1]).await;
    assert!(started.elapsed() < CONNECT_TIMEOUTS, "{:?}", started.elapsed());
}

async fn a_pause_covers_new_and_stopped_shards(server: Server) {
    let mut fixture = Fixture::new(server).await;
    let mut unsharded = fixture.init_and_start().await;
    fixture.run("pgoutbox pause --sink billing");
    fixture.settings = fixture.settings.clone().with_shards(2);
    fixture.run(&format!("pgoutbox reshard --to 2 --url {}", fixture.database.admin_url()));
    unsharded.kill();

    let mut first = Relay::start_shard(&fixture.settings, 0);
    first.wait_state("streaming").await;
    first.wait_status("the inherited pause", |it| it["paused"][0]["sink"] == "billing").await;

    // The command does not wait for the stopped shard, which applies the change when it starts.
    let output = fixture.run("pgoutbox pause --sink billing --reason extended");
    assert!(output.contains("nothing is in flight"), "{output}");
    let mut second = Relay::start_shard(&fixture.settings, 1);
    second.wait_status("the changed pause", |it| it["paused"][0]["reason"] == "extended").await;

    fixture.database.insert("invoice", "a", 1).await;
    fixture.database.wait_parked([1]).await;
    fixture.assert_delivered_only_after_resume(&[1]).await;
}

async fn reshard_finishes_after_the_resume_that_it_prints(server: Server) {
    let mut fixture = Fixture::new(server).await;
    // The printed command must work even if the sink's name looks like an option.
    let sinks =
        json!({"-billing": http_sink(&fixture.billing), "shipping": http_sink(&fixture.shipping)});
    fixture.configure("sinks", sinks);
    fixture.configure("routes.0.sink", "-billing");
    let _relay = fixture.init_and_start().await;
    fixture.run("pgoutbox pause --sink=-billing");
    fixture.database.insert("invoice", "a", 1).await;
    fixture.database.insert("invoice", "a", 2).await;
    fixture.database.wait_parked([1, 2]).await;

    fixture.settings = fixture.settings.clone().with_shards(2);
    let url = fixture.database.admin_url();
    let plan = fixture.run(&format!("pgoutbox reshard --to 2 --url {url} --dry-run"));
    assert!(plan.contains("sink `-billing` is paused"), "{plan}");
    let mut reshard =
        Relay::start_command(&fixture.settings, "reshard", &["--to", "2", "--url", &url]);
    let line = reshard.wait_for_log(&["waiting", "sink `-billing` is paused"]).await;
    assert!(fixture.billing.requests().is_empty());

    let fix = line.split('`').find(|part| part.starts_with("pgoutbox resume")).expect(&line);
    let mut resume = Relay::start_in_shell(fix);
    assert!(resume.wait_exit().await.success(), "{}", resume.whole_log());
    assert!(reshard.wait_exit().await.success(), "{}", reshard.whole_log());
    wait_received(&fixture.billing, &[1, 2]).await;
}

async fn a_renamed_sink_stays_paused(server: Server) {
    let mut fixture = Fixture::new(server).await;
    let mut relay = fixture.init_and_start().await;
    fixture.run("pgoutbox pause --sink billing");
    fixture.database.insert("invoice", "a", 1).await;
    fixture.database.wait_parked([1]).await;

    let sinks =
        json!({"invoices": http_sink(&fixture.billing), "shipping": http_sink(&fixture.shipping)});
    fixture.configure("sinks", sinks);
    fixture.configure("routes.0.sink", "invoices");
    relay.reload(&fixture.settings);
    relay.wait_status("the new name", |it| it["paused"][0]["sink"] == "invoices").await;

    fixture.database.insert("invoice", "a", 2).await;
    fixture.database.wait_parked([1, 2]).await;
    fixture.assert_delivered_only_after_resume(&[1, 2]).await;
}

async fn a_forgotten_pause_alerts_and_a_timed_pause_expires(server: Server) {
    let mut fixture = Fixture::new(server).await;
    let rule = json!({"above": "1s", "for": "300ms", "clear_after": "300ms"});
    fixture.configure("alerts.rules", json!([{"indefinite_pause_seconds": rule}]));
    let mut relay = fixture.init_and_start().await;
    fixture.run("pgoutbox pause --sink billing");
    fixture.database.insert("invoice", "a", 1).await;
    relay.wait_status("the alert", |it| is_firing(it, "PgoutboxPauseForgotten")).await;
    assert!(fixture.billing.requests().is_empty());

    fixture.run("pgoutbox pause --sink billing --for 1s");
    wait_received(&fixture.billing, &[1]).await;
    relay.wait_status("the alert's end", |it| !is_firing(it, "PgoutboxPauseForgotten")).await;
}

async fn a_pause_that_the_database_loses_ends_with_a_warning(server: Server) {
    let fixture = Fixture::new(server).await;
    let mut relay = fixture.init_and_start().await;
    fixture.run("pgoutbox pause --sink billing");
    fixture.database.insert("invoice", "a", 1).await;
    fixture.database.wait_parked([1]).await;

    // This imitates a failover to a server that has not received the row that stores the pause.
    fixture.database.sql().run("DELETE FROM pgoutbox.relay WHERE slot LIKE '%/pause/state'").await;
    relay.wait_for_log(&["the database has lost a pause"]).await;
    wait_received(&fixture.billing, &[1]).await;
}
