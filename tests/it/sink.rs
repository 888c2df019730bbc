//! Tests delivery to each kind of sink: Kafka, RabbitMQ, HTTP, NATS, SQS and SNS.
//!
//! `tests/components` runs the Kafka and RabbitMQ sinks on their own. Besides `http` and `nats`,
//! there are these modules:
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

mod kafka_pool;
mod kafka_retention;
pub(crate) mod mixed;
pub(crate) mod auto_creation;
pub(crate) mod subscribers;
mod abandoned_requests;
mod amazon_emulated;
mod amazon_scripted;
mod conformance;
mod deduplication;
mod degraded;
mod http;
mod last_record;
mod nats;
mod no_duplicates;
