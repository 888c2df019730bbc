//! When the core hands events to a sink. Commit times are near zero, so events that arrive after 250 ms are a backlog.

use crate::actions::Action::{self, ExpectInFlight, Insert, Run, RunSink, RunSource, Stop, Wait};
use crate::actions::Broker::{self, Kafka, RabbitMq};
use crate::actions::Kind::Valid;
use crate::regressions::replay;

/// Delivers one event, which must not wait, and reads another after `pause_ms`.
fn second_event(broker: Broker, pause_ms: u64) -> Vec<Action> {
    let insert = Insert(0, broker as usize * 2, Valid);
    // The first use of a topic waits for its metadata.
    let warm_up = [insert, Run, Run, Wait(100)];
    let first = [insert, RunSource, ExpectInFlight(broker, 1), RunSink(broker)];
    [&warm_up[..], &first, &[Wait(pause_ms), insert, RunSource]].concat()
}

#[test]
fn a_live_event_within_the_request_budget_is_sent_immediately() {
    replay(&[], &[second_event(Kafka, 0), vec![ExpectInFlight(Kafka, 1)]].concat());
}

#[test]
fn a_backlog_is_sent_by_the_timer_within_max_delay() {
    let held = vec![ExpectInFlight(Kafka, 0), Wait(35), ExpectInFlight(Kafka, 1)];
    replay(&[], &[vec![Wait(1000)], second_event(Kafka, 10), held].concat());
}

#[test]
fn a_stop_sends_what_is_held() {
    let held = vec![ExpectInFlight(Kafka, 0), Stop, ExpectInFlight(Kafka, 1)];
    replay(&[], &[vec![Wait(1000)], second_event(Kafka, 0), held].concat());
}

#[test]
fn rabbitmq_is_not_batched() {
    replay(
        &[],
        &[vec![Wait(1000)], second_event(RabbitMq, 0), vec![ExpectInFlight(RabbitMq, 1)]].concat(),
    );
}
