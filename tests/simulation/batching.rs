//! Tests adaptive batching, which decides when the core hands events to a sink, with scripted
//! simulations. `Stop` asks the relay to shut down.
//!
//! All simulated commit times are near zero, and an event that is read over 250 ms after its commit
//! counts as a backlog. An initial `Wait(1000)` therefore turns all events into a backlog, whereas
//! they are *live* without it.

use crate::actions::Action::{self, ExpectInFlight, Insert, Run, RunSink, RunSource, Stop, Wait};
use crate::actions::Broker::{self, Kafka, RabbitMq};
use crate::actions::Kind::Valid;
use crate::regressions::replay;

/// Returns actions that deliver one event, which must be sent immediately, and read another after
/// `pause_ms`. Even a backlog's event is sent immediately if nothing was sent just before it.
fn deliver_one_and_read_next(broker: Broker, pause_ms: u64) -> Vec<Action> {
    let topic = if broker == Kafka { 0 } else { 2 };
    let insert = Insert(0, topic, Valid);
    // The first use of a topic waits for its metadata.
    let warm_up = [insert, Run, Run, Wait(100)];
    let first = [insert, RunSource, ExpectInFlight(broker, 1), RunSink(broker)];
    [&warm_up[..], &first, &[Wait(pause_ms), insert, RunSource]].concat()
}

#[test]
fn a_live_event_is_sent_immediately() {
    replay(&[], &[deliver_one_and_read_next(Kafka, 0), vec![ExpectInFlight(Kafka, 1)]].concat());
}

#[test]
fn a_backlog_is_sent_by_the_timer_within_max_delay() {
    // The event waits for its batch to fill. The default `max_delay` is 40 ms, of which the WAL
    // reader and the Kafka client get a part, so the core must send the event within 35 ms.
    let lingers_then_sent = vec![ExpectInFlight(Kafka, 0), Wait(35), ExpectInFlight(Kafka, 1)];
    replay(
        &[],
        &[vec![Wait(1000)], deliver_one_and_read_next(Kafka, 10), lingers_then_sent].concat(),
    );
}

#[test]
fn a_stop_sends_the_events_that_wait_for_a_batch() {
    let lingers_then_sent = vec![ExpectInFlight(Kafka, 0), Stop, ExpectInFlight(Kafka, 1)];
    replay(
        &[],
        &[vec![Wait(1000)], deliver_one_and_read_next(Kafka, 0), lingers_then_sent].concat(),
    );
}

#[test]
fn rabbitmq_is_not_batched() {
    replay(
        &[],
        &[
            vec![Wait(1000)],
            deliver_one_and_read_next(RabbitMq, 0),
            vec![ExpectInFlight(RabbitMq, 1)],
        ]
        .concat(),
    );
}
