//! Decides what a streaming session tells the slot, and what it stores about its tables
//! (docs/internals/design.md).
//!
//! [`Tracker::step`] takes the time and one [`Input`], and records in [`Effects`] what the driver
//! has to do. Nothing here waits, reads a clock or runs SQL, so the simulation runs this code
//! against a model of PostgreSQL.
//!
//! ```text
//!  reader: StreamState ─ ReaderProgress ─▶ guard: Tracker ── Query ──▶ PostgreSQL
//!                      ◀───── Permit ─────                ◀─ Response ─
//! ```
//!
//! The tracker works in [*checks*](check): fixed sequences of queries, with at most one in flight.
//! A check takes a snapshot, reads the catalog, verifies that the publication covers the tables,
//! and stores the progress. Once the stream is settled past a snapshot, that snapshot can be stored
//! as a *checkpoint*, which makes its rows processed.
//!
//! The submodules share these terms:
//!
//! - The *gate* is the point at which the reader holds a row back until the [`Permit`] admits it,
//!   so that it cannot overtake rows that the slot has missed.
//! - A *watched* table is pinned but keeps streaming, because it cannot be backfilled
//!   automatically.
//! - A *held* table is watched too, but its events are parked behind its gap.
//! - A [`Survey`] measures a backfill's extent.
//! - The *overlap* consists of the events that a backfill has settled, and that the slot may stream
//!   again. Sending such a row again *rewinds* its key to an old event.
//! - An *idle position* is that of a keepalive that arrived between transactions.
//! - The *pin barrier* is the WAL position of the last write that changed the stored tables or
//!   pins.
//!
//! | Submodule | Responsibility |
//! |---|---|
//! | `overlap` | Keeps the events of the overlap from being sent twice |
//! | `held_shapes` | Marks the events of a held table, so that the core parks them |
//! | `permit`, `stream` | The messages between the reader and the tracker, and how the reader applies a permit |
//! | `visibility` | Whether a streamed transaction must wait for a synchronous standby |
//! | `survey`, `backfill` | Measure the unprocessed rows of pinned tables, and end the session so that their backfill can run |
//! | `successors` | Delays the backfill of a table until the events of the one that it has replaced are settled |
//! | `interface` | The inputs, effects and queries that the tracker exchanges with its driver |
//! | `schedule`, `check` | When the next check runs, and which queries it issues |
//! | `checkpoint`, `change` | Which snapshots are stored, and the description of one write of the stored state |
//! | `protocol` | When the reader uses pgoutput protocol 2, which streams large transactions before their commit |

mod overlap;
mod held_shapes;
mod permit;
mod stream;
mod visibility;
mod survey;
mod interface;
mod schedule;
mod checkpoint;
mod successors;
mod backfill;
mod change;
mod protocol;
mod check;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_postgres_client::CANNOT_CONNECT_NOW;
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_store::{OwnTransactions, StateOwner, explain_state_failure};
use pgoutbox_postgres_table::{Catalog, PgSnapshot};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log::{debug, warn};
use pgoutbox_primitives::lsn::Lsn;
use tokio::time::Instant;

use self::backfill::PinnedTables;
pub use self::backfill::{backfill_start, next_session};
pub use self::change::StateChange;
use self::check::Check;
use self::checkpoint::Checkpoints;
pub use self::checkpoint::WalSnapshot;
pub use self::interface::{Effects, Input, OwnedState, Query, Response, TrackerConfig};
pub use self::overlap::BackfillOverlap;
pub use self::permit::{Permit, Protocol, ReaderProgress, ReopenReason, Urgency};
use self::protocol::Fallbacks;
pub use self::protocol::SlotSample;
pub use self::schedule::QUIET_PAUSE;
use self::schedule::Schedule;
pub use self::stream::StreamState;
pub use self::survey::{Survey, SurveyGoal, SurveyOutcome, SurveyRequest, SurveyStep, Writer};
pub use self::visibility::SendableCommits;

/// How long checks must keep failing before a transient cause, such as a lock or too many
/// connections, is reported to operators.
const TRANSIENT_FAILURE_GRACE: Duration = Duration::from_secs(60);

/// The steps of a clean stop. The last write of the stored state adds WAL, and `pg_upgrade` refuses
/// a slot with unconfirmed changes. The relay therefore streams and confirms up to the end of that
/// write before it stops.
///
/// ```text
/// FinalCheckpoint ──▶ AwaitingStream ──▶ Verifying ──▶ done
///                           ▲                │ the check stored a later position
///                           └────────────────┘
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Closing {
    /// The tracker runs a check that takes a checkpoint without the usual delay, and then reads the
    /// end of the WAL.
    FinalCheckpoint,
    /// The tracker waits until the reader has reached `end`, the end of the WAL.
    AwaitingStream { end: Lsn },
    /// The tracker runs another check. `stored` is the stored position before that check. If the
    /// check leaves it unchanged, the stop is complete at `end`.
    Verifying { end: Lsn, stored: Lsn },
}

/// The state machine that runs the checks of one streaming session, and issues the reader's
/// permits.
#[derive(Debug)]
pub struct Tracker {
    config: Arc<TrackerConfig>,
    permit: Permit,
    /// The reader's latest progress.
    reader_progress: ReaderProgress,
    /// The position that the relay has confirmed.
    confirmed: Lsn,
    /// The stored state, as it was last written.
    state: State,
    /// The session's own writes, which do not count as activity on the server.
    own_transactions: OwnTransactions,
    catalog: Arc<Catalog>,
    /// Whether `catalog` has a table whose rows only the progress horizon can cover.
    has_table_without_xid: bool,
    /// The catalog is current as of this snapshot.
    catalog_snapshot: PgSnapshot,
    /// `state` does not reflect the catalog yet.
    has_new_catalog: bool,
    /// The [`Catalog::signature`] when the publication was last found to cover all tables. The
    /// coverage is verified again only after DDL has changed that hash.
    covered_signature: Option<String>,
    /// The end of the WAL after the last write of the stored state.
    written_to: Lsn,
    /// Chooses which snapshots become checkpoints, and keeps the chosen one until the stream is
    /// settled past it.
    checkpoints: Checkpoints,
    pinned: PinnedTables,
    /// The periods in which the reader has fallen back from pgoutput protocol 2 to protocol 1.
    fallbacks: Fallbacks,
    schedule: Schedule,
    check: Option<Check>,
    closing: Option<Closing>,
    /// The number of failures since the last complete check.
    consecutive_failures: u32,
    failing_since: Option<Instant>,
}

impl Tracker {
    /// `owned` is the stored state of which the session has taken ownership. It is `None` for a
    /// session that stores nothing, such as one with a temporary slot, and `permit.has_state`
    /// is then false. The first check follows [`Input::Connected`].
    pub fn new(config: TrackerConfig, owned: Option<OwnedState>) -> Self {
        let has_state = owned.is_some();
        let stream_until = config.final_snapshot.as_ref().map(|it| it.wal_end);
        let mut permit = Permit::new(has_state, stream_until);
        let OwnedState { state, own_transactions, catalog, mut overlap } =
            owned.unwrap_or_else(OwnedState::empty);
        let mut pinned = PinnedTables::new(catalog.held.clone());
        pinned.record_streamed(std::mem::take(&mut overlap.held_digests));
        if permit.has_state {
            permit.stored = state.checkpoint.position;
            permit.overlap = Some(Arc::new(overlap));
        }
        Self {
            checkpoints: Checkpoints::new(&config),
            config: Arc::new(config),
            permit,
            reader_progress: ReaderProgress::default(),
            confirmed: Lsn::ZERO,
            state,
            own_transactions,
            has_table_without_xid: catalog.has_table_without_xid(),
            catalog: Arc::new(catalog),
            catalog_snapshot: PgSnapshot::default(),
            has_new_catalog: false,
            covered_signature: None,
            written_to: Lsn::ZERO,
            pinned,
            fallbacks: Fallbacks::default(),
            schedule: Schedule::default(),
            check: None,
            closing: None,
            consecutive_failures: 0,
            failing_since: None,
        }
    }

    /// Handles one input, and records in `effects` what the driver must do next.
    pub fn step(&mut self, now: Instant, input: Input, effects: &mut Effects) {
        let may_change_permit = !matches!(
            input,
            Input::ReaderProgress(_) | Input::Confirmed(_) | Input::CheckRequested(_)
        );
        match input {
            Input::ReaderProgress(mut reader_progress) => {
                // A watched table needs no backfill if the stream brings all its unprocessed rows.
                self.pinned.record_streamed(std::mem::take(&mut reader_progress.watched_digests));
                self.reader_progress = reader_progress;
            }
            Input::Confirmed(position) => self.confirmed = self.confirmed.max(position),
            Input::CheckRequested(urgency) => self.schedule.request(now, urgency),
            Input::Tick => self.on_tick(now, effects),
            Input::Connected => self.begin_check(now, effects),
            Input::Close => {
                self.closing = Some(Closing::FinalCheckpoint);
                self.begin_check(now, effects);
            }
            Input::Response(response) => self.on_response(now, response, effects),
            Input::Failed(failure) => self.on_failure(now, failure, effects),
        }

        if may_change_permit {
            effects.permit = Some(Arc::new(self.permit.clone()));
        }
        effects.wake_at = self.wake_at(now);
    }

    /// Whether a request for a check would have any effect. It has none if one with the same
    /// urgency is already pending.
    pub fn accepts_request(&self, urgency: Urgency) -> bool {
        !self.schedule.has_request(urgency)
    }

    /// Whether the driver must send [`Input::Tick`] as soon as the relay confirms a position.
    ///
    /// A pending snapshot may be settled only from a confirmation until the next event. With few
    /// events, the next confirmation is far off, so the tracker must not miss that moment.
    pub fn awaits_confirmation(&self) -> bool {
        self.checkpoints.is_pending_with_few_events(self.reader_progress.events)
    }

    /// Returns when the next [`Input::Tick`] is needed, or `None` while the tracker waits for a
    /// response or a connection.
    fn wake_at(&self, now: Instant) -> Option<Instant> {
        match self.closing {
            _ if self.check.is_some() => None,
            Some(Closing::AwaitingStream { .. }) => Some(now + schedule::MIN_PAUSE),
            Some(_) => None,
            None => {
                let next_check = self.next_check(now)?;
                // The reader's progress can bring the work forward, but it does not wake the
                // driver. A tick runs no query unless a check is due.
                let next_tick = self.work_at(now).map(|_| now + self.routine_pause());
                Some(next_tick.map_or(next_check, |at| at.min(next_check)))
            }
        }
    }

    fn next_check(&self, now: Instant) -> Option<Instant> {
        let quiet_pause = self.checkpoints.current_quiet_pause();
        let work_at = self.work_at(now);
        self.schedule.next_check(self.config.interval, quiet_pause, self.routine_pause(), work_at)
    }

    fn routine_pause(&self) -> Duration {
        schedule::routine_pause(self.catalog.tables.len())
    }

    /// Returns from when a check is needed to take or store a snapshot, or because a pinned table
    /// awaits a survey or a new session. Returns `None` if there is no such work.
    fn work_at(&self, now: Instant) -> Option<Instant> {
        if !self.permit.has_state {
            return None;
        }
        if self.pinned.is_busy() {
            return Some(now);
        }
        self.checkpoints.work_at(now, &self.reader_progress, self.confirmed)
    }

    fn on_tick(&mut self, now: Instant, effects: &mut Effects) {
        match self.closing {
            Some(Closing::AwaitingStream { end }) if self.reader_progress.idle_position >= end => {
                self.closing = Some(Closing::Verifying { end, stored: self.permit.stored });
                self.begin_check(now, effects);
            }
            Some(Closing::AwaitingStream { .. })
                if self.reader_progress.blocked_since.is_some() =>
            {
                // The permit is holding the reader back, so the reader will not reach the end of
                // the WAL. Setting `final_position` completes the stop, and zero
                // means that there is no position to confirm.
                effects.final_position = Some(Lsn::ZERO);
            }
            None if self.next_check(now).is_some_and(|at| at <= now) => {
                self.begin_check(now, effects);
            }
            _ => {}
        }
    }

    /// Abandons the current check, and reports the failure in the permit. The next check follows
    /// the driver's reconnect.
    fn on_failure(&mut self, now: Instant, failure: Failure, effects: &mut Effects) {
        self.check = None;
        self.schedule = Schedule::default();
        effects.query = None;
        // Setting `fenced` ends this session.
        if StateOwner::is_fenced(&failure) {
            self.permit.fenced = Some(failure);
            return;
        }

        debug!(%failure, "the source health check failed");
        self.consecutive_failures += 1;
        let since = *self.failing_since.get_or_insert(now);
        let failure = explain_state_failure(failure);
        // Operators are told that the state cannot be written only after a second failure in a row,
        // and only if the session stores state. A server that refuses connections because
        // it is shutting down does not count.
        let is_server_stopping = failure.error_code() == Some(CANNOT_CONNECT_NOW);
        let is_recurring =
            self.consecutive_failures > 1 && self.permit.has_state && !is_server_stopping;
        if is_recurring && self.consecutive_failures == 2 {
            warn!(%failure, fix = failure.known_fix(), "cannot write `pgoutbox.relay`; rows stay unprocessed, and delivery may stop");
        }

        let is_lasting =
            failure.class() != FailureClass::Transient || now >= since + TRANSIENT_FAILURE_GRACE;
        // `state_error` is the failure that operators see. `is_unwritable` lets the reader confirm
        // positions without waiting for a write, so that the slot keeps releasing WAL.
        self.permit.state_error = (is_recurring && is_lasting).then(|| failure.clone());
        self.permit.is_unwritable = self.consecutive_failures > 1;
        self.permit.failure = Some(failure);
    }
}
