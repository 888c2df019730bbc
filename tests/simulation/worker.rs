//! Models the task that runs a simulated session's store jobs in order. An [`Execution`] says how
//! the next job goes:
//!
//! | Execution | Effect |
//! |---|---|
//! | `Complete` | The job succeeds |
//! | `Failed` | The job fails without an effect |
//! | `Uncertain` | The job commits, but its result is lost |
//! | `Partial` | Reading parked events returns only one. Parking omits oversized events, as if their outbox rows were deleted |
//! | `OmitsFirst` | Parking leaves out its first event |

use std::collections::VecDeque;

use pgoutbox_outbox::Value;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::control::ParkedRequest;
use pgoutbox_relay::parked::{ParkedEvent, ParkedState};
use pgoutbox_relay::store::{StoreAnswer, StoreJob};

use crate::actions::Execution;
use crate::coverage::Reached;
use crate::store::{Lease, is_write};
use crate::world::World;

pub struct Worker {
    /// The session's right to write to the store. It ends when another session opens the store.
    pub lease: Lease,
    pub jobs: VecDeque<StoreJob>,
    /// The answers that the core has not taken yet.
    pub answers: VecDeque<StoreAnswer>,
    /// Whether the first job is being retried, because it may have been applied or must not be
    /// lost. The retry always succeeds.
    is_retrying: bool,
}

impl Worker {
    pub fn new(lease: Lease) -> Self {
        Self { lease, jobs: VecDeque::new(), answers: VecDeque::new(), is_retrying: false }
    }

    /// Runs the oldest job, if there is one. Then it queues the answer, or puts the job back for a
    /// retry.
    pub fn execute(&mut self, execution: Execution, world: &mut World<'_>) {
        let Some(mut job) = self.jobs.pop_front() else { return };
        let execution = if self.is_retrying { Execution::Complete } else { execution };
        self.is_retrying = false;

        // Reduce the job to the part that succeeds, and collect the places of the events that will
        // not be stored.
        let mut missing_places = Vec::new();
        match (execution, &mut job) {
            // A load names the first event of each key to read, and limits the number of events.
            (Execution::Partial, StoreJob::Load(queue_heads, limit)) => {
                queue_heads.truncate(1);
                *limit = 1;
            }
            (Execution::Partial, StoreJob::Park(events)) => {
                missing_places.extend(
                    events.extract_if(.., |event| needs_outbox_row(event)).map(|event| event.place),
                );
            }
            (Execution::OmitsFirst, StoreJob::Park(events)) => {
                missing_places.push(events.remove(0).place);
            }
            _ => {}
        }

        let mut answer = None;
        if execution != Execution::Failed {
            answer = world.store.execute(self.lease, &job, &mut world.wal);
            if world.store.is_held_by(self.lease) {
                // Update the checks' facts with what the job has done to the store.
                world.observe_job(&job);
            }
        }
        if let Some(StoreAnswer::Parked(Ok(parking_result))) = &mut answer {
            world.coverage.record_if(Reached::MissingRow, !missing_places.is_empty());
            parking_result.missing = missing_places;
        }
        world.coverage.record_if(Reached::FailedJob, execution == Execution::Failed);
        world.coverage.record_if(
            Reached::UncertainWrite,
            execution == Execution::Uncertain && is_write(&job),
        );

        // The checks must tolerate duplicates of skipped events if the skip's answer is lost. That
        // answer would have warned the operator that a broker may already have the events. Without
        // the warning, the operator may retry them.
        if let (Execution::Uncertain, StoreJob::ApplyRequest(ParkedRequest::Skip { filter, .. })) =
            (execution, &job)
        {
            for id in &filter.ids {
                let id: usize = id.parse().unwrap();
                world.facts[id].may_repeat = true;
            }
        }

        let failure = || Failure::transient("the store failed");
        let answer_for_core = match (execution, &job) {
            // A successful job keeps its answer. `RecordRejection` is treated like a success even
            // if it fails, because that write is only best effort.
            (Execution::Complete | Execution::Partial | Execution::OmitsFirst, _)
            | (_, StoreJob::RecordRejection(..)) => answer,
            (Execution::Failed, StoreJob::Park(_)) => Some(StoreAnswer::Parked(Err(failure()))),
            (_, StoreJob::Load(..)) => Some(StoreAnswer::Loaded(Err(failure()))),
            (_, StoreJob::ApplyRequest(_)) => Some(StoreAnswer::RequestApplied(Err(failure()))),
            // Parking with an unknown outcome is retried, and so is any unsuccessful removal or
            // write of receipts.
            (_, StoreJob::Park(_) | StoreJob::Remove(..) | StoreJob::WriteReceipts(_)) => {
                self.is_retrying = true;
                self.jobs.push_front(job);
                None
            }
        };
        if let Some(answer) = answer_for_core {
            self.answers.push_back(answer);
        }
    }
}

/// Returns whether parking `event` must read its outbox row, because a value was too large to be
/// kept in memory.
fn needs_outbox_row(event: &ParkedEvent) -> bool {
    event.state == ParkedState::Parked
        && event.event.tuple.values().any(|value| matches!(value, Value::Omitted(_)))
}
