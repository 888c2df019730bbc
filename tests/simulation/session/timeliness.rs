//! Runs the action `Isolate` of a simulated session. It checks that a degraded destination delays
//! other events only once and briefly, and is not flooded with retries.

use std::time::Duration;

use pgoutbox_relay::core::{Input, TICK_INTERVAL};
use pgoutbox_relay::source::Health;

use super::Session;
use crate::actions::{Action, Broker, Degradation, Key, Kind, NO_KEY, Setting, TOPIC_COUNT, Topic};
use crate::checks::{Checked, ensure};
use crate::coverage::Reached;
use crate::sinks::{RESPONSE_TIMEOUT, SharedClient};

const SECOND: Duration = Duration::from_secs(1);
/// The ordering key of the events that must not be delayed.
const HEALTHY_KEY: Key = 0;

impl Session<'_, '_> {
    /// Degrades `topic`, and runs the check for that kind of degradation. The check is skipped if
    /// the relay is busy or has another fault.
    pub(super) fn check_isolation(&mut self, topic: Topic, degradation: Degradation) -> Checked {
        self.apply(Action::Run)?;
        // Healthy events are expected to wait if the store has room for only three events, the rate
        // is limited, or a rejection halts.
        let delaying_settings = [Setting::SmallStore, Setting::RateLimit, Setting::Refused("halt")];
        if !self.is_idle_and_healthy()
            || delaying_settings.into_iter().any(|it| self.world.has_setting(it))
        {
            return Ok(());
        }

        // With `Setting::Webhook`, the model of RabbitMQ acts as the webhook.
        let is_webhook =
            self.world.has_setting(Setting::Webhook) && Broker::of_topic(topic) == Broker::RabbitMq;
        self.apply(Action::Degrade(topic, degradation))?;
        match degradation {
            Degradation::Hangs => self.check_hanging_destination(topic)?,
            Degradation::Slow => {
                let event_count = 20;
                self.check_slow_destination(topic, event_count, TICK_INTERVAL)?;
            }
            Degradation::Throttles if is_webhook => {
                let event_count = 70;
                // A throttling destination accepts several events per tick, so the clock needs
                // finer steps.
                self.check_slow_destination(topic, event_count, TICK_INTERVAL / 10)?;
            }
            Degradation::FailsKeys(_) if is_webhook => self.check_failing_keys(topic)?,
            _ => return Ok(()),
        }
        self.world.coverage.record(Reached::Isolated);
        Ok(())
    }

    /// Overfills the window with events for the hanging `topic`, and then sends one event to each
    /// of the other topics. Only the first of those may have to wait for the sink's timeout.
    fn check_hanging_destination(&mut self, topic: Topic) -> Checked {
        let window = self.world.config.source.limits().window_events;
        let excess_events = 8;
        self.commit_events_for_keys(vec![NO_KEY; window + excess_events], topic);
        // The first healthy event waits until the hanging requests time out, plus a margin in which
        // the relay opens the circuit breaker and frees the window. From then on, a further
        // event for the hanging topic must not delay the others.
        for (topic_offset, max_delay) in
            [(1, RESPONSE_TIMEOUT + 10 * SECOND), (2, SECOND), (3, SECOND)]
        {
            self.commit_events_for_keys([NO_KEY], topic);
            let healthy =
                self.commit_events_for_keys([HEALTHY_KEY], (topic + topic_offset) % TOPIC_COUNT);
            self.expect_written(healthy, max_delay, TICK_INTERVAL)?;
        }
        Ok(())
    }

    /// Sends `count` events to a slow or throttling `topic`, advancing the clock by `step` at a
    /// time. The topic makes progress, so the relay must neither park nor become blocked. Apart
    /// from a fixed allowance, it may make at most half as many retries as there are events.
    fn check_slow_destination(&mut self, topic: Topic, count: usize, step: Duration) -> Checked {
        let last_id = self.commit_events_for_keys(vec![NO_KEY; count], topic);
        for id in last_id + 1 - count..=last_id {
            self.expect_written(id, 10 * SECOND, step)?;
            let is_treated_as_healthy = self.world.store.rows.is_empty() && !self.is_blocked();
            ensure!(Timeliness, is_treated_as_healthy, "a slow topic was treated as failing");
        }

        let SharedClient(client_state) = &self.clients[Broker::of_topic(topic) as usize];
        let requests = client_state.lock().requests;
        let allowed_retries = count / 2;
        // The relay adapts its number of concurrent requests by trial and error, for which it gets
        // this fixed allowance.
        let allowed_probing_requests = 80;
        ensure!(
            Timeliness,
            requests <= count + allowed_retries + allowed_probing_requests,
            "{count} events took {requests} requests"
        );
        Ok(())
    }

    /// Makes the webhook fail for three keys. Another key must stay timely, and the failing retries
    /// must not be mistaken for an outage.
    fn check_failing_keys(&mut self, topic: Topic) -> Checked {
        // The relay assumes an outage only if no destination works. Kafka goes down so that this
        // decision depends on the webhook alone.
        self.apply(Action::BrokerDown(Broker::Kafka))?;
        // Keys from 5 up fail, and keys 5, 6 and 7 get one event each.
        self.apply(Action::Degrade(topic, Degradation::FailsKeys(5)))?;
        let event_of_key_7 = self.commit_events_for_keys(5..8, topic);
        let event_of_key_5 = event_of_key_7 - 2;

        for round in 0..20 {
            let healthy = self.commit_events_for_keys([HEALTHY_KEY], topic);
            self.expect_written(healthy, SECOND, TICK_INTERVAL)?;
            for _ in 0..3 {
                self.advance_and_run(SECOND)?;
            }
            // The relay has two rounds to learn that only some keys fail.
            ensure!(Timeliness, round < 2 || !self.is_blocked(), "failing keys blocked the relay");
        }
        // The failing events must be parked by now, so that the confirmed position has passed every
        // event.
        self.expect_confirmed()?;

        // Key 5 recovers. Its event must be retried within a backoff of 30 s and a small margin,
        // although the other two keys still fail.
        self.apply(Action::Degrade(topic, Degradation::FailsKeys(6)))?;
        self.expect_written(event_of_key_5, 32 * SECOND, SECOND)
    }

    /// Commits one event to `topic` for each of `keys`, and returns the ID of the last event.
    fn commit_events_for_keys(
        &mut self,
        keys: impl IntoIterator<Item = Key>,
        topic: Topic,
    ) -> usize {
        self.world.wal.uncommitted.extend(keys.into_iter().map(|key| (key, topic, Kind::Valid)));
        self.world.commit();
        self.world.facts.len() - 1
    }

    /// Advances the clock by `step` at a time until the broker has written event `id`. Fails after
    /// `max_delay`.
    fn expect_written(&mut self, id: usize, max_delay: Duration, step: Duration) -> Checked {
        let deadline = self.world.now.instant + max_delay;
        while !self.world.facts[id].is_written {
            ensure!(
                Timeliness,
                self.world.now.instant < deadline,
                "event {id} is over {max_delay:?} late"
            );
            self.advance_and_run(step)?;
        }
        Ok(())
    }

    /// Advances the clock by `step`, and lets the source, the sinks and the store answer twice.
    fn advance_and_run(&mut self, step: Duration) -> Checked {
        self.wait(step)?;
        // `wait` sends the core its periodic `Tick` only for a step of at least `TICK_INTERVAL`, so
        // shorter steps send it here. A tick carries the source's `Health`, whose default
        // reports no problem.
        if step < TICK_INTERVAL {
            self.step(Input::Tick(Health::default()))?;
        }
        self.apply(Action::Run)?;
        self.apply(Action::Run)
    }

    fn is_blocked(&self) -> bool {
        self.effects.status.as_ref().is_some_and(|it| it.state.name() == "blocked")
    }
}
