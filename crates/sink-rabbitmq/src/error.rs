//! Converts the errors of RabbitMQ and lapin into the sink's failures.
//!
//! The AMQP reply code determines a failure's class. Most fixes are commands that an operator can
//! paste into a shell, so every name in them is quoted.

use lapin::protocol::basic;
use lapin::{Error, ErrorKind};
use pgoutbox_config::CreateExchanges;
use pgoutbox_net::tls;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::shell;
use pgoutbox_sink::{NO_ROUTE, Outcome};

use super::message::Envelope;
use super::topology_fixes::TopologyFixes;

// These are the reply codes of AMQP 0-9-1. The specification calls `UNROUTABLE` "no-route".
const CONTENT_TOO_LARGE: u16 = 311;
const UNROUTABLE: u16 = 312;
const CONNECTION_FORCED: u16 = 320;
pub(super) const ACCESS_REFUSED: u16 = 403;
pub(super) const NOT_FOUND: u16 = 404;
const PRECONDITION_FAILED: u16 = 406;
const NOT_ALLOWED: u16 = 530;

const WRONG_PORT_FIX: &str =
    "check that this is RabbitMQ's AMQP port (usually 5672, or 5671 with TLS)";

/// A password of this length may not fit into the default `initial_frame_max` of 4,096 bytes,
/// because the login frame also has the user's name and the client's properties.
const LONG_PASSWORD_BYTES: usize = 3500;

const CONNECTION_LIMIT_FIX: &str =
    "close unused connections, or raise the connection limit of the virtual host, user or node";

const CHANNEL_LIMIT_FIX: &str = "close unused channels, or raise the user's `max-channels` or the node's `channel_max_per_node`";

/// Builds failures whose messages and fixes name one connection's server, virtual host and user.
#[derive(Clone, Debug)]
pub(super) struct AmqpErrorContext {
    /// The server's address, as `host:port`.
    pub(super) server: String,
    pub(super) vhost: String,
    pub(super) username: String,
    pub(super) topology_fixes: TopologyFixes,
    /// The sink's `create` section, if it is configured to create missing exchanges and queues.
    pub(super) create: Option<CreateExchanges>,
}

/// Returns the reply code with which the broker closed a channel or the connection, or `None` for
/// any other error.
pub(super) fn reply_code(error: &Error) -> Option<u16> {
    match error.kind() {
        ErrorKind::ProtocolError(error) => Some(error.get_id()),
        _ => None,
    }
}

/// Whether the broker closed a channel because of a message's size or properties, as opposed to its
/// exchange.
pub(super) fn is_about_message(error: &Error) -> bool {
    matches!(reply_code(error), Some(CONTENT_TOO_LARGE | PRECONDITION_FAILED))
}

/// Whether the broker has closed the connection because its user or node may open no more channels.
fn is_channel_limit(error: &Error) -> bool {
    reply_code(error) == Some(NOT_ALLOWED) && error.to_string().contains("channels opened")
}

/// Whether the broker has rejected a secret, or denied access to a virtual host, an exchange or a
/// queue.
pub(super) fn is_access_denied(failure: &Failure) -> bool {
    failure.class() == FailureClass::Fixable
        && matches!(failure_reply_code(failure), Some(ACCESS_REFUSED | NOT_ALLOWED))
}

/// Whether an operation was cut short by the network, a shutdown or an operator, as opposed to
/// being refused.
pub(super) fn is_interruption(failure: &Failure) -> bool {
    failure.error_code() == Some("connection")
        || failure_reply_code(failure) == Some(CONNECTION_FORCED)
}

fn failure_reply_code(failure: &Failure) -> Option<u16> {
    failure.error_code()?.parse().ok()
}

/// Extends the fix for a missing permission, because `rabbitmqctl` cannot change the permissions
/// that a token carries.
pub(super) fn add_token_scope_fix(failure: &mut Failure) {
    if let Some(fix) = failure.known_fix()
        && fix.starts_with("`rabbitmqctl")
    {
        let fix = format!(
            "add the permission to the token's scopes, and restart the relay or wait for its next token; \
             if RabbitMQ stores this user's permissions itself: {fix}"
        );
        *failure = failure.clone().fix(fix);
    }
}

impl AmqpErrorContext {
    /// Returns the command that sets the user's three permissions, each of which is a regular
    /// expression for names.
    pub(super) fn set_permissions_command(
        &self,
        configure: &str,
        write: &str,
        read: &str,
    ) -> String {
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

    /// Describes a failed login. `has_greeted` is whether the server had sent its greeting.
    pub(super) fn login_failure(&self, error: &Error, has_greeted: bool) -> Failure {
        let Self { server, vhost, username, .. } = self;
        match reply_code(error) {
            None if !has_greeted && matches!(error.kind(), ErrorKind::IOError(_)) => {
                // The port may be wrong, but a broker that is still starting also closes connections this way.
                self.classify_disconnect(error, "closed the connection before the AMQP handshake").fix(WRONG_PORT_FIX)
            }
            Some(ACCESS_REFUSED) => failure_with_reply_code(
                FailureClass::Fixable,
                format!("RabbitMQ at `{server}` rejected the credentials of `{username}`"),
                error,
            )
            .fix(format!(
                "correct the user name or password; to test them: `{}`",
                shell::command(["rabbitmqctl", "authenticate_user", username])
            )),
            // The limits of a node, a virtual host and a user have the same code as denied access.
            Some(NOT_ALLOWED) if error.to_string().contains("connection limit (") => failure_with_reply_code(
                FailureClass::Transient,
                format!("RabbitMQ at `{server}` has reached a connection limit"),
                error,
            )
            .fix(CONNECTION_LIMIT_FIX),
            Some(NOT_ALLOWED) if vhost.is_empty() => failure_with_reply_code(
                FailureClass::Fixable,
                format!("RabbitMQ at `{server}` denies `{username}` access to the virtual host with an empty name"),
                error,
            )
            .fix("for the default virtual host, end the URL with `/%2f` instead of `/`"),
            Some(NOT_ALLOWED) => failure_with_reply_code(
                FailureClass::Fixable,
                format!(
                    "RabbitMQ at `{server}` denies `{username}` access to virtual host `{vhost}`"
                ),
                error,
            )
            .fix({
                let add = shell::command(["rabbitmqctl", "add_vhost", vhost]);
                // Let the user configure nothing (""), but write to and read from everything (".*").
                format!("`{add}; {}`", self.set_permissions_command("", ".*", ".*"))
            }),
            _ => self.classify_disconnect(error, "did not complete the login"),
        }
    }

    /// Describes a login that the server has cut off after its greeting, if a long password
    /// explains that. RabbitMQ gives no reason for rejecting a frame at that stage.
    pub(super) fn long_password_failure(
        &self,
        error: &Error,
        password_bytes: usize,
    ) -> Option<Failure> {
        if password_bytes < LONG_PASSWORD_BYTES || !matches!(error.kind(), ErrorKind::IOError(_)) {
            return None;
        }
        let what_happened = format!(
            "cut off the login, probably because its password or token of {password_bytes} bytes is too large"
        );
        // The 1,024 bytes leave room for the rest of the login frame.
        let frame_bytes = (password_bytes + 1024).next_power_of_two();
        Some(self.classify_disconnect(error, &what_happened).fix(format!(
            "if RabbitMQ's log has `frame_too_large`, set `initial_frame_max = {frame_bytes}` in \
             `rabbitmq.conf` and restart it, or request a token with fewer claims"
        )))
    }

    pub(super) fn connect_timeout_failure(&self) -> Failure {
        let message = format!("timed out connecting to RabbitMQ at `{}`", self.server);
        Failure::transient(message).code("timeout")
    }

    /// Describes the loss of a connection after its login.
    pub(super) fn connection_failure(&self, error: &Error) -> Failure {
        if is_channel_limit(error) {
            let message = format!("RabbitMQ at `{}` has reached a channel limit", self.server);
            return failure_with_reply_code(FailureClass::Transient, message, error)
                .fix(CHANNEL_LIMIT_FIX);
        }
        self.classify_disconnect(error, "closed the connection")
    }

    /// Classifies an error that has ended a connection. `what_happened` completes the sentence
    /// "RabbitMQ at … ", unless the error has a more specific message.
    fn classify_disconnect(&self, error: &Error, what_happened: &str) -> Failure {
        let message = format!("RabbitMQ at `{}` {what_happened}", self.server);
        if let ErrorKind::IOError(error) = error.kind()
            && let Some(refusal) = tls::as_tls_failure(&**error, message.clone())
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
            .fix(WRONG_PORT_FIX),
            _ => failure_with_reply_code(FailureClass::Transient, message, error),
        }
    }

    /// Describes a poison message, with a body of `size` bytes, that has made the broker close its
    /// channel.
    pub(super) fn rejected_message_failure(
        &self,
        envelope: &Envelope,
        size: usize,
        error: &Error,
    ) -> Failure {
        let exchange = &envelope.exchange;
        let message =
            format!("RabbitMQ rejected a message of {size} bytes to exchange `{exchange}`");
        failure_with_reply_code(FailureClass::Poison, message, error)
    }

    /// Describes a failed check of, or publish to, an exchange.
    pub(super) fn exchange_failure(&self, exchange: &str, error: &Error) -> Failure {
        let Self { vhost, username, .. } = self;
        match reply_code(error) {
            Some(NOT_FOUND) => failure_with_reply_code(
                FailureClass::Fixable,
                format!("exchange `{exchange}` does not exist in virtual host `{vhost}`"),
                error,
            )
            .fix(self.topology_fixes.declare_exchange(exchange)),
            Some(ACCESS_REFUSED) => failure_with_reply_code(
                FailureClass::Fixable,
                format!("`{username}` lacks permission to publish to exchange `{exchange}`"),
                error,
            )
            .fix(self.access_refused_fix(exchange, &error.to_string())),
            Some(_) if is_channel_limit(error) => self.connection_failure(error),
            Some(_) => failure_with_reply_code(
                FailureClass::Transient,
                format!("RabbitMQ closed the channel after an error on exchange `{exchange}`"),
                error,
            ),
            None => failure_with_reply_code(
                FailureClass::Transient,
                format!("exchange `{exchange}` cannot be checked"),
                error,
            ),
        }
    }

    /// Returns the fix for a publish that failed with `ACCESS_REFUSED`. Only the `reply` text
    /// distinguishes the three causes: the exchange is internal, a topic permission forbids the
    /// routing key, or the user may not write to the exchange.
    fn access_refused_fix(&self, exchange: &str, reply: &str) -> String {
        if reply.contains("cannot publish to internal exchange") {
            return "route the events to an exchange that is not internal".to_owned();
        }
        if reply.contains("access to topic") {
            let verb = "set_topic_permissions";
            let user = &self.username;
            // The last two arguments are the patterns of the routing keys that the user may write
            // and read.
            let words = ["rabbitmqctl", verb, "-p", &self.vhost, user, exchange, ".*", ""];
            return format!("`{}` (this allows every routing key)", shell::command(words));
        }

        // Publishing needs only the write permission, so the patterns for configure and read are
        // empty, and allow nothing.
        format!(
            "`{}` (this replaces all of the user's permissions in the virtual host; to allow \
             more exchanges, append `|^OTHER$` to the pattern)",
            self.set_permissions_command("", &exact_pattern(exchange), "")
        )
    }

    /// Describes a message whose publisher confirm has timed out, so that the broker may or may not
    /// have it.
    pub(super) fn confirm_timeout_failure(&self, envelope: &Envelope) -> Failure {
        let message =
            format!("RabbitMQ is not confirming messages to {}", describe_destination(envelope));
        let list = ["rabbitmqctl", "list_queues", "-p", &self.vhost, "name", "online", "members"];
        let fix =
            format!("check whether a bound queue has lost its quorum: `{}`", shell::command(list));
        Failure::transient(message).unacknowledged().fix(fix)
    }

    /// Describes a message that the broker has sent back with `basic.return`, usually because no
    /// queue is bound for it.
    pub(super) fn returned_message_failure(
        &self,
        envelope: &Envelope,
        returned: &basic::Return,
    ) -> Failure {
        if returned.reply_code != UNROUTABLE {
            let destination = describe_destination(envelope);
            let message =
                format!("RabbitMQ returned a message to {destination}: {}", returned.reply_text);
            return Failure::transient(message).code(returned.reply_code.to_string());
        }

        let Envelope { exchange, routing_key, .. } = envelope;
        let failure = if exchange.is_empty() {
            Failure::fixable(format!(
                "queue `{routing_key}`, addressed through the default exchange, does not exist"
            ))
            .fix(self.topology_fixes.declare_queue(routing_key))
        } else {
            // The text omits the routing key, so that a report states it once for the exchange, and
            // because a headers exchange ignores it.
            Failure::fixable(format!(
                "no queue is bound to exchange `{exchange}` with a binding that matches the event"
            ))
            .fix(self.topology_fixes.bind_queue(exchange))
        };
        failure.code(NO_ROUTE)
    }
}

/// Describes a message that was returned although the configured `queue` should have received it.
pub(super) fn missing_queue_failure(envelope: &Envelope, queue: &str) -> Failure {
    let destination = describe_destination(envelope);
    Failure::transient(format!(
        "queue `{queue}` is missing or not bound for {destination}; declaring it again"
    ))
    .code(NO_ROUTE)
}

/// Returns the outcome of a confirmed message. `returned` is set if the broker has sent the message
/// back. That overrides `is_ack`, because RabbitMQ also acks a returned message.
///
/// `Outcome::Returned` is wider than AMQP's return: it hands the event back to the relay for a
/// retry, after a nack too.
pub(super) fn confirm_outcome(
    envelope: &Envelope,
    returned: Option<Failure>,
    is_ack: bool,
) -> Outcome {
    match returned {
        Some(failure) => Outcome::Returned(failure),
        None if is_ack => Outcome::Acknowledged,
        None => Outcome::Returned(nack_failure(envelope)),
    }
}

/// Describes a nack, which means that a queue has rejected the message. Other bound queues may have
/// stored it, so the failure is marked `in_doubt`.
pub(super) fn nack_failure(envelope: &Envelope) -> Failure {
    Failure::transient(format!("RabbitMQ rejected a message to {}", describe_destination(envelope)))
        .code("nack").in_doubt()
        .fix("check whether a bound queue is full (`x-max-length` with `reject-publish`) or has failed")
}

/// A permission pattern that matches only this exchange. Permissions call the default exchange
/// `amq.default`.
pub(super) fn exact_pattern(exchange: &str) -> String {
    format!("^{}$", regex::escape(if exchange.is_empty() { "amq.default" } else { exchange }))
}

fn describe_destination(envelope: &Envelope) -> String {
    let Envelope { exchange, routing_key, .. } = envelope;
    match &**exchange {
        "" => format!("queue `{routing_key}`"),
        _ if routing_key.is_empty() => format!("exchange `{exchange}` with an empty routing key"),
        _ => format!("exchange `{exchange}` with routing key `{routing_key}`"),
    }
}

/// Builds a failure with the broker's reply code, and its reply text as the cause. An error without
/// a reply gets the code `connection`, and is itself the cause.
pub(super) fn failure_with_reply_code(
    class: FailureClass,
    message: String,
    error: &Error,
) -> Failure {
    let failure = Failure::new(class, message);
    match error.kind() {
        ErrorKind::ProtocolError(reply) => failure
            .code(reply.get_id().to_string())
            .cause(ReplyText(reply.get_message().to_string())),
        _ => failure.code("connection").cause(error.clone()),
    }
}

/// The broker's reply text, as an error that can be a failure's cause.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct ReplyText(String);

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use lapin::protocol::AMQPError;
    use pgoutbox_sink::pasted::{AWKWARD_NAMES, run_fix_commands};
    use regex::Regex;

    use super::*;

    /// The server has begun the AMQP handshake, as it must have to send a reply code.
    const HAS_GREETED: bool = true;

    /// Returns a context whose virtual host and user are both called `name`.
    fn context_named(name: &str) -> AmqpErrorContext {
        let vhost = name.to_owned();
        let username = name.to_owned();
        AmqpErrorContext {
            server: "mq:5672".to_owned(),
            vhost,
            username,
            topology_fixes: TopologyFixes::new("http://mq:15672", name),
            create: None,
        }
    }

    fn broker_error(code: u16) -> Error {
        ErrorKind::ProtocolError(AMQPError::from_id(code, "no".into()).unwrap()).into()
    }

    #[test]
    fn a_pasted_permission_fix_allows_exactly_the_exchange() {
        for name in AWKWARD_NAMES {
            let denied = context_named(name).exchange_failure(name, &broker_error(ACCESS_REFUSED));
            let calls = run_fix_commands(&denied);
            // Word 6 is the pattern of the write permission, between the empty ones for configure
            // and read.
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
            // The same name serves as the virtual host, user, exchange, queue and routing key, to
            // test the quoting of each.
            let context = context_named(name);
            let [vhost, named, source] =
                ["--vhost", "--name", "--source"].map(|field| format!("{field}={name}"));
            let admin = ["rabbitmqadmin", "--host=mq", "--port=15672", &vhost, "declare"];
            // A binding names neither a queue nor the routing key of one event.
            let binding = ["binding", &source, "--destination-type=queue", "--destination=QUEUE"];
            let bind = [&admin[..], &binding].concat();
            assert_eq!(
                run_fix_commands(&context.exchange_failure(name, &broker_error(NOT_FOUND))),
                [
                    [&admin[..], &["exchange", &named, "--type=topic"]].concat(),
                    [&bind[..], &["--routing-key=#"]].concat(),
                ]
            );

            let envelope = Envelope {
                exchange: name.into(),
                routing_key: name.into(),
                message_id: Bytes::new(),
            };
            let unroutable = basic::Return { reply_code: UNROUTABLE, ..Default::default() };
            assert_eq!(
                run_fix_commands(&context.returned_message_failure(&envelope, &unroutable)),
                [[&bind[..], &["--routing-key=KEY"]].concat()]
            );
            let to_queue = Envelope { exchange: "".into(), ..envelope.clone() };
            assert_eq!(
                run_fix_commands(&context.returned_message_failure(&to_queue, &unroutable)),
                [[&admin[..], &["queue", &named]].concat()]
            );

            let list = ["rabbitmqctl", "list_queues", "-p", name, "name", "online", "members"];
            assert_eq!(run_fix_commands(&context.confirm_timeout_failure(&envelope)), [list]);

            let authenticate = ["rabbitmqctl", "authenticate_user", name];
            assert_eq!(
                run_fix_commands(
                    &context.login_failure(&broker_error(ACCESS_REFUSED), HAS_GREETED)
                ),
                [authenticate]
            );
            let add = vec!["rabbitmqctl", "add_vhost", name];
            let permit = vec!["rabbitmqctl", "set_permissions", "-p", name, name, "", ".*", ".*"];
            assert_eq!(
                run_fix_commands(&context.login_failure(&broker_error(NOT_ALLOWED), HAS_GREETED)),
                [add, permit]
            );
        }
    }

    #[test]
    fn the_fix_for_an_empty_virtual_host_suggests_the_default_one() {
        // A URL that ends with `/` selects the virtual host with an empty name.
        let failure = AmqpErrorContext { vhost: String::new(), ..context_named("guest") }
            .login_failure(&broker_error(NOT_ALLOWED), HAS_GREETED);
        assert!(failure.known_fix().unwrap().contains("`/%2f`"), "{failure:?}");
    }
}
