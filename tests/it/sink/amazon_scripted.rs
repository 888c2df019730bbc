//! Tests the SQS and SNS sinks against a server whose responses each test scripts.

mod wire;
mod server;
mod responses;
mod credentials;
mod limits;
mod commands;

use serde_json::{Value, json};
use server::ScriptedServer;
use wire::ACCOUNT;

use crate::common::amazon::{DUMMY_AWS_ENVIRONMENT, Service};
use crate::support::sink_outbox::SinkOutbox;
use crate::support::{Database, Server};

/// The queue or topic to which [`set_up`] routes every event.
const ORDERS: &str = "order.fifo";

async fn set_up(service: Service) -> (ScriptedServer, SinkOutbox) {
    let route = match service {
        Service::Sqs => json!({"queue": ORDERS}),
        Service::Sns => json!({"topic": ORDERS}),
    };
    set_up_with_route(service, route).await
}

/// Starts a server, and creates an outbox whose sink `out` delivers to it with dummy credentials.
async fn set_up_with_route(service: Service, route: Value) -> (ScriptedServer, SinkOutbox) {
    let server = ScriptedServer::start().await;
    // On a busy machine, a request that timed out would be repeated, and the tests allow no
    // duplicates.
    let timeout = "5m";
    let sink = match service {
        Service::Sqs => json!({"sqs": {"endpoint": server.url, "timeout": timeout}}),
        Service::Sns => {
            json!({"sns": {"endpoint": server.url, "account": ACCOUNT, "timeout": timeout}})
        }
    };
    let database = Database::create(Server::Newest, "amazon").await;
    let outbox =
        SinkOutbox::create_with_environment(database, sink, route, &DUMMY_AWS_ENVIRONMENT).await;
    (server, outbox)
}
