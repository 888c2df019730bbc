//! A resend against the live delivery of the same events, to a webhook that takes 250 ms.

use std::time::Duration;

use serde_json::json;

use crate::common::nginx::Nginx;
use crate::delay::Delay;
use crate::report::Report;
use crate::run::reached;
use crate::support::{Database, Relay, Server, Settings};

const EVENTS: u32 = 2500;
const DELIVERED: &str = "pgoutbox_events_delivered_total";

pub(crate) async fn all(report: &mut Report) {
    for keys in [EVENTS, EVENTS / 10] {
        let name = format!("resend/{keys}-keys");
        if report.wants(&name) {
            let [live, resent] = rates(keys).await;
            report.figure(&name, resent, "events/s", Some(live));
        }
    }
}

async fn rates(keys: u32) -> [f64; 2] {
    let database = Database::create(Server::Newest, "resend").await;
    let nginx = Nginx::start("return 204;");
    let delay = Delay::start(nginx.port, Duration::from_millis(250)).await;
    database.create_outbox().await;
    database.sql().run("ALTER TABLE outbox ADD seq bigserial").await;
    let settings = Settings::stdout(&database)
        .with("sinks.out", json!({"http": {"url": format!("http://127.0.0.1:{}", delay.port)}}));
    Relay::init(&settings, &database.admin_url());
    let relay = Relay::streaming(&settings).await;
    let rate = async |before: u32| {
        let begun = reached(&relay, DELIVERED, f64::from(before + 1)).await;
        f64::from(EVENTS)
            / (reached(&relay, DELIVERED, f64::from(before + EVENTS)).await - begun).as_secs_f64()
    };
    let insert = format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
         SELECT 'order', n % {keys}, 'happened', '{{}}' FROM generate_series(1, {EVENTS}) n"
    );
    database.sql().run(&insert).await;
    let live = rate(0).await;
    Relay::follow(&settings, "pgoutbox resend --all --no-wait");
    [live, rate(EVENTS).await]
}
