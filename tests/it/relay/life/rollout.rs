//! Tests relays that replace one another as the pods of a Kubernetes Deployment do. A new relay must pass the probes of
//! the Helm chart before an old one is stopped.

use serde_json::json;
use tokio::time::{Instant, interval};

use super::Scene;
use crate::checker::{Workload, judge_topics, read_all};
use crate::release::deploy::helm::Probe;
use crate::support::{
    Database, PrivateKafka, Proxy, Reader, Relay, Server, Settings, Topics, next_move, wait_until,
};

on_postgres!(
    a_rollout_under_load_loses_nothing,
    a_relay_whose_node_is_lost_is_replaced,
    a_wrong_configuration_never_gets_ready_and_the_old_relay_goes_on,
    a_missing_topic_keeps_a_new_relay_from_getting_ready,
);

/// Two replicas are replaced as with `maxSurge: 1` and `maxUnavailable: 0`, starting with the one that is streaming.
async fn a_rollout_under_load_loses_nothing(server: Server) {
    let fixture = Scene::new(server, "rollout").await;
    let mut pods = vec![started(&fixture.settings).await, started(&fixture.settings).await];
    let load = Workload::endless().start(&fixture.database).await;
    let mut reader = Reader::new(&fixture.topics);

    for _ in 0..2 {
        reader.read_count(reader.records().len() + 100);
        let new = started(&fixture.settings).await;
        assert_eq!(new.state().await.as_deref(), Some("standby"));
        pods.push(new);
        assert!(pods.remove(0).terminate().await.success());
        taken_over(&pods).await;
    }

    reader.read_count(reader.records().len() + 100);
    let history = load.stop().await;
    let report = judge_topics(&history, read_all(&history, &mut reader), &fixture.topics);
    report.assert_clean();
    assert_eq!(report.duplicates, 0, "a relay that is asked to stop confirms everything");
}

/// A frozen proxy hides the relay's death from PostgreSQL, which releases the slot only after `wal_sender_timeout`.
async fn a_relay_whose_node_is_lost_is_replaced(server: Server) {
    let mut fixture = Scene::new(server, "node").await;
    fixture.settings = fixture.settings.with("source.postgres.wal_sender_timeout", "5s");
    let proxy = Proxy::start(fixture.database.cluster().port()).await;
    let url = fixture.database.relay_url_at(proxy.port());
    let mut lost = started(&fixture.settings.clone().with("source.postgres.url", url)).await;
    let pods = [started(&fixture.settings).await];
    let load = Workload::endless().start(&fixture.database).await;
    let mut reader = Reader::new(&fixture.topics);
    reader.read_count(100);

    proxy.freeze();
    lost.kill();
    taken_over(&pods).await;
    reader.read_count(reader.records().len() + 100);
    let history = load.stop().await;
    let report = judge_topics(&history, read_all(&history, &mut reader), &fixture.topics);
    report.assert_clean();
}

/// The new relay exits without ever being ready, so Kubernetes would keep restarting it and never stop the old one.
async fn a_wrong_configuration_never_gets_ready_and_the_old_relay_goes_on(server: Server) {
    let fixture = Scene::new(server, "wrong").await;
    let old = started(&fixture.settings).await;
    let url = fixture.database.relay_url().replace(":relay@", ":wrong@");
    // Invalid YAML gives exit code 2, and a wrong password exit code 1.
    let wrong = [
        (Settings::written("source: {postgres: {url: [}}"), 2),
        (fixture.settings.clone().with_free_http_port().with("source.postgres.url", url), 1),
    ];
    for (settings, code) in wrong {
        let mut new = Relay::start(&settings);
        let readiness_path = Probe::of_chart("readinessProbe").path;
        let exit_status = wait_until("the end of a relay that cannot run", async || {
            let answer = new.get(&readiness_path).await;
            assert!(answer.is_none_or(|(code, _)| code == 503), "it is ready");
            new.ended()
        });
        assert_eq!(exit_status.await.code(), Some(code), "{}", new.log());
    }

    fixture.write(1..=3).await;
    fixture.confirmed().await;
    assert_eq!(old.state().await.as_deref(), Some("streaming"));
}

/// The new relay keeps running, because it could deliver to other topics, but it must not replace a working relay.
async fn a_missing_topic_keeps_a_new_relay_from_getting_ready(server: Server) {
    let kafka = PrivateKafka::lent().await;
    let topics = Topics::new(&kafka.brokers(), "typo");
    let fixture = Scene::with(Database::create(server, "typo").await, topics).await;
    let old = started(&fixture.settings).await;

    let missing = fixture.topics.name("missing");
    let routes = json!([{"sink": "events", "topic": missing}]);
    let mut new =
        Relay::start(&fixture.settings.clone().with("routes", routes).with_free_http_port());
    new.wait_status("a topic to be missing", |status| {
        assert_ne!(status["state"], "standby");
        status["reason"].as_str().is_some_and(|reason| reason.contains(&missing))
    })
    .await;
    let (code, body) = new.get("/readyz").await.unwrap();
    assert_eq!(code, 503, "{body}");

    fixture.write(1..=3).await;
    fixture.confirmed().await;
    assert_eq!(old.state().await.as_deref(), Some("streaming"));

    // The topic has 1 partition and a replication factor of 1.
    fixture.topics.create("missing", 1, 1, &[]).await;
    new.wait_state("standby").await;
}

/// Starts a relay, and waits until it passes the chart's startup and readiness probes, polling them as the kubelet does.
async fn started(settings: &Settings) -> Relay {
    let relay = Relay::start(&settings.clone().with_free_http_port());
    let began = Instant::now();
    for probe in ["startupProbe", "readinessProbe"].map(Probe::of_chart) {
        let mut probe_timer = interval(probe.period);
        next_move("a relay that begins", async {
            loop {
                probe_timer.tick().await;
                if relay.get(&probe.path).await.is_some_and(|(code, _)| code == 200) {
                    break;
                }
            }
        })
        .await;
    }
    eprintln!("ready after {:?}", began.elapsed());
    relay
}

/// Waits until one of `relays` is streaming.
async fn taken_over(relays: &[Relay]) {
    let began = Instant::now();
    wait_until("another relay to take over", async || {
        for relay in relays {
            if relay.state().await? == "streaming" {
                return Some(());
            }
        }
        None
    })
    .await;
    eprintln!("taken over after {:?}", began.elapsed());
}
