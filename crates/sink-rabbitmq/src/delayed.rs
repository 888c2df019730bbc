//! Finds out whether a returned message was in fact stored by a *delayed exchange*, which is one of
//! the plugin `rabbitmq_delayed_message_exchange`.
//!
//! Such an exchange stores a message that has a valid `x-delay` header, and routes it after that
//! delay. The broker returns the message all the same, exactly as if it were unroutable. Only the
//! exchange's type tells the two apart.
//!
//! AMQP has no query for the type, so [`ExchangeInspector`] declares the exchange as a delayed one
//! and reads the reply. That declaration cannot create or change anything, because it lacks the
//! argument `x-delayed-type`. It uses a connection of its own, which RabbitMQ 3.10 closes if the
//! plugin is missing.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use lapin::options::ExchangeDeclareOptions;
use lapin::types::{FieldTable, ShortString};
use lapin::{Channel, Connection, Error, ExchangeKind};
use pgoutbox_primitives::advice::PARKED_RETRY;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::shell;
use tokio::time::Instant;

use super::error::{
    ACCESS_REFUSED, AmqpErrorContext, exact_pattern, failure_with_reply_code, reply_code,
};
use super::link::{BrokerConnection, SocketGuard, close_gracefully, with_response_timeout};
use super::quarantine::MAX_TRACKED_NAMES;

const DELAYED_TYPE: &str = "x-delayed-message";

/// The error code of an event that waits because a delayed exchange cannot be ruled out.
const UNKNOWN_TYPE_CODE: &str = "exchange_type";

/// How long a lasting answer is reused. Each refusal costs a connection, and an error in the
/// broker's log.
const ANSWER_LIFETIME: Duration = Duration::from_secs(10);

/// What the broker has revealed of an exchange's type.
#[derive(Clone, Debug)]
pub(super) enum ExchangeType {
    Delayed,
    /// The exchange has another type, but may pass its messages on to a delayed one, through a
    /// binding or as its alternate exchange. AMQP does not reveal that.
    Ordinary,
    /// The exchange does not exist.
    Missing,
    /// The broker has no delayed exchanges.
    NoPlugin,
    /// The failure says why the broker has not told, and is that of the events which wait for it.
    Unknown(Failure),
}

/// Asks the server of one connection for the types of exchanges, one at a time.
pub(super) struct ExchangeInspector {
    broker: Arc<BrokerConnection>,
    /// The inspector's own connection, which is kept until the broker refuses a declaration.
    session: Option<Session>,
    answers: HashMap<Arc<str>, Answer>,
}

struct Session {
    channel: Channel,
    connection: Connection,
    _socket_guard: SocketGuard,
}

struct Answer {
    exchange_type: ExchangeType,
    /// The answer also applies to every message that needed it before this time.
    valid_until: Instant,
}

impl ExchangeInspector {
    pub(super) fn new(broker: Arc<BrokerConnection>) -> Self {
        Self { broker, session: None, answers: HashMap::new() }
    }

    /// Returns the type of an exchange, for a message that has needed it since `needed_at`.
    pub(super) async fn type_of(
        &mut self,
        exchange: &Arc<str>,
        needed_at: Instant,
    ) -> ExchangeType {
        if let Some(answer) = self.answers.get(exchange)
            && needed_at < answer.valid_until
        {
            return answer.exchange_type.clone();
        }

        let asked_at = Instant::now();
        let had_session = self.session.is_some();
        let mut exchange_type = self.ask(exchange).await;
        if had_session && matches!(exchange_type, ExchangeType::Unknown(_)) {
            // The idle connection may have ended, or its token may have expired.
            exchange_type = self.ask(exchange).await;
        }

        let valid_until = match exchange_type {
            // This answer settles events, so it must be newer than their returns. Otherwise they
            // would be lost if an ordinary exchange had replaced the delayed one.
            ExchangeType::Delayed => asked_at,
            // The exchange may be declared at any moment, and as a delayed one.
            ExchangeType::Missing => asked_at,
            _ => Instant::now() + ANSWER_LIFETIME,
        };
        if self.answers.len() >= MAX_TRACKED_NAMES {
            self.answers.clear();
        }
        let answer = Answer { exchange_type: exchange_type.clone(), valid_until };
        self.answers.insert(Arc::clone(exchange), answer);
        exchange_type
    }

    async fn ask(&mut self, exchange: &str) -> ExchangeType {
        let session = match self.session.take() {
            Some(session) => Ok(session),
            None => Session::open(&self.broker).await,
        };
        let context = &self.broker.error_context;
        let session = match session {
            Ok(session) => session,
            Err(cause) => return ExchangeType::Unknown(unknown_type_failure(exchange, cause)),
        };

        let Err(error) = session.declare_as_delayed(exchange).await else {
            self.session = Some(session);
            return ExchangeType::Delayed;
        };
        close_gracefully(&session.connection).await;
        type_in_refusal(&error.to_string(), exchange).unwrap_or_else(|| {
            let cause = context.inspection_failure(exchange, &error);
            ExchangeType::Unknown(unknown_type_failure(exchange, cause))
        })
    }
}

impl Session {
    async fn open(broker: &BrokerConnection) -> Result<Self, Failure> {
        let context = &broker.error_context;
        let (connection, socket_guard) = broker.credentials.log_in_again(context).await?;
        let channel = with_response_timeout(connection.create_channel()).await;
        let channel = channel.map_err(|error| context.connection_failure(&error))?;
        Ok(Self { channel, connection, _socket_guard: socket_guard })
    }

    async fn declare_as_delayed(&self, exchange: &str) -> Result<(), Error> {
        let name = ShortString::from(exchange);
        let kind = ExchangeKind::Custom(DELAYED_TYPE.to_owned());
        let options = ExchangeDeclareOptions { durable: true, ..ExchangeDeclareOptions::default() };
        let declaring = self.channel.exchange_declare(name, kind, options, FieldTable::default());
        with_response_timeout(declaring).await
    }
}

/// Reads the type of `exchange` from the reply to a refused declaration, if that reveals it.
///
/// RabbitMQ checks that it knows the type, then the user's permission, then the existing exchange's
/// type, and then its other properties. It validates the arguments only of a new exchange.
fn type_in_refusal(reply: &str, exchange: &str) -> Option<ExchangeType> {
    // The names come after the reason, and could imitate one.
    let (reason, _names) = reply.split_once(" exchange '").unwrap_or((reply, ""));
    let lacks_plugin = ["unknown", "invalid"]
        .iter()
        .any(|word| reason.contains(&format!("{word} exchange type '{DELAYED_TYPE}'")));
    // Only the broker may declare an exchange with a reserved name.
    let is_built_in = exchange.starts_with("amq.");

    if lacks_plugin {
        Some(ExchangeType::NoPlugin)
    } else if is_built_in || reason.contains("inequivalent arg 'type'") {
        Some(ExchangeType::Ordinary)
    } else if reason.contains("inequivalent arg '") {
        Some(ExchangeType::Delayed)
    } else if reason.contains("Invalid argument, 'x-delayed-type'") {
        Some(ExchangeType::Missing)
    } else {
        None
    }
}

/// Builds the failure of the events that wait for the type of `exchange`, which is unknown because
/// of `cause`.
fn unknown_type_failure(exchange: &str, cause: Failure) -> Failure {
    let message = format!(
        "events with `x-delay` wait until the relay can read whether exchange `{exchange}` is a \
         delayed one"
    );
    let remedy = cause.known_fix().unwrap_or("wait until the relay can open a second connection");
    let fix = remedy.to_owned();
    Failure::new(cause.class(), message).code(UNKNOWN_TYPE_CODE).fix(fix).cause(cause)
}

/// Builds the failure of the events to a destination at which the ordinary `exchange` has returned
/// a message with a delay.
pub(super) fn ambiguous_return_failure(exchange: &str) -> Failure {
    let message = format!(
        "exchange `{exchange}` has returned an event with `x-delay`: either no queue is bound for \
         it, or a delayed exchange behind `{exchange}` has stored it, and would store each retry"
    );
    let fix = format!(
        "bind your consumer's queue, or else make the route publish to the delayed exchange \
         itself; then run `{PARKED_RETRY} --all`"
    );
    Failure::fixable(message).code(UNKNOWN_TYPE_CODE).fix(fix)
}

impl AmqpErrorContext {
    /// Describes a declaration of `exchange` that has failed without revealing its type.
    fn inspection_failure(&self, exchange: &str, error: &Error) -> Failure {
        let Self { vhost, username, .. } = self;
        if reply_code(error) != Some(ACCESS_REFUSED) {
            return self.exchange_failure(exchange, error);
        }

        let message = format!("`{username}` lacks the configure permission on it");
        let pattern = exact_pattern(exchange);
        let grant = self.set_permissions_command(&pattern, &pattern, "");
        let list = shell::command(["rabbitmqctl", "list_permissions", "-p", vhost]);
        failure_with_reply_code(FailureClass::Fixable, message, error).fix(format!(
            "`{grant}` (this replaces all of the user's permissions in the virtual host, so add the \
             patterns that `{list}` shows)"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refusal_that_follows_the_comparison_of_types_proves_a_delayed_exchange() {
        // These replies are those of RabbitMQ 3.10 and 4.2, without their endings.
        for (reply, expected) in [
            ("COMMAND_INVALID - unknown exchange type 'x-delayed-message'", "Some(NoPlugin)"),
            ("COMMAND_INVALID - invalid exchange type 'x-delayed-message'", "Some(NoPlugin)"),
            ("PRECONDITION_FAILED - inequivalent arg 'type' for exchange 'x'", "Some(Ordinary)"),
            ("PRECONDITION_FAILED - inequivalent arg 'durable' for exchange 'x'", "Some(Delayed)"),
            ("PRECONDITION_FAILED - Invalid argument, 'x-delayed-type' must be", "Some(Missing)"),
            ("ACCESS_REFUSED - configure access to exchange 'x' in vhost '/' refused", "None"),
            ("ACCESS_REFUSED - configure access to exchange 'inequivalent arg 'a'", "None"),
        ] {
            assert_eq!(format!("{:?}", type_in_refusal(reply, "x")), expected, "{reply}");
        }

        let denied = "ACCESS_REFUSED - configure access to exchange 'amq.topic'";
        assert!(matches!(type_in_refusal(denied, "amq.topic"), Some(ExchangeType::Ordinary)));
    }
}
