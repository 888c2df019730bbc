//! Tests relays that replace one another as the pods of a Kubernetes Deployment do. A new relay
//! must pass the probes of the Helm chart before an old one is stopped.
//!
//! The tests wait for 100 more records between their steps, to show that events flow.

use serde_json::json;
use tokio::time::{Instant, interval};

use super::Fixture;
use crate::checker::{Workload, judge_topics, read_all_committed};
use crate::release::deploy::helm::Probe;
use crate::support::{
    Database, PrivateKafka, Proxy, Reader, Relay, Server, Settings, Topics, wait_until,
    with_stall_timeout,
};

on_postgres!(
    a_rollout_under_load_loses_nothing,
    a_relay_whose_node_is_lost_is_replaced,
    a_misconfigured_relay_never_becomes_ready_and_the_old_one_continues,
    a_missing_topic_keeps_a_new_relay_from_getting_ready,
);

/// Two replicas are replaced as with `maxSurge: 1` and `maxUnavailable: 0`, starting with the one
/// that is streaming.
async fn a_rollout_under_load_loses_nothing(server: Server) {
    let mut fixture = Fixture::new(server, "rollout").await;
    // An event that is left unconfirmed must show as a duplicate.
    fixture.settings = fixture.settings.without_duplicate_prevention();
    let mut pods = vec![
        start_ready_relay(&fixture.settings).await,
        start_ready_relay(&fixture.settings).await,
    ];
    let load = Workload::endless().start(&fixture.database).await;
    let mut reader = Reader::new(&fixture.topics);

    for _ in 0..2 {
        reader.read_count(reader.records().len() + 100);
        let new = start_ready_relay(&fixture.settings).await;
        assert_eq!(new.state().await.as_deref(), Some("standby"));
        pods.push(new);
        assert!(pods.remove(0).terminate().await.success());
        wait_for_takeover(&pods).await;
    }

    reader.read_count(reader.records().len() + 100);
    let history = load.stop().await;
    let report = judge_topics(&history, read_all_committed(&history, &mut reader), &fixture.topics);
    report.assert_clean();
    assert_eq!(report.duplicates, 0, "a graceful stop caused duplicates");
}

/// A frozen proxy hides the relay's death from PostgreSQL, which releases the slot only after
/// `wal_sender_timeout`.
async fn a_relay_whose_node_is_lost_is_replaced(server: Server) {
    let mut fixture = Fixture::new(server, "node").await;
    fixture.settings = fixture.settings.with("source.postgres.wal_sender_timeout", "5s");
    let proxy = Proxy::start(fixture.database.cluster().port()).await;
    let url = fixture.database.relay_url_at(proxy.port());
    let mut lost =
        start_ready_relay(&fixture.settings.clone().with("source.postgres.url", url)).await;
    let pods = [start_ready_relay(&fixture.settings).await];
    let load = Workload::endless().start(&fixture.database).await;
    let mut reader = Reader::new(&fixture.topics);
    reader.read_count(100);

    proxy.freeze();
    lost.kill();
    wait_for_takeover(&pods).await;
    reader.read_count(reader.records().len() + 100);
    let history = load.stop().await;
    let report = judge_topics(&history, read_all_committed(&history, &mut reader), &fixture.topics);
    report.assert_clean();
}

/// The new relay exits without ever being ready, so Kubernetes would keep restarting it and never
/// stop the old one.
async fn a_misconfigured_relay_never_becomes_ready_and_the_old_one_continues(server: Server) {
    let fixture = Fixture::new(server, "wrong").await;
    let old = start_ready_relay(&fixture.settings).await;
    // Replace the password, which is `relay`.
    let url = fixture.database.relay_url().replace(":relay@", ":wrong@");
    // Invalid YAML gives exit code 2, and a wrong password exit code 1.
    let wrong = [
        (Settings::from_yaml("source: {postgres: {url: [}}"), 2),
        (fixture.settings.clone().with_free_http_port().with("source.postgres.url", url), 1),
    ];
    for (settings, code) in wrong {
        let mut new = Relay::start(&settings);
        let readiness_path = Probe::from_chart("readinessProbe").path;
        let exit_status = wait_until("the end of a relay that cannot run", async || {
            let answer = new.get(&readiness_path).await;
            assert!(answer.is_none_or(|(code, _)| code == 503), "the new relay became ready");
            new.exit_status()
        });
        assert_eq!(exit_status.await.code(), Some(code), "{}", new.log());
    }

    fixture.write_events(1..=3).await;
    fixture.wait_all_confirmed().await;
    assert_eq!(old.state().await.as_deref(), Some("streaming"));
}

/// The new relay keeps running, because it could deliver to other topics, but it must not replace a
/// working relay.
async fn a_missing_topic_keeps_a_new_relay_from_getting_ready(server: Server) {
    // Unlike the shared broker, a private one does not create topics automatically.
    let kafka = PrivateKafka::from_pool().await;
    let topics = Topics::new(&kafka.brokers(), "typo");
    let fixture = Fixture::from_parts(Database::create(server, "typo").await, topics).await;
    let old = start_ready_relay(&fixture.settings).await;

    let missing = fixture.topics.name("missing");
    let routes = json!([{"sink": "events", "topic": missing}]);
    let mut new =
        Relay::start(&fixture.settings.clone().with("routes", routes).with_free_http_port());
    new.wait_status("a topic to be missing", |status| {
        // A standby counts as ready, so the new relay must not become one yet.
        assert_ne!(status["state"], "standby");
        status["reason"].as_str().is_some_and(|reason| reason.contains(&missing))
    })
    .await;
    let (code, body) = new.get("/readyz").await.unwrap();
    assert_eq!(code, 503, "{body}");

    fixture.write_events(1..=3).await;
    fixture.wait_all_confirmed().await;
    assert_eq!(old.state().await.as_deref(), Some("streaming"));

    fixture.topics.create("missing", /* partitions */ 1, /* replicas */ 1, &[]).await;
    new.wait_state("standby").await;
}

/// Starts a relay, and waits until it passes the chart's startup and readiness probes, polling them
/// as the kubelet does.
async fn start_ready_relay(settings: &Settings) -> Relay {
    let relay = Relay::start(&settings.clone().with_free_http_port());
    let started_at = Instant::now();
    for probe in ["startupProbe", "readinessProbe"].map(Probe::from_chart) {
        let mut probe_timer = interval(probe.period);
        // This fails the test if the probe does not succeed in time.
        with_stall_timeout("a new relay to pass its probe", async {
            loop {
                probe_timer.tick().await;
                if relay.get(&probe.path).await.is_some_and(|(code, _)| code == 200) {
                    break;
                }
            }
        })
        .await;
    }
    eprintln!("ready after {:?}", started_at.elapsed());
    relay
}

/// Waits until one of `relays` is streaming.
async fn wait_for_takeover(relays: &[Relay]) {
    let started_at = Instant::now();
    wait_until("another relay to take over", async || {
        for relay in relays {
            if relay.state().await? == "streaming" {
                return Some(());
            }
        }
        None
    })
    .await;
    eprintln!("taken over after {:?}", started_at.elapsed());
}
