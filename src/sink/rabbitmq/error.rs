//! What lapin and RabbitMQ report, as failures.

use lapin::protocol::basic;
use lapin::{Error, ErrorKind};

use super::message::Envelope;
use crate::config::CreateExchanges;
use crate::net::tls;
use crate::primitives::failure::{Class, Failure};
use crate::primitives::shell;
use crate::sink::{NO_ROUTE, Outcome};

const IS_AMQP: &str = "check that this is RabbitMQ's AMQP port (usually 5672, or 5671 with TLS)";

/// What messages and fixes name.
#[derive(Clone, Debug)]
pub(super) struct Site {
    /// `host:port`.
    pub(super) server: String,
    pub(super) vhost: String,
    pub(super) username: String,
    /// The configured URL of the management API.
    pub(super) management: Option<String>,
    pub(super) create: Option<CreateExchanges>,
}

/// The reply code that closed a channel or a connection, if one did.
pub(super) fn reply_code(error: &Error) -> Option<u16> {
    match error.kind() {
        ErrorKind::ProtocolError(error) => Some(error.get_id()),
        _ => None,
    }
}

/// Whether a channel was closed over one message (content too large, precondition failed), not over its
/// exchange.
pub(super) fn is_about_message(error: &Error) -> bool {
    matches!(reply_code(error), Some(311 | 406))
}

impl Site {
    /// A `declare` command of `rabbitmqadmin` v2. Without `management` it guesses the usual port of the same host.
    fn declare(&self, kind: &str, fields: &[(&str, &str)]) -> String {
        let Self { server, vhost, management, .. } = self;
        let host = server.rsplit_once(':').map_or(&**server, |(host, _)| host);
        let usual = format!("http://{host}:15672");
        let url = management.as_ref().unwrap_or(&usual);
        let (place, port, tls) = match url.strip_prefix("https://") {
            Some(place) => (place, "443", Some("--use-tls")),
            None => (url.trim_start_matches("http://"), "80", None),
        };
        let (place, path) = place
            .trim_end_matches('/')
            .split_once('/')
            .unwrap_or((place.trim_end_matches('/'), ""));
        let has_port = |(_, port): &(&str, &str)| !port.contains(']');
        let (host, port) = place.rsplit_once(':').filter(has_port).unwrap_or((place, port));
        // The tool puts the host into a URL, so an IPv6 address keeps its brackets.
        let mut words =
            vec!["rabbitmqadmin".to_owned(), format!("--host={host}"), format!("--port={port}")];
        words.extend(tls.map(str::to_owned));
        words.extend((!path.is_empty()).then(|| format!("--path-prefix=/{path}/api")));
        words.extend([format!("--vhost={vhost}"), "declare".to_owned(), kind.to_owned()]);
        words.extend(fields.iter().map(|(name, value)| format!("--{name}={value}")));
        shell::command(words)
    }

    /// Commands for a queue that takes what goes there.
    fn bind(&self, exchange: &str, routing_key: &str) -> String {
        if exchange.is_empty() {
            return self.declare("queue", &[("name", routing_key)]);
        }
        let configured = self.create.as_ref().and_then(|how| {
            let first = || how.queues_of(exchange).next().map(|(name, _)| name);
            how.queue_for(exchange, routing_key).or_else(first)
        });
        let binding = [
            ("source", exchange),
            ("destination-type", "queue"),
            // Without a configured queue any name will do; this one says what is in it.
            ("destination", configured.as_deref().unwrap_or(exchange)),
            ("routing-key", routing_key),
        ];
        let binding = self.declare("binding", &binding);
        match configured {
            // The relay declares it, with the configured type.
            Some(_) => binding,
            None => format!("{}; {binding}", self.declare("queue", &[("name", exchange)])),
        }
    }

    /// The command that sets the user's permissions, each a regular expression.
    pub(super) fn permit(&self, configure: &str, write: &str, read: &str) -> String {
        let vhost = &self.vhost;
        let user = &self.username;
        shell::command([
            "rabbitmqctl",
            "set_permissions",
            "-p",
            vhost,
            user,
            configure,
            write,
            read,
        ])
    }

    /// A login that failed; whether the server said anything before.
    pub(super) fn login(&self, error: &Error, has_greeted: bool) -> Failure {
        let Self { server, vhost, username, .. } = self;
        match reply_code(error) {
            None if !has_greeted && matches!(error.kind(), ErrorKind::IOError(_)) => {
                // A broker that is starting does so too.
                self.lost(error, "closed the connection before the AMQP handshake").fix(IS_AMQP)
            }
            Some(403) => coded(
                Class::Fixable,
                format!("RabbitMQ at `{server}` rejected the credentials of `{username}`"),
                error,
            )
            .fix(format!(
                "correct the user name or password; to test them: `{}`",
                shell::command(["rabbitmqctl", "authenticate_user", username])
            )),
            Some(530) if vhost.is_empty() => coded(
                Class::Fixable,
                format!("RabbitMQ at `{server}` denies `{username}` access to the virtual host with an empty name"),
                error,
            )
            .fix("for the default virtual host, end the URL with `/%2f` instead of `/`"),
            Some(530) => coded(
                Class::Fixable,
                format!(
                    "RabbitMQ at `{server}` denies `{username}` access to virtual host `{vhost}`"
                ),
                error,
            )
            .fix({
                let add = shell::command(["rabbitmqctl", "add_vhost", vhost]);
                format!("`{add}; {}`", self.permit("", ".*", ".*"))
            }),
            _ => self.lost(error, "did not complete the login"),
        }
    }

    /// A connection that was lost.
    pub(super) fn connection(&self, error: &Error) -> Failure {
        self.lost(error, "closed the connection")
    }

    fn lost(&self, error: &Error, what: &str) -> Failure {
        let message = format!("RabbitMQ at `{}` {what}", self.server);
        if let ErrorKind::IOError(error) = error.kind()
            && let Some(refusal) = tls::refusal(&**error, message.clone())
        {
            return refusal;
        }
        match error.kind() {
            ErrorKind::MissingHeartbeatError => {
                Failure::transient(format!("RabbitMQ at `{}` is not responding", self.server))
                    .code("heartbeat")
            }
            ErrorKind::InvalidProtocolVersion(_) | ErrorKind::ParsingError(_) => Failure::fixable(
                format!("the server at `{}` does not support AMQP 0-9-1", self.server),
            )
            .code("protocol")
            .fix(IS_AMQP),
            _ => coded(Class::Transient, message, error),
        }
    }

    /// A message that the broker closes the channel for.
    pub(super) fn message(&self, envelope: &Envelope, size: usize, error: &Error) -> Failure {
        let exchange = &envelope.exchange;
        let message =
            format!("RabbitMQ rejected a message of {size} bytes to exchange `{exchange}`");
        coded(Class::Poison, message, error)
    }

    /// An exchange that does not take messages, or not the one with this routing key.
    pub(super) fn exchange(
        &self,
        exchange: &str,
        routing_key: Option<&str>,
        error: &Error,
    ) -> Failure {
        let Self { vhost, username, .. } = self;
        match reply_code(error) {
            Some(404) => coded(
                Class::Fixable,
                format!("exchange `{exchange}` does not exist in virtual host `{vhost}`"),
                error,
            )
            .fix({
                let declare = self.declare("exchange", &[("name", exchange), ("type", "topic")]);
                let bind = routing_key.map(|key| format!("; {}", self.bind(exchange, key)));
                let bind = bind.unwrap_or_default();
                format!("`{declare}{bind}`")
            }),
            Some(403) => coded(
                Class::Fixable,
                format!("`{username}` lacks permission to publish to exchange `{exchange}`"),
                error,
            )
            .fix(self.allow_publishing(exchange, &error.to_string())),
            Some(_) => coded(
                Class::Transient,
                format!("RabbitMQ closed the channel after an error on exchange `{exchange}`"),
                error,
            ),
            None => {
                coded(Class::Transient, format!("exchange `{exchange}` cannot be checked"), error)
            }
        }
    }

    /// Only the reply text tells the causes of a 403 apart.
    fn allow_publishing(&self, exchange: &str, reply: &str) -> String {
        if reply.contains("cannot publish to internal exchange") {
            return "route the events to an exchange that is not internal".to_owned();
        }
        if reply.contains("access to topic") {
            let verb = "set_topic_permissions";
            let user = &self.username;
            let words = ["rabbitmqctl", verb, "-p", &self.vhost, user, exchange, ".*", ""];
            return format!("`{}` (this allows every routing key)", shell::command(words));
        }
        format!(
            "`{}` (this replaces all of the user's permissions in the virtual host; to allow \
             more exchanges, append `|^OTHER$` to the pattern)",
            self.permit("", &exact_pattern(exchange), "")
        )
    }

    /// A destination whose queues do not answer.
    pub(super) fn unconfirmed(&self, envelope: &Envelope) -> Failure {
        let message = format!("RabbitMQ is not confirming messages to {}", place(envelope));
        let list = ["rabbitmqctl", "list_queues", "-p", &self.vhost, "name", "online", "members"];
        let fix =
            format!("check whether a bound queue has lost its quorum: `{}`", shell::command(list));
        Failure::transient(message).unconfirmed().fix(fix)
    }

    /// A message that no queue took.
    pub(super) fn returned(&self, envelope: &Envelope, returned: &basic::Return) -> Failure {
        let to = place(envelope);
        if returned.reply_code != 312 {
            let message = format!("RabbitMQ returned a message to {to}: {}", returned.reply_text);
            return Failure::transient(message).code(returned.reply_code.to_string());
        }
        Failure::fixable(format!("no queue is bound for {to}")).code(NO_ROUTE).fix(format!(
            "`{}`; or, if these events need no subscriber, set `unroutable: drop` on their route",
            self.bind(&envelope.exchange, &envelope.routing_key)
        ))
    }
}

/// A message that was returned although the configured `queue` should have received it.
pub(super) fn undeclared(envelope: &Envelope, queue: &str) -> Failure {
    let to = place(envelope);
    Failure::transient(format!(
        "queue `{queue}` is missing or not bound for {to}; declaring it again"
    ))
    .code(NO_ROUTE)
}

/// RabbitMQ also acknowledges a message that it has returned.
pub(super) fn outcome(envelope: &Envelope, returned: Option<Failure>, is_ack: bool) -> Outcome {
    let failure = returned.or_else(|| (!is_ack).then(|| nacked(envelope)));
    failure.map_or(Outcome::Acknowledged, Outcome::Returned)
}

/// A message that a queue refused.
pub(super) fn nacked(envelope: &Envelope) -> Failure {
    Failure::transient(format!("RabbitMQ rejected a message to {}", place(envelope)))
        .code("nack").in_doubt()
        .fix("check whether a bound queue is full (`x-max-length` with `reject-publish`) or has failed")
}

/// A permission pattern that matches only this exchange. Permissions call the default exchange `amq.default`.
fn exact_pattern(exchange: &str) -> String {
    format!("^{}$", regex::escape(if exchange.is_empty() { "amq.default" } else { exchange }))
}

fn place(envelope: &Envelope) -> String {
    let Envelope { exchange, routing_key, .. } = envelope;
    match &**exchange {
        "" => format!("queue `{routing_key}`"),
        _ if routing_key.is_empty() => format!("exchange `{exchange}` with an empty routing key"),
        _ => format!("exchange `{exchange}` with routing key `{routing_key}`"),
    }
}

/// A failure with the server's reply code and text, or with what else is behind it.
pub(super) fn coded(class: Class, message: String, error: &Error) -> Failure {
    let failure = Failure::new(class, message);
    match error.kind() {
        ErrorKind::ProtocolError(said) => {
            failure.code(said.get_id().to_string()).cause(Said(said.get_message().to_string()))
        }
        _ => failure.code("connection").cause(error.clone()),
    }
}

/// What the server itself says.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Said(String);

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use lapin::protocol::AMQPError;
    use regex::Regex;

    use super::*;
    use crate::sink::pasted::{AWKWARD_NAMES, paste};

    fn site(name: &str) -> Site {
        let vhost = name.to_owned();
        let username = name.to_owned();
        Site { server: "mq:5672".to_owned(), vhost, username, management: None, create: None }
    }

    fn reply(code: u16) -> Error {
        ErrorKind::ProtocolError(AMQPError::from_id(code, "no".into()).unwrap()).into()
    }

    #[test]
    fn a_pasted_permission_fix_allows_exactly_the_exchange() {
        for name in AWKWARD_NAMES {
            let calls = paste(&site(name).exchange(name, None, &reply(403)));
            let pattern = &calls[0][6];
            assert_eq!(
                calls,
                [["rabbitmqctl", "set_permissions", "-p", name, name, "", pattern, ""]]
            );
            let pattern = Regex::new(pattern).unwrap();
            assert!(pattern.is_match(name), "{pattern}");
            for other in [&format!("x{name}"), &format!("{name}x"), "other"] {
                assert!(!pattern.is_match(other), "{pattern} matches {other}");
            }
        }
        assert_eq!(exact_pattern(""), r"^amq\.default$");
    }

    #[test]
    fn pasted_fixes_pass_each_name_as_one_argument() {
        for name in AWKWARD_NAMES {
            let site = site(name);
            let [vhost, named, source, destination, key] =
                ["--vhost", "--name", "--source", "--destination", "--routing-key"]
                    .map(|field| format!("{field}={name}"));
            let admin = ["rabbitmqadmin", "--host=mq", "--port=15672", &vhost, "declare"];
            let declared = [
                [&admin[..], &["exchange", &named, "--type=topic"]].concat(),
                [&admin[..], &["queue", &named]].concat(),
                [&admin[..], &["binding", &source, "--destination-type=queue", &destination, &key]]
                    .concat(),
            ];
            assert_eq!(paste(&site.exchange(name, Some(name), &reply(404))), declared);

            let envelope = Envelope {
                exchange: name.into(),
                routing_key: name.into(),
                message_id: Bytes::new(),
            };
            let unroutable = basic::Return { reply_code: 312, ..Default::default() };
            assert_eq!(paste(&site.returned(&envelope, &unroutable)), declared[1..]);
            let list = ["rabbitmqctl", "list_queues", "-p", name, "name", "online", "members"];
            assert_eq!(paste(&site.unconfirmed(&envelope)), [list]);

            let authenticate = ["rabbitmqctl", "authenticate_user", name];
            assert_eq!(paste(&site.login(&reply(403), true)), [authenticate]);
            let add = vec!["rabbitmqctl", "add_vhost", name];
            let permit = vec!["rabbitmqctl", "set_permissions", "-p", name, name, "", ".*", ".*"];
            assert_eq!(paste(&site.login(&reply(530), true)), [add, permit]);
        }
    }

    #[test]
    fn rabbitmqadmin_is_pointed_at_the_management_api() {
        for (url, options) in [
            ("http://mq:15672/", "--host=mq --port=15672"),
            ("https://mq/rabbit/", "--host=mq --port=443 --use-tls --path-prefix=/rabbit/api"),
            ("http://[::1]", "'--host=[::1]' --port=80"),
        ] {
            let site = Site { management: Some(url.to_owned()), ..site("/") };
            assert_eq!(
                site.bind("", "q"),
                format!("rabbitmqadmin {options} --vhost=/ declare queue --name=q")
            );
        }
    }

    #[test]
    fn a_trailing_slash_is_not_answered_with_a_nameless_virtual_host() {
        let failure = Site { vhost: String::new(), ..site("guest") }.login(&reply(530), true);
        assert!(failure.known_fix().unwrap().contains("`/%2f`"), "{failure:?}");
    }
}
