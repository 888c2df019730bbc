//! Words the fixes for a missing exchange, binding or queue, for the sink's failures and for
//! `pgoutbox check`.
//!
//! Only the operator knows which queue a consumer reads, and which events it wants. A command
//! therefore has placeholders for those: binding any other queue would release the events to
//! nobody. The fixes for an exchange name no routing key, so all its events share one.

use pgoutbox_config::{AmqpUrl, RabbitMqConfig};
use pgoutbox_primitives::shell;

/// Builds the fixes for one virtual host, as commands of `rabbitmqadmin` v2.
#[derive(Clone, Debug)]
pub struct TopologyFixes {
    /// The tool's name, and the options that select the server and the virtual host.
    command_start: Vec<String>,
}

impl TopologyFixes {
    /// Without a `management` URL, this assumes the API's default port on the host of `server`.
    pub fn of(config: &RabbitMqConfig, server: &AmqpUrl) -> Self {
        let AmqpUrl { host, vhost, .. } = server;
        match &config.management {
            Some(management) => Self::new(&management.url, vhost),
            // An IPv6 address needs brackets.
            None if host.contains(':') => Self::new(&format!("http://[{host}]:15672"), vhost),
            None => Self::new(&format!("http://{host}:15672"), vhost),
        }
    }

    pub fn new(management_url: &str, vhost: &str) -> Self {
        // Split the URL into the parts that the tool takes as separate options.
        let (address, default_port, uses_tls) = match management_url.strip_prefix("https://") {
            Some(address) => (address, "443", true),
            None => (management_url.trim_start_matches("http://"), "80", false),
        };
        let address = address.trim_end_matches('/');
        let (authority, path) = address.split_once('/').unwrap_or((address, ""));
        let (host, port) = match authority.rsplit_once(':') {
            // A colon before `]` belongs to an IPv6 address.
            Some((host, port)) if !port.contains(']') => (host, port),
            _ => (authority, default_port),
        };

        // The tool puts the host into a URL, so an IPv6 address keeps its brackets.
        let mut words =
            vec!["rabbitmqadmin".to_owned(), format!("--host={host}"), format!("--port={port}")];
        if uses_tls {
            words.push("--use-tls".to_owned());
        }
        if !path.is_empty() {
            words.push(format!("--path-prefix=/{path}/api"));
        }
        words.push(format!("--vhost={vhost}"));
        Self { command_start: words }
    }

    /// The fix for a missing exchange. It includes a binding, because a new exchange has none.
    pub fn declare_exchange(&self, exchange: &str) -> String {
        let declare = self.declare_command("exchange", &[("name", exchange), ("type", "topic")]);
        let bind = self.bind_command(exchange, "#");
        format!("declare it, and bind your consumer's queue in place of QUEUE: `{declare}; {bind}`")
    }

    /// The fix for events that an existing exchange routes to no queue.
    pub fn bind_queue(&self, exchange: &str) -> String {
        format!(
            "bind your consumer's queue: `{}` (on a topic exchange, the key `#` matches every \
             event; a headers exchange matches the binding's arguments instead, which must be \
             strings, because the relay sends headers as text); {OR_DROP}",
            self.bind_command(exchange, "KEY")
        )
    }

    /// The fix for a missing queue that a route addresses through the default exchange.
    pub fn declare_queue(&self, queue: &str) -> String {
        let declare = self.declare_command("queue", &[("name", queue)]);
        format!("if a consumer will read this queue, declare it: `{declare}`; {OR_DROP}")
    }

    /// The fix for a delayed exchange that cannot route by topic. The replacements have new names,
    /// because an application that binds its queues to `exchange` would get every event from a
    /// fanout exchange of that name.
    pub fn replace_delayed_topic(&self, exchange: &str) -> String {
        let delayed = format!("{exchange}.delayed");
        let topic = format!("{exchange}.topic");
        let delayed_fields = [
            ("name", delayed.as_str()),
            ("type", "x-delayed-message"),
            ("arguments", r#"{"x-delayed-type":"fanout"}"#),
        ];
        let topic_fields = [("name", topic.as_str()), ("type", "topic")];
        let binding_fields = [
            ("source", delayed.as_str()),
            ("destination-type", "exchange"),
            ("destination", topic.as_str()),
            ("routing-key", "#"),
        ];
        let commands = [
            self.declare_command("exchange", &delayed_fields),
            self.declare_command("exchange", &topic_fields),
            self.declare_command("binding", &binding_fields),
            self.bind_command(&topic, "KEY"),
        ];
        format!(
            "put a delayed fanout exchange in front of a topic exchange, and repeat the last command \
             for each binding of `{exchange}`: `{}`; then send the events to `{delayed}`, on which \
             the relay's user needs the configure and write permissions",
            commands.join("; ")
        )
    }

    fn bind_command(&self, exchange: &str, binding_key: &str) -> String {
        let fields = [
            ("source", exchange),
            ("destination-type", "queue"),
            ("destination", "QUEUE"),
            ("routing-key", binding_key),
        ];
        self.declare_command("binding", &fields)
    }

    /// Returns the command that declares an object of this `kind`, with `fields` as the names and
    /// values of its options.
    fn declare_command(&self, kind: &str, fields: &[(&str, &str)]) -> String {
        let mut words = self.command_start.clone();
        words.extend(["declare".to_owned(), kind.to_owned()]);
        words.extend(fields.iter().map(|(name, value)| format!("--{name}={value}")));
        shell::command(words)
    }
}

const OR_DROP: &str =
    "or, if these events need no subscriber, set `unroutable: drop` on their route";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rabbitmqadmin_is_pointed_at_the_management_api() {
        for (url, options) in [
            ("http://mq:15672/", "--host=mq --port=15672"),
            ("https://mq/rabbit/", "--host=mq --port=443 --use-tls --path-prefix=/rabbit/api"),
            ("http://[::1]", "'--host=[::1]' --port=80"),
        ] {
            assert_eq!(
                TopologyFixes::new(url, "/").declare_command("queue", &[("name", "q")]),
                format!("rabbitmqadmin {options} --vhost=/ declare queue --name=q")
            );
        }
    }
}
