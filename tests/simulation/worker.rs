//! The queues between a session and the store, and the ways in which a job fails.

use std::collections::VecDeque;

use pgoutbox::internals::failure::Failure;
use pgoutbox::internals::outbox::Value;
use pgoutbox::internals::parked::{Fate, ParkedEvent};
use pgoutbox::internals::relay::{ParkedRequest, StoreAnswer, StoreJob};

use crate::actions::Execution;
use crate::coverage::Reached;
use crate::store::{Lease, is_write};
use crate::world::World;

pub struct Worker {
    pub lease: Lease,
    pub jobs: VecDeque<StoreJob>,
    pub answers: VecDeque<StoreAnswer>,
    /// The first job may have been applied, so it is repeated until it succeeds.
    is_repeating: bool,
}

impl Worker {
    pub fn new(lease: Lease) -> Self {
        Self { lease, jobs: VecDeque::new(), answers: VecDeque::new(), is_repeating: false }
    }

    pub fn execute(&mut self, execution: Execution, world: &mut World<'_>) {
        let Some(mut job) = self.jobs.pop_front() else { return };
        let execution =
            if std::mem::take(&mut self.is_repeating) { Execution::Complete } else { execution };
        let mut missing = Vec::new();
        match (execution, &mut job) {
            (Execution::Partial, StoreJob::Load(firsts, limit)) => {
                firsts.truncate(1);
                *limit = 1;
            }
            (Execution::Partial, StoreJob::Park(events)) => {
                missing.extend(
                    events.extract_if(.., |event| needs_row(event)).map(|event| event.place),
                );
            }
            (Execution::OmitsFirst, StoreJob::Park(events)) => missing.push(events.remove(0).place),
            _ => {}
        }
        let mut answer = None;
        if execution != Execution::Failed {
            answer = world.store.execute(self.lease, &job, &mut world.wal);
            if world.store.is_held_by(self.lease) {
                world.observe_job(&job);
            }
        }
        if let Some(StoreAnswer::Parked(Ok(receipt))) = &mut answer {
            world.coverage.mark_if(Reached::MissingRow, !missing.is_empty());
            receipt.missing = missing;
        }
        world.coverage.mark_if(Reached::FailedJob, execution == Execution::Failed);
        world
            .coverage
            .mark_if(Reached::UncertainWrite, execution == Execution::Uncertain && is_write(&job));
        // The lost answer would have warned the operator, who may retry the skipped events.
        if let (Execution::Uncertain, StoreJob::Ask(ParkedRequest::Skip { filter, .. })) =
            (execution, &job)
        {
            filter
                .ids
                .iter()
                .for_each(|id| world.facts[id.parse::<usize>().unwrap()].may_repeat = true);
        }
        let failure = || Failure::transient("the store failed");
        self.answers.extend(match (execution, &job) {
            (Execution::Complete | Execution::Partial | Execution::OmitsFirst, _)
            | (_, StoreJob::Refuse(..)) => answer,
            (Execution::Failed, StoreJob::Park(_)) => Some(StoreAnswer::Parked(Err(failure()))),
            (_, StoreJob::Load(..)) => Some(StoreAnswer::Loaded(Err(failure()))),
            (_, StoreJob::Ask(_)) => Some(StoreAnswer::Asked(Err(failure()))),
            (_, StoreJob::Park(_) | StoreJob::Remove(..) | StoreJob::Record(_)) => {
                self.is_repeating = true;
                self.jobs.push_front(job);
                None
            }
        });
    }
}

fn needs_row(event: &ParkedEvent) -> bool {
    event.fate == Fate::Parked
        && event.event.tuple.values().any(|value| matches!(value, Value::Omitted(_)))
}
