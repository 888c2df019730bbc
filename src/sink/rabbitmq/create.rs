//! Creates exchanges, queues and bindings that are missing, as `create` says.
//!
//! What exists is left as it is, and nobody has to be allowed to create it: so each thing is looked for first.
//! Two relays that create the same do each other no harm.

use std::collections::HashSet;
use std::sync::Arc;

use lapin::options::{ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable, LongString, ShortString};
use lapin::{Channel, Error, ExchangeKind};

use super::error::{Site, coded, reply_code};
use super::gates::MOST;
use super::link::{BrokerConnection, FailedAt, answered};
use super::message::Envelope;
use super::tap::Greeting;
use crate::config::{CreateExchanges, MAX_AMQP_NAME};
use crate::primitives::failure::{Class, Failure};

/// Exchanges, and queues behind the default one, that are known to be there.
#[derive(Debug)]
pub(super) struct CreatedRoutes {
    how: CreateExchanges,
    exchanges: HashSet<Arc<str>, foldhash::fast::RandomState>,
    queues: HashSet<Arc<str>, foldhash::fast::RandomState>,
}

impl CreatedRoutes {
    pub(super) fn new(how: CreateExchanges) -> Self {
        Self { how, exchanges: HashSet::default(), queues: HashSet::default() }
    }

    /// The broker had no route for a message. If a configured queue should have received it, returns that queue, and has
    /// the exchange's objects declared again before its next message.
    pub(super) fn on_no_route(&mut self, envelope: &Envelope) -> Option<String> {
        let queue = self.how.queue_for(&envelope.exchange, &envelope.routing_key)?;
        match &*envelope.exchange {
            "" => self.queues.remove(&envelope.routing_key),
            exchange => self.exchanges.remove(exchange),
        };
        Some(queue)
    }

    pub(super) fn has(&self, envelope: &Envelope) -> bool {
        match &*envelope.exchange {
            "" => self.queues.contains(&envelope.routing_key),
            exchange => self.exchanges.contains(exchange),
        }
    }

    pub(super) fn add(&mut self, envelope: &Envelope) {
        let (known, name) = match &*envelope.exchange {
            "" => (&mut self.queues, &envelope.routing_key),
            _ => (&mut self.exchanges, &envelope.exchange),
        };
        // What is forgotten is looked for again.
        if known.len() >= MOST {
            known.clear();
        }
        known.insert(Arc::clone(name));
    }
}

/// Something that messages need.
#[derive(Clone, Copy, Debug)]
enum Part<'a> {
    Exchange(&'a str),
    Queue(&'a str),
}

/// One exchange with its queues in the making.
struct Creation<'a> {
    broker: &'a BrokerConnection,
    how: &'a CreateExchanges,
    channel: Channel,
    /// Whether nothing may be created.
    is_trial: bool,
    missing: Vec<String>,
}

impl BrokerConnection {
    /// Makes sure that `exchange` is there with its queues; behind the default exchange that is the queue
    /// `routing_key`. Gives what was missing, which a trial leaves so.
    ///
    /// # Errors
    ///
    /// Fixable: we may not create it. Transient: the broker does not answer, or has something against it now.
    pub(super) async fn create(
        &self,
        how: &CreateExchanges,
        exchange: &str,
        routing_key: &str,
        is_trial: bool,
    ) -> Result<Vec<String>, Failure> {
        let channel = self.open_plain().await?;
        let mut creation = Creation { broker: self, how, channel, is_trial, missing: Vec::new() };
        if exchange.is_empty() {
            creation.ensure(Part::Queue(routing_key)).await?;
            return Ok(creation.missing);
        }
        creation.ensure(Part::Exchange(exchange)).await?;
        for (queue, keys) in how.queues_of(exchange) {
            if queue.len() > MAX_AMQP_NAME {
                let message = format!("queue `{queue}` cannot be created: its name is too long");
                return Err(Failure::fixable(message).fix("shorten it under `create.queues`"));
            }
            creation.ensure(Part::Queue(&queue)).await?;
            for key in keys.iter().filter(|_| !is_trial) {
                creation.bind(exchange, &queue, key).await?;
            }
        }
        Ok(creation.missing)
    }

    /// The same for several exchanges, and queues behind the default one.
    pub(super) async fn create_all(
        &self,
        how: &CreateExchanges,
        exchanges: &[String],
        queues: &[String],
        is_trial: bool,
    ) -> Result<Vec<String>, FailedAt> {
        let exchanges = exchanges.iter().map(|exchange| (exchange.as_str(), ""));
        let mut missing = Vec::new();
        for (exchange, queue) in exchanges.chain(queues.iter().map(|queue| ("", queue.as_str()))) {
            let name = if exchange.is_empty() { queue } else { exchange };
            let created = self.create(how, exchange, queue, is_trial).await;
            missing.extend(created.map_err(|failure| (Some(name.to_owned()), failure))?);
        }
        missing.dedup();
        Ok(missing)
    }
}

impl Creation<'_> {
    async fn ensure(&mut self, part: Part<'_>) -> Result<(), Failure> {
        match answered(self.declare(part, true)).await {
            Ok(()) => return Ok(()),
            Err(error) if reply_code(&error) == Some(404) => {}
            Err(error) => return Err(self.broker.site.uncreated(part, &error)),
        }
        self.missing.push(self.words(part));
        // The broker has closed the channel over the question.
        self.channel = self.broker.open_plain().await?;
        if self.is_trial {
            return Ok(());
        }
        let declared = answered(self.declare(part, false)).await;
        declared.map_err(|error| self.broker.site.uncreated(part, &error))?;
        tracing::info!("created {}", self.words(part));
        Ok(())
    }

    /// Declares a part; with `is_question`, only if it exists.
    async fn declare(&self, part: Part<'_>, is_question: bool) -> Result<(), Error> {
        match part {
            Part::Exchange(name) => {
                let options = ExchangeDeclareOptions {
                    passive: is_question,
                    durable: true,
                    ..ExchangeDeclareOptions::default()
                };
                let kind = ExchangeKind::Custom(self.how.exchange_type.to_owned());
                let name = ShortString::from(name);
                self.channel.exchange_declare(name, kind, options, FieldTable::default()).await
            }
            Part::Queue(name) => {
                let options = QueueDeclareOptions {
                    passive: is_question,
                    durable: true,
                    ..QueueDeclareOptions::default()
                };
                let name = ShortString::from(name);
                self.channel.queue_declare(name, options, self.queue_arguments()).await.map(drop)
            }
        }
    }

    /// The arguments of a new queue. The broker ignores them in a passive declaration, so an existing queue may have others.
    fn queue_arguments(&self) -> FieldTable {
        let mut arguments = FieldTable::default();
        let kind = AMQPValue::LongString(LongString::from(self.how.queue_type));
        arguments.insert(ShortString::from("x-queue-type"), kind);

        // From RabbitMQ 4.0, a quorum queue drops a message after 20 redeliveries unless its limit is -1. Earlier versions
        // have no default limit, and with -1 they would drop a message at its first redelivery.
        let major_version = self.broker.tap.greeting().and_then(Greeting::major_version);
        if self.how.queue_type == "quorum" && major_version.is_some_and(|major| major >= 4) {
            arguments.insert(ShortString::from("x-delivery-limit"), AMQPValue::LongInt(-1));
        }
        arguments
    }

    async fn bind(&self, exchange: &str, queue: &str, key: &str) -> Result<(), Failure> {
        let [from, to, key] = [exchange, queue, key].map(ShortString::from);
        let options = QueueBindOptions::default();
        let binding = self.channel.queue_bind(to, from, key, options, FieldTable::default());
        let bound = answered(binding).await;
        bound.map_err(|error| self.broker.site.uncreated(Part::Queue(queue), &error))
    }

    /// ``exchange `events` (topic)``
    fn words(&self, part: Part<'_>) -> String {
        match part {
            Part::Exchange(name) => format!("exchange `{name}` ({})", self.how.exchange_type),
            Part::Queue(name) => format!("queue `{name}` ({})", self.how.queue_type),
        }
    }
}

impl Site {
    fn uncreated(&self, part: Part<'_>, error: &Error) -> Failure {
        let Self { username, .. } = self;
        let (Part::Exchange(name) | Part::Queue(name)) = part;
        let what = if matches!(part, Part::Exchange(_)) { "exchange" } else { "queue" };
        if reply_code(error) != Some(403) {
            let message = format!("cannot create {what} `{name}` yet");
            return coded(Class::Transient, message, error);
        }
        let message = format!("`{username}` lacks permission to create or bind {what} `{name}`");
        coded(Class::Fixable, message, error).fix(format!(
            "`{}` (or use patterns that match only these exchanges and queues)",
            self.permit(".*", ".*", ".*")
        ))
    }
}
