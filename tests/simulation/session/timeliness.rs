//! A degraded destination delays other events only once and briefly, and is not flooded with retries.

use std::time::Duration;

use pgoutbox::internals::relay::{Health, Input, TICK};

use super::Session;
use crate::actions::{Action, Broker, Degradation, Key, Kind, NO_KEY, Setting, TOPICS, Topic};
use crate::checks::{Checked, ensure};
use crate::coverage::Reached;
use crate::sinks::TIMEOUT;

const SECOND: Duration = Duration::from_secs(1);

impl Session<'_, '_> {
    pub(super) fn isolate(&mut self, topic: Topic, how: Degradation) -> Checked {
        self.apply(Action::Run)?;
        // These settings ask for delays.
        let may_wait = [Setting::SmallStore, Setting::RateLimit, Setting::Refused("halt")];
        if !self.is_at_rest() || may_wait.into_iter().any(|it| self.world.has(it)) {
            return Ok(());
        }
        let is_webhook = self.world.has(Setting::Webhook) && Broker::of(topic) == Broker::RabbitMq;
        self.apply(Action::Degrade(topic, how))?;
        match how {
            Degradation::Hangs => self.beside_hanging(topic)?,
            Degradation::Slow => self.under_backpressure(topic, 20, TICK)?,
            Degradation::Throttles if is_webhook => {
                self.under_backpressure(topic, 70, TICK / 10)?;
            }
            Degradation::FailsKeys(_) if is_webhook => self.beside_failing_keys(topic)?,
            _ => return Ok(()),
        }
        self.world.coverage.mark(Reached::Isolated);
        Ok(())
    }

    fn beside_hanging(&mut self, topic: Topic) -> Checked {
        let window = self.world.config.source.limits().window_events;
        self.insert(vec![NO_KEY; window + 8], topic);
        for (offset, limit) in [(1, TIMEOUT + 10 * SECOND), (2, SECOND), (3, SECOND)] {
            self.insert([NO_KEY], topic);
            let healthy = self.insert([0], (topic + offset) % TOPICS);
            self.expect_written(healthy, limit, TICK)?;
        }
        Ok(())
    }

    /// Progress is not failure.
    fn under_backpressure(&mut self, topic: Topic, count: usize, step: Duration) -> Checked {
        let last = self.insert(vec![NO_KEY; count], topic);
        for id in last + 1 - count..=last {
            self.expect_written(id, 10 * SECOND, step)?;
            let is_calm = self.world.store.rows.is_empty() && !self.is_blocked();
            ensure!(Timeliness, is_calm, "a slow destination counts as failing");
        }
        let requests = self.clients[Broker::of(topic) as usize].0.lock().requests;
        // The limit takes up to 80 requests to find the rate.
        ensure!(
            Timeliness,
            requests <= count * 3 / 2 + 80,
            "{count} events took {requests} requests"
        );
        Ok(())
    }

    fn beside_failing_keys(&mut self, topic: Topic) -> Checked {
        self.apply(Action::BrokerDown(Broker::Kafka))?;
        self.apply(Action::Degrade(topic, Degradation::FailsKeys(5)))?;
        let last = self.insert(5..8, topic);
        for round in 0..20 {
            let healthy = self.insert([0], topic);
            self.expect_written(healthy, SECOND, TICK)?;
            (0..3).try_for_each(|_| self.pass(SECOND))?;
            ensure!(Timeliness, round < 2 || !self.is_blocked(), "a key's repeats are an outage");
        }
        self.expect_confirmed()?;
        self.apply(Action::Degrade(topic, Degradation::FailsKeys(6)))?;
        self.expect_written(last - 2, 32 * SECOND, SECOND)
    }

    /// Returns the last ID.
    fn insert(&mut self, keys: impl IntoIterator<Item = Key>, topic: Topic) -> usize {
        self.world.wal.uncommitted.extend(keys.into_iter().map(|key| (key, topic, Kind::Valid)));
        self.world.commit();
        self.world.facts.len() - 1
    }

    fn expect_written(&mut self, id: usize, limit: Duration, step: Duration) -> Checked {
        let deadline = self.world.now.instant + limit;
        while !self.world.facts[id].is_written {
            ensure!(
                Timeliness,
                self.world.now.instant < deadline,
                "event {id} is over {limit:?} late"
            );
            self.pass(step)?;
        }
        Ok(())
    }

    fn pass(&mut self, step: Duration) -> Checked {
        self.wait(step)?;
        if step < TICK {
            self.step(Input::Tick(Health::default()))?;
        }
        (0..2).try_for_each(|_| self.apply(Action::Run))
    }

    fn is_blocked(&self) -> bool {
        self.effects.status.as_ref().is_some_and(|it| it.state.name() == "blocked")
    }
}
