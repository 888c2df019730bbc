//! Tests delivery to each kind of sink: Kafka, RabbitMQ, HTTP, NATS, SQS and SNS.
//!
//! Besides one module for each kind, there are these:
//!
//! | Module | Purpose |
//! |---|---|
//! | `kafka_pool` | Tests that resizing the pool of Kafka producers neither loses nor reorders events |
//! | `kafka_retention` | Tests that Kafka does not expire an old event on arrival |
//! | `mixed` | Tests one relay with both a Kafka sink and a RabbitMQ sink |
//! | `auto_creation` | Tests the creation of missing topics, exchanges and queues |
//! | `subscribers` | Tests RabbitMQ queues that are deleted, unbound or full, beside healthy ones |
//! | `abandoned_requests` | Tests a webhook's request that is unanswered when its session ends |
//! | `amazon_emulated` | Tests SQS and SNS on emulators |
//! | `amazon_scripted` | Tests SQS and SNS against scripted responses |
//! | `conformance` | Tests the guarantees that every sink must keep |
//! | `deduplication` | Tests that deduplication IDs differ between databases, and never change within one |
//! | `degraded` | Tests destinations that hang, throttle or fail for some keys |
//! | `last_record` | Tests that each key's last record is its newest event, even after redeliveries |
//! | `no_duplicates` | Tests that a takeover does not send events that Kafka already has |
//! | `driver` | Provides the fixture that runs one real sink without a database |
//! | `outbox` | Provides the fixture for a whole relay: an outbox table, and a configuration with one sink |
//!
//! `database.insert(aggregate_type, key, n)` commits event number `n`, with the payload `{"n": n}`.
//! `topics.create` takes a name, a partition count, a replication factor and topic settings.
//! RabbitMQ's `bind` takes an exchange, a queue and a routing key. `run_pgoutbox` returns whether a
//! command succeeded, and its output. `check` runs `pgoutbox check`, and
//! `expect_finding_and_get_fix` asserts that one finding has the given severity and texts.
//!
//! `SinkOutbox::create` takes the settings of the sink `out` and of its only route. `insert_many`
//! writes a range of events, and gives event `n` the key `n % 20`. `wait_settled_with_parked` waits
//! until everything is confirmed, and exactly the given events are parked.
//! `assert_complete_and_ordered(numbers, count)` checks that the events `0..count` have arrived in
//! order for each key.
//!
//! A test's webhook chooses each status with `respond_with`: 204 accepts the event, 422 rejects it
//! permanently, and `HANG` never answers. `read(n)` returns the accepted requests after the first
//! `n`, whereas `requests()` counts all attempts.
//!
//! A `SinkDriver` takes the relay's place, and numbers the pushed events from 0. It lists the
//! delivered events in `acked`, the rejected ones in `poison`, and each attempt that may be retried
//! in `returned`. In a *reset*, the sink hands back all events in flight, which `recall_in_flight`
//! requests and `resets` counts. `blocked_code` returns the error code of a blocked destination, or
//! of the whole sink for `None`. A *probe* starts a sink as `pgoutbox check` does. A `Poison`
//! failure blames the event, a `Fixable` one needs an operator, and a `Transient` one may end
//! without help.

pub(crate) mod kafka_sink;
mod kafka_pool;
mod kafka_retention;
pub(crate) mod rabbitmq_sink;
pub(crate) mod mixed;
pub(crate) mod auto_creation;
pub(crate) mod subscribers;
mod abandoned_requests;
mod amazon_emulated;
mod amazon_scripted;
mod conformance;
mod deduplication;
mod degraded;
mod driver;
mod http;
mod last_record;
mod nats;
mod no_duplicates;
mod outbox;
