//! What goes into a step of the core, and what comes out.

use tokio::time::Instant;

use crate::outbox::Position;
pub use crate::primitives::clock::Now;
use crate::primitives::failure::Failure;
use crate::relay::control::{ParkedAnswer, ParkedRequest};
use crate::relay::report::snapshot::SessionSnapshot;
use crate::relay::resend::ResendOrder;
use crate::relay::source::{Batch, Health};
use crate::relay::store::{StoreAnswer, StoreJob};

pub enum Input<'a> {
    /// A sink's mailbox may have reports.
    SinkReports,
    Store(StoreAnswer),
    Resend(ResendOrder),
    /// Only while `Core::accepts_request`. [`Effects::reply`] answers it, possibly in a later step.
    Request(ParkedRequest),
    /// Batches that are ready. The core takes them only while `Core::accepts_batch`.
    Batches(&'a mut dyn Iterator<Item = Batch>),
    Tick(Health),
    /// [`Effects::wake_at`] has passed.
    Wake,
    /// Drain and stop. Only while `Core::accepts_stop`.
    Stop,
    /// The source failed. Events in flight get a grace period.
    SourceEnded(Failure),
    /// The source must be released immediately.
    Disconnect(Failure),
    /// A batch that arrives after [`End::Stopped`] or [`End::Reopen`]. Only positions before its first event count.
    FinalBatch(Batch),
}

/// A reused buffer. The driver takes the jobs and options after each step.
#[derive(Debug, Default)]
pub struct Effects {
    /// Everything up to here is settled. Never decreases.
    pub confirm: Position,
    pub store_jobs: Vec<StoreJob>,
    pub reply: Option<Result<ParkedAnswer, Failure>>,
    /// An operator may have submitted a resend job.
    pub wake_resender: bool,
    pub status: Option<SessionSnapshot>,
    /// When to send [`Input::Wake`].
    pub wake_at: Option<Instant>,
    pub end: Option<End>,
}

/// Why a session is over.
#[derive(Debug)]
pub enum End {
    Stopped,
    /// The session drained so that lanes or the storage can change.
    Reopen,
    SourceLost(Failure),
    /// The relay halted under `on_halt: exit`.
    Exit(Failure),
}
