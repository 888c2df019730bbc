//! The interface between the driver and the core.
//!
//! The driver calls `Core::step` with one [`Input`] at a time, and then carries out the
//! [`Effects`].

use pgoutbox_outbox::Position;
pub use pgoutbox_primitives::clock::Now;
use pgoutbox_primitives::failure::Failure;
use tokio::time::Instant;

use crate::control::{ParkedAnswer, ParkedRequest};
use crate::resend::ResendOrder;
use crate::source::{Batch, Health};
use crate::status::snapshot::SessionSnapshot;
use crate::store::{StoreAnswer, StoreJob};

pub enum Input<'a> {
    /// A sink's mailbox may have updates.
    SinkUpdates,
    /// The store has answered a job, or reports which writes are durable. It may also report
    /// *fencing*: the session must end, because another process owns the stream or the outcome
    /// of a write is unknown.
    Store(StoreAnswer),
    /// The resender has an order for the core, such as a page of events to send.
    Resend(ResendOrder),
    /// An operator has made a request about parked events. The driver sends this only while
    /// `Core::accepts_request` returns true. [`Effects::reply`] answers it, possibly in a later
    /// step.
    Request(ParkedRequest),
    /// The source has batches ready. The core takes them only while `Core::accepts_batch` returns
    /// true.
    Batches(&'a mut dyn Iterator<Item = Batch>),
    /// The periodic timer has fired. The value is the source's current health.
    Tick(Health),
    /// [`Effects::wake_at`] has passed.
    Wake,
    /// The session should drain and stop. The driver sends this only while `Core::accepts_stop`
    /// returns true.
    Stop,
    /// The session should drain briefly and stop, so that a standby takes over. The value is the
    /// reason, for the status. The driver sends this only while `Core::is_running` returns true.
    MakeWay(String),
    /// The source has failed. The session waits for a grace period, so that events in flight can be
    /// acknowledged, and then ends.
    SourceEnded(Failure),
    /// The session must end without a grace period, for example because the database is shutting
    /// down.
    Disconnect(Failure),
    /// A batch has arrived after a session that still has its source has ended. Its events are
    /// left for the next session, but the positions before the first of them can still be
    /// confirmed.
    FinalBatch(Batch),
}

/// What the driver must do after a step. The driver reuses one value, and takes out what it acts on
/// after each step.
#[derive(Debug, Default)]
pub struct Effects {
    /// The position to confirm to the source. Everything up to it is settled, and it never
    /// decreases.
    pub confirm: Position,
    /// The jobs to submit to the store, in order.
    pub store_jobs: Vec<StoreJob>,
    /// The answer to the pending [`Input::Request`], once there is one.
    pub reply: Option<Result<ParkedAnswer, Failure>>,
    /// The driver must wake the resender, so that it checks whether an operator has requested a
    /// new resend.
    pub wake_resender: bool,
    /// A new snapshot for the relay's status, if this step has taken one.
    pub status: Option<SessionSnapshot>,
    /// When to send [`Input::Wake`].
    pub wake_at: Option<Instant>,
    /// Why the session is over, or `None` while it continues.
    pub end: Option<SessionEnd>,
}

/// Why a session is over.
#[derive(Debug)]
pub enum SessionEnd {
    /// The session has drained after [`Input::Stop`].
    Stopped,
    /// The session has drained after [`Input::MakeWay`].
    MadeWay,
    /// The session has drained so that a new one can start, for example because a topic's partition
    /// count has changed or a backfill starts or ends.
    Reopen,
    /// The source has failed or was disconnected.
    SourceLost(Failure),
    /// The relay has halted, and the setting `on_halt: exit` makes the process exit instead of
    /// waiting for an operator.
    Exit(Failure),
}
