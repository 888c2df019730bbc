//! Relays that replace one another as a Deployment's pods do: each new one must be ready, by the probes of deploy/helm,
//! before an old one is asked to stop.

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

/// Two replicas, one more while a new one begins, never one less. First the one that streams is replaced, then the other.
async fn a_rollout_under_load_loses_nothing(server: Server) {
    let scene = Scene::new(server, "rollout").await;
    let mut pods = vec![started(&scene.settings).await, started(&scene.settings).await];
    let load = Workload::endless().start(&scene.database).await;
    let mut reader = Reader::new(&scene.topics);
    for _ in 0..2 {
        reader.read_count(reader.records().len() + 100);
        let new = started(&scene.settings).await;
        assert_eq!(new.state().await.as_deref(), Some("standby"));
        pods.push(new);
        assert!(pods.remove(0).terminate().await.success());
        taken_over(&pods).await;
    }
    reader.read_count(reader.records().len() + 100);
    let history = load.stop().await;
    let report = judge_topics(&history, read_all(&history, &mut reader), &scene.topics);
    report.assert_clean();
    assert_eq!(report.duplicates, 0, "a relay that is asked to stop confirms everything");
}

/// No packet says that it is gone: PostgreSQL lets go of the slot after `wal_sender_timeout`.
async fn a_relay_whose_node_is_lost_is_replaced(server: Server) {
    let mut scene = Scene::new(server, "node").await;
    scene.settings = scene.settings.with("source.postgres.wal_sender_timeout", "5s");
    let node = Proxy::start(scene.database.cluster().port()).await;
    let url = scene.database.relay_url_at(node.port());
    let mut lost = started(&scene.settings.clone().with("source.postgres.url", url)).await;
    let pods = [started(&scene.settings).await];
    let load = Workload::endless().start(&scene.database).await;
    let mut reader = Reader::new(&scene.topics);
    reader.read_count(100);
    node.freeze();
    lost.kill();
    taken_over(&pods).await;
    reader.read_count(reader.records().len() + 100);
    let history = load.stop().await;
    let report = judge_topics(&history, read_all(&history, &mut reader), &scene.topics);
    report.assert_clean();
}

/// It ends, and would be started again and again; what is wrong is its last word.
async fn a_wrong_configuration_never_gets_ready_and_the_old_relay_goes_on(server: Server) {
    let scene = Scene::new(server, "wrong").await;
    let old = started(&scene.settings).await;
    let url = scene.database.relay_url().replace(":relay@", ":wrong@");
    let wrong = [
        (Settings::written("source: {postgres: {url: [}}"), 2),
        (scene.settings.clone().with_free_http_port().with("source.postgres.url", url), 1),
    ];
    for (settings, code) in wrong {
        let mut new = Relay::start(&settings);
        let ready = Probe::of_chart("readinessProbe").path;
        let ended = wait_until("the end of a relay that cannot run", async || {
            let answer = new.get(&ready).await;
            assert!(answer.is_none_or(|(code, _)| code == 503), "it is ready");
            new.ended()
        });
        assert_eq!(ended.await.code(), Some(code), "{}", new.log());
    }
    scene.write(1..=3).await;
    scene.confirmed().await;
    assert_eq!(old.state().await.as_deref(), Some("streaming"));
}

/// It runs, since other events could flow, but nobody should end another relay for it.
async fn a_missing_topic_keeps_a_new_relay_from_getting_ready(server: Server) {
    let kafka = PrivateKafka::lent().await;
    let topics = Topics::new(&kafka.brokers(), "typo");
    let scene = Scene::with(Database::create(server, "typo").await, topics).await;
    let old = started(&scene.settings).await;
    let missing = scene.topics.name("missing");
    let routes = json!([{"sink": "events", "topic": missing}]);
    let mut new =
        Relay::start(&scene.settings.clone().with("routes", routes).with_free_http_port());
    new.wait_status("a topic to be missing", |status| {
        assert_ne!(status["state"], "standby");
        status["reason"].as_str().is_some_and(|reason| reason.contains(&missing))
    })
    .await;
    let (code, words) = new.get("/readyz").await.unwrap();
    assert_eq!(code, 503, "{words}");
    scene.write(1..=3).await;
    scene.confirmed().await;
    assert_eq!(old.state().await.as_deref(), Some("streaming"));

    scene.topics.create("missing", 1, 1, &[]).await;
    new.wait_state("standby").await;
}

/// One more relay, once the kubelet would call it ready.
async fn started(settings: &Settings) -> Relay {
    let relay = Relay::start(&settings.clone().with_free_http_port());
    let began = Instant::now();
    for probe in ["startupProbe", "readinessProbe"].map(Probe::of_chart) {
        let mut looks = interval(probe.period);
        next_move("a relay that begins", async {
            loop {
                looks.tick().await;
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

/// Waits until one of them streams.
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
