//! Tests the Kafka and RabbitMQ sinks on their own. `driver` provides the fixture that runs one
//! real sink without a database.
//!
//! A `SinkDriver` takes the relay's place, and numbers the pushed events from 0. It lists the
//! delivered events in `acked`, the rejected ones in `poison`, and each attempt that may be retried
//! in `returned`. In a *reset*, the sink hands back all events in flight, which `recall_in_flight`
//! requests and `resets` counts. `blocked_code` returns the error code of a blocked destination, or
//! of the whole sink for `None`. A *probe* starts a sink as `pgoutbox check` does. A `Poison`
//! failure blames the event, a `Fixable` one needs an operator, and a `Transient` one may end
//! without help.

pub(crate) mod kafka_sink;
pub(crate) mod rabbitmq_sink;
mod driver;
