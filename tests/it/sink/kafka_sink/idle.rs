//! Sinks and topics that get no events.

use pgoutbox::internals::config::KafkaConfig;

use super::broker::Broker;
use super::setup;
use crate::common::proxy::Proxy;
use crate::support::{kafka_brokers, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_without_topics_reconnects_after_an_outage() {
    let port = kafka_brokers().rsplit(':').next().unwrap().parse().unwrap();
    let mut proxy = Proxy::start_for_broker(port).await;
    let brokers = vec![format!("127.0.0.1:{}", proxy.port())];
    let config = KafkaConfig { brokers, ..Broker::shared().config() };
    let standby = setup::with(&config, &[]).await.expect("the sink starts");

    proxy.close().await;
    wait_until("the disconnection", async || (!standby.is_connected()).then_some(())).await;
    proxy.listen().await;
    wait_until("the reconnection", async || standby.is_connected().then_some(())).await;
    standby.stop().await;
}
