//! The sink `rabbitmq`, from that of Debezium Server, and where its events go.

use super::connector::DebeziumConnector;
use super::reference::{plain, secret};
use super::source::encoded;
use super::yaml::{Mapping, Node};

const PREFIX: &str = "sink.rabbitmq.";

pub(super) fn sink(connector: &DebeziumConnector) -> Mapping {
    let mut notes = Vec::new();
    let mut part = |option: &str, variable: &str, default: &str| {
        let Some(setting) = connector.get(&format!("{PREFIX}connection.{option}")) else {
            return default.to_owned();
        };
        let mut ours = plain(&setting.value, variable);
        notes.append(&mut ours.notes);
        ours.text
    };
    let (host, port) = (part("host", "AMQP_HOST", "localhost"), part("port", "AMQP_PORT", "5672"));
    let vhost = encoded(&part("virtual.host", "AMQP_VHOST", "/")).replace('/', "%2F");
    let username = part("username", "AMQP_USERNAME", "guest");
    let mut rabbitmq = Mapping::default();
    rabbitmq.noted(notes, "url", format!("amqp://{host}:{port}/{vhost}"));
    if username != "guest" {
        rabbitmq.set("username", username);
    }
    if let Some(password) = connector.get(&format!("{PREFIX}connection.password")) {
        let password = secret(&password.value, "AMQP_PASSWORD");
        rabbitmq.noted(password.notes, "password", password.text);
    }
    if let Some(timeout) = connector.get(&format!("{PREFIX}ackTimeout")) {
        rabbitmq.set("confirm_timeout", format!("{}ms", timeout.value));
    }
    Mapping::of("rabbitmq", rabbitmq)
}

/// `exchange` and `routing_key`. Without an exchange of its own, Debezium Server takes the topic's name;
/// `None` is the default one.
pub(super) fn destination(connector: &DebeziumConnector, topic: Option<Node>, route: &mut Mapping) {
    let get = |option: &str| connector.get(&format!("{PREFIX}{option}"));
    let routing_key = match get("routingKey.source").map(|source| source.value.to_ascii_lowercase())
    {
        Some(source) if source == "topic" => {
            Some(topic.clone().unwrap_or_else(|| "outbox.event.${aggregate_type}".into()))
        }
        Some(source) if source == "key" => Some("${aggregate_id}".into()),
        _ => get("routingKey").map(|key| key.value.as_str().into()),
    };
    if let Some(exchange) = get("exchange").map(|it| it.value.as_str().into()).or(topic) {
        route.set("exchange", exchange);
    }
    if let Some(routing_key) = routing_key {
        route.set("routing_key", routing_key);
    }
}
