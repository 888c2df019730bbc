//! Creates missing exchanges, queues and bindings, if a RabbitMQ sink has a `create` section in its
//! configuration.
//!
//! The sink does this at its start, and before the first message to an exchange. Each exchange and
//! queue is first declared passively, so an existing one is never changed, and needs no permission
//! to create it. Declarations are idempotent, so several relays can create the same objects. A dry
//! run, as in a test start, only lists what is missing.

use std::collections::HashSet;
use std::sync::Arc;

use lapin::options::{ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable, LongString, ShortString};
use lapin::{Channel, Error, ExchangeKind};
use pgoutbox_config::{CreateExchanges, MAX_AMQP_NAME_BYTES};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log;

use super::error::{
    ACCESS_REFUSED, AmqpErrorContext, NOT_FOUND, failure_with_reply_code, reply_code,
};
use super::link::{BrokerConnection, FailureAtDestination, with_response_timeout};
use super::message::Envelope;
use super::quarantine::MAX_TRACKED_NAMES;
use super::tap::Greeting;

/// Remembers the destinations that are known to exist, so that they are not declared for every
/// message.
#[derive(Debug)]
pub(super) struct DeclaredDestinations {
    /// The sink's `create` section, which also lists the queues to bind to each exchange.
    config: CreateExchanges,
    /// The exchanges that exist together with their configured queues and bindings.
    exchanges: HashSet<Arc<str>, foldhash::fast::RandomState>,
    /// The queues that exist, and are reached through the default exchange.
    queues: HashSet<Arc<str>, foldhash::fast::RandomState>,
}

impl DeclaredDestinations {
    pub(super) fn new(config: CreateExchanges) -> Self {
        Self { config, exchanges: HashSet::default(), queues: HashSet::default() }
    }

    /// Handles a message that the broker could not route. If a configured queue should have
    /// received it, this returns the queue's name and forgets the destination, so that it is
    /// declared again before its next message.
    pub(super) fn on_no_route(&mut self, envelope: &Envelope) -> Option<String> {
        let queue = self.config.queue_for(&envelope.exchange, &envelope.routing_key)?;
        match &*envelope.exchange {
            "" => self.queues.remove(&envelope.routing_key),
            exchange => self.exchanges.remove(exchange),
        };
        Some(queue)
    }

    /// Whether the destination of a message with this exchange and routing key is known to exist.
    pub(super) fn contains(&self, envelope: &Envelope) -> bool {
        match &*envelope.exchange {
            "" => self.queues.contains(&envelope.routing_key),
            exchange => self.exchanges.contains(exchange),
        }
    }

    /// Records that the message's destination exists.
    pub(super) fn add(&mut self, envelope: &Envelope) {
        let (known, name) = match &*envelope.exchange {
            "" => (&mut self.queues, &envelope.routing_key),
            _ => (&mut self.exchanges, &envelope.exchange),
        };
        // Routes can produce any number of names, so bound the memory. Forgetting a destination
        // only costs another check.
        if known.len() >= MAX_TRACKED_NAMES {
            known.clear();
        }
        known.insert(Arc::clone(name));
    }
}

#[derive(Clone, Copy, Debug)]
enum BrokerObject<'a> {
    Exchange(&'a str),
    Queue(&'a str),
}

/// Declares the exchange, queues and bindings of one destination, on a channel of its own.
struct Declarer<'a> {
    broker: &'a BrokerConnection,
    config: &'a CreateExchanges,
    channel: Channel,
    is_dry_run: bool,
    /// A description of each object that was found missing.
    missing: Vec<String>,
}

impl BrokerConnection {
    /// Ensures that `exchange` exists with its configured queues and bindings. For the default
    /// exchange, it ensures that the queue `routing_key` exists. Returns a description of each
    /// exchange and queue that was missing.
    ///
    /// # Errors
    ///
    /// The failure is `Fixable` if the user lacks permission or a queue's name is too long. It is
    /// `Transient` if the broker does not answer, or refuses for another reason.
    pub(super) async fn create(
        &self,
        config: &CreateExchanges,
        exchange: &str,
        routing_key: &str,
        is_dry_run: bool,
    ) -> Result<Vec<String>, Failure> {
        // A plain channel has no publisher confirms, which declarations do not need.
        let channel = self.open_plain_channel().await?;
        let mut declarer =
            Declarer { broker: self, config, channel, is_dry_run, missing: Vec::new() };
        if exchange.is_empty() {
            declarer.ensure(BrokerObject::Queue(routing_key)).await?;
            return Ok(declarer.missing);
        }

        declarer.ensure(BrokerObject::Exchange(exchange)).await?;
        for (queue, binding_keys) in config.queues_of(exchange) {
            if queue.len() > MAX_AMQP_NAME_BYTES {
                let message = format!("queue `{queue}` cannot be created: its name is too long");
                return Err(Failure::fixable(message).fix("shorten it under `create.queues`"));
            }
            declarer.ensure(BrokerObject::Queue(&queue)).await?;
            if !is_dry_run {
                for key in binding_keys {
                    declarer.bind(exchange, &queue, key).await?;
                }
            }
        }
        Ok(declarer.missing)
    }

    /// Calls [`Self::create`] for each of `exchanges`, and for each of the default exchange's
    /// `queues`. It stops at the first failure, and returns it with the name of its exchange or
    /// queue. Otherwise it returns the descriptions of the objects that were missing.
    pub(super) async fn create_all(
        &self,
        config: &CreateExchanges,
        exchanges: &[String],
        queues: &[String],
        is_dry_run: bool,
    ) -> Result<Vec<String>, FailureAtDestination> {
        // Turn both lists into the `exchange` and `routing_key` arguments of `create`. A named
        // exchange needs no routing key. A queue is addressed as the default exchange (""),
        // with its own name as the routing key.
        let exchanges = exchanges.iter().map(|exchange| (exchange.as_str(), ""));
        let queues = queues.iter().map(|queue| ("", queue.as_str()));

        let mut missing = Vec::new();
        for (exchange, queue) in exchanges.chain(queues) {
            let name = if exchange.is_empty() { queue } else { exchange };
            let created = self.create(config, exchange, queue, is_dry_run).await;
            missing.extend(created.map_err(|failure| (Some(name.to_owned()), failure))?);
        }
        remove_duplicates(&mut missing);
        Ok(missing)
    }
}

/// Keeps the first mention of each object. A dry run finds a missing queue once for every exchange
/// that it is bound to.
fn remove_duplicates(objects: &mut Vec<String>) {
    let mut seen = HashSet::new();
    objects.retain(|object| seen.insert(object.clone()));
}

impl Declarer<'_> {
    /// Checks whether the object exists. If not, records it in `missing`, and creates it unless
    /// this is a dry run.
    async fn ensure(&mut self, object: BrokerObject<'_>) -> Result<(), Failure> {
        let is_passive = true;
        match with_response_timeout(self.declare(object, is_passive)).await {
            Ok(()) => return Ok(()),
            Err(error) if reply_code(&error) == Some(NOT_FOUND) => {}
            Err(error) => return Err(self.broker.error_context.creation_failure(object, &error)),
        }

        self.missing.push(self.describe(object));
        if let BrokerObject::Exchange(name) = object {
            self.broker.deleted_exchanges.on_missing(name);
        }
        // The broker closes the channel when a passive declaration fails.
        self.channel = self.broker.open_plain_channel().await?;
        if self.is_dry_run {
            return Ok(());
        }

        let is_passive = false;
        let declared = with_response_timeout(self.declare(object, is_passive)).await;
        declared.map_err(|error| self.broker.error_context.creation_failure(object, &error))?;
        log::info!("created {}", self.describe(object));
        Ok(())
    }

    /// Declares a durable exchange or queue. With `is_passive`, it fails if the object is missing.
    async fn declare(&self, object: BrokerObject<'_>, is_passive: bool) -> Result<(), Error> {
        match object {
            BrokerObject::Exchange(name) => {
                let options = ExchangeDeclareOptions {
                    passive: is_passive,
                    durable: true,
                    ..ExchangeDeclareOptions::default()
                };
                let kind = ExchangeKind::Custom(self.config.exchange_type.to_owned());
                let name = ShortString::from(name);
                self.channel.exchange_declare(name, kind, options, FieldTable::default()).await
            }
            BrokerObject::Queue(name) => {
                let options = QueueDeclareOptions {
                    passive: is_passive,
                    durable: true,
                    ..QueueDeclareOptions::default()
                };
                let name = ShortString::from(name);
                self.channel.queue_declare(name, options, self.queue_arguments()).await.map(drop)
            }
        }
    }

    /// The arguments of a new queue. The broker ignores them in a passive declaration, so an
    /// existing queue may have others.
    fn queue_arguments(&self) -> FieldTable {
        let mut arguments = FieldTable::default();
        let kind = AMQPValue::LongString(LongString::from(self.config.queue_type));
        arguments.insert(ShortString::from("x-queue-type"), kind);

        let major_version = self.broker.tap.greeting().and_then(Greeting::major_version);

        // From RabbitMQ 4.0, a quorum queue drops a message after 20 redeliveries unless its limit
        // is -1. Earlier versions have no default limit, and with -1 they would drop a
        // message at its first redelivery.
        if self.config.queue_type == "quorum" && major_version.is_some_and(|major| major >= 4) {
            arguments.insert(ShortString::from("x-delivery-limit"), AMQPValue::LongInt(-1));
        }
        arguments
    }

    async fn bind(&self, exchange: &str, queue: &str, key: &str) -> Result<(), Failure> {
        let [from, to, key] = [exchange, queue, key].map(ShortString::from);
        let options = QueueBindOptions::default();
        let binding = self.channel.queue_bind(to, from, key, options, FieldTable::default());
        let bound = with_response_timeout(binding).await;
        bound.map_err(|error| {
            self.broker.error_context.creation_failure(BrokerObject::Queue(queue), &error)
        })
    }

    /// Describes the object for an operator, for example as ``exchange `events` (topic)``.
    fn describe(&self, object: BrokerObject<'_>) -> String {
        match object {
            BrokerObject::Exchange(name) => {
                format!("exchange `{name}` ({})", self.config.exchange_type)
            }
            BrokerObject::Queue(name) => format!("queue `{name}` ({})", self.config.queue_type),
        }
    }
}

impl AmqpErrorContext {
    /// Builds the failure for an object that could not be declared or bound.
    fn creation_failure(&self, object: BrokerObject<'_>, error: &Error) -> Failure {
        let Self { username, .. } = self;
        let (BrokerObject::Exchange(name) | BrokerObject::Queue(name)) = object;
        let kind = if matches!(object, BrokerObject::Exchange(_)) { "exchange" } else { "queue" };
        if reply_code(error) != Some(ACCESS_REFUSED) {
            let message = format!("cannot create {kind} `{name}` yet");
            return failure_with_reply_code(FailureClass::Transient, message, error);
        }

        let message = format!("`{username}` lacks permission to create or bind {kind} `{name}`");
        // The fix grants the configure, write and read permissions on all names.
        failure_with_reply_code(FailureClass::Fixable, message, error).fix(format!(
            "`{}` (or use patterns that match only these exchanges and queues)",
            self.set_permissions_command(".*", ".*", ".*")
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_of_several_exchanges_is_listed_once() {
        let mut missing =
            ["exchange a", "queue q", "exchange b", "queue q"].map(String::from).to_vec();
        remove_duplicates(&mut missing);
        assert_eq!(missing, ["exchange a", "queue q", "exchange b"]);
    }
}
