//! Runs a contender in a process of its own, which a scenario may kill and start again.

use super::contender::{Contender, Running};
use super::debezium::Debezium;
use super::stage::{Fixture, Job};

pub(super) enum Killable<'a> {
    /// Debezium gets its own Kafka Connect worker instead of the shared one.
    Worker(Box<Debezium>),
    Other(Running<'a>),
}

impl<'a> Killable<'a> {
    pub(super) async fn start(fixture: &'a Fixture, contender: Contender, job: &Job) -> Self {
        match contender {
            Contender::Debezium(tuning) => {
                let connector = tuning.connector_config(&fixture.bench, job);
                Self::Worker(tuning.start_worker(&fixture.bench, &[&connector]).await.into())
            }
            _ => Self::Other(contender.start(fixture, job).await),
        }
    }

    pub(super) fn kill(&mut self) {
        match self {
            Self::Worker(worker) => worker.kill(),
            Self::Other(Running::Relay(relay)) => relay.kill(),
            Self::Other(Running::Child(client)) => client.kill(),
            Self::Other(Running::Connector(..)) => unreachable!("a shared worker"),
        }
    }

    /// Starts the contender again after [`Self::kill`].
    pub(super) async fn restart(&mut self, fixture: &'a Fixture, contender: Contender, job: &Job) {
        match self {
            Self::Worker(worker) => worker.restart().await,
            Self::Other(running) => *running = contender.start(fixture, job).await,
        }
    }

    pub(super) async fn stop(self) {
        match self {
            Self::Worker(worker) => drop(worker),
            Self::Other(running) => running.stop().await,
        }
    }
}
