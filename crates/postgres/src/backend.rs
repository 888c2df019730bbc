//! Implements the relay's [`Backend`] for PostgreSQL. The supervisor calls it to open each session,
//! and after one fails.
//!
//! It waits as a standby while another instance is active, chooses between the slot and polling,
//! and explains failures.
//!
//! - The *lease* is the expiring right of an instance that reads the tables, and so does not hold
//!   the slot.
//! - The *epoch* is a number in the stored state that each session raises, to fence off earlier
//!   sessions. A session writes the state through a `StateOwner`. The owner's `claim` carries the
//!   session's epoch, and runs the statements on the parked events.
//! - The *overlap* is the events that were read from the tables, and that the slot may stream
//!   again.
//! - A *setback* is a failure that keeps the relay halted until a session gets past the position
//!   where it occurred.
//! - A row is *unsendable* if the walsender fails whenever it tries to send that row.
//! - A *preview* is a read-only trial. A *printing trial* advances a stored position, but only
//!   prints the events.
//! - A *deployment* is the stored description of who runs the relay: a configured relay or a trial,
//!   and its sinks.
//! - A *view* ([`RelayView`]) has the relay's state as it is stored (`stored`), a working copy of
//!   it (`state`) and the tables (`catalog`).
//!
//! | Module | Responsibility |
//! |---|---|
//! | `standby` | Waits until the slot or the lease is free, and yields them to a better instance |
//! | `take` | Chooses what the next session does, and takes over the stored state for it |
//! | `comparison` | Finds the parked events whose rows will be read again. [`UncomparedTables`] are the tables for which that has failed |
//! | `first_start` | Finds the existing rows that a new relay skips |
//! | `streaming`, `polling` | Open a session that reads the slot, or the tables |
//! | `source` | Presents the reader of any session as one type, [`PostgresSource`] |
//! | `receipts` | Carries unstored receipts from one session to the next |
//! | `lost` | Records how a session failed |

mod comparison;
mod source;
mod lost;
mod receipts;
mod standby;
mod first_start;
mod take;
mod streaming;
mod polling;

use pgoutbox_config::{Config, PostgresConfig, PreviewStart, SourceMode, TrialSource};
use pgoutbox_outbox::Position;
use pgoutbox_postgres_client::{
    self as client, Connector, HasSqlState as _, Settings, SqlSession, SqlState, functions,
};
use pgoutbox_postgres_jobs::resend::{self, ResendSignal};
use pgoutbox_postgres_replication::publication;
use pgoutbox_postgres_source::budget;
use pgoutbox_postgres_source::budget::StallTimer;
use pgoutbox_postgres_source::preview::Preview;
use pgoutbox_postgres_state::SessionAction;
use pgoutbox_postgres_store as store;
use pgoutbox_postgres_store::deployment::TrialPosition;
use pgoutbox_postgres_store::extra_row::instances::InstanceFollower;
use pgoutbox_postgres_store::extra_row::pause::PauseFollower;
use pgoutbox_postgres_store::session::worker;
use pgoutbox_postgres_store::{
    RelayView, StateOwner, StateTransaction, StoredState, UnprocessedRows, deployment,
};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_relay::backend::{
    Backend, Notice, OpenContext, Opened, RecurringFailure, SettledProgress, Storage, Stream,
};
use pgoutbox_relay::instances::InstanceChannel;
use pgoutbox_relay::pause::PauseChannel;
use pgoutbox_relay::resend::Resender;
use pgoutbox_relay::status::journal::{Journal, Tone};
use pgoutbox_relay::store::{SessionStart, Store, StoreContent};
use pgoutbox_report::finding::Finding;

pub use self::comparison::UncomparedTables;
use self::lost::FailedSession;
use self::receipts::SessionReceipts;
pub use self::source::PostgresSource;
use self::standby::{Standby, Yielding};
use self::take::Overlap;
use crate::preflight::{Decision, Preflight, PreflightPurpose, check_reload, preflight, recovery};

/// The backend's settings, and the state that it carries from one session to the next.
#[derive(Debug)]
pub struct Postgres {
    pub source: PostgresConfig,
    pub settings: Settings,
    /// Passes the stored pauses to the relay. The monitor shares it.
    pub pauses: PauseFollower,
    /// Keeps the relay in touch with its other instances. The monitor shares it.
    pub instances: InstanceFollower,
    /// Lets the monitor wake the resend worker of the current session.
    pub resend_signal: ResendSignal,
    /// How the previous session failed. If this is `None`, the next stream starts at the stored
    /// position or the slot's.
    failed_session: Option<FailedSession>,
    /// The last session whose failure was not transient. It is kept until a stream gets past that
    /// failure.
    setback: Option<FailedSession>,
    /// What this instance has observed of the slot's holder while waiting for it.
    standby: Standby,
    /// Measures for how long the slot has not moved while this instance waits for its broker.
    stall_timer: StallTimer,
    /// The digests by which a stream recognizes the events of the overlap.
    overlap: Overlap,
    /// Decides whether a session writes receipts, and keeps those that a failed session has not
    /// stored (`unrecorded`).
    receipts: SessionReceipts,
}

impl Backend for Postgres {
    type Source = PostgresSource;

    /// Returns the name of the permanent replication slot, or `None` if the relay polls or uses a
    /// temporary slot.
    fn cursor_name(&self) -> Option<String> {
        if self.source.mode == SourceMode::Wal { self.source.slot.clone() } else { None }
    }

    fn pause_channel(&self) -> PauseChannel {
        self.pauses.channel.clone()
    }

    async fn preflight(&self, config: &Config) -> Result<Vec<Notice>, Failure> {
        let config = &config.for_postgres(&self.source);

        // A preview makes its own checks when it opens.
        if config.source.is_preview() {
            return Ok(Vec::new());
        }
        let (report, session) = preflight(config, &self.settings, PreflightPurpose::Start).await?;
        // The pauses are loaded first, because finding other instances starts a test of the sinks,
        // which must know the pauses. The instances are followed even if the checks have failed, so
        // that the others still list this one.
        let verified = report.load_pauses_and_verify(session.as_ref(), &self.pauses).await;
        self.follow_instances_if_stored(&report);
        if let Some(session) = &session {
            // The instance must know whether it yields to a better one before it first tries to
            // take the stream.
            Box::pin(self.instances.refresh(session)).await;
        }
        verified?;

        let text = |finding: &Finding| format!("{}: {}", finding.subject, finding.message);
        let warnings = report
            .warnings()
            .map(|finding| Notice::Warning { message: text(finding), fix: finding.fix.clone() });
        // A restriction is a deliberate row filter or column list, so it is reported without a
        // warning.
        let restrictions = report.restrictions.iter().map(|finding| Notice::Info(text(finding)));
        Ok(warnings.chain(restrictions).collect())
    }

    async fn check_reload(&self, config: &Config) -> Result<(), Failure> {
        if self.source.is_preview() {
            return Ok(());
        }
        check_reload(&config.for_postgres(&self.source), &self.settings, &self.pauses).await
    }

    /// Returns whether the slot retains more WAL, or older WAL, than the WAL budget allows.
    async fn is_over_budget(&self, config: &Config) -> Result<bool, Failure> {
        // Only a permanent slot retains WAL.
        if self.cursor_name().is_none() {
            return Ok(false);
        }
        let session = client::connect(&self.settings, "pgoutbox check").await?;
        budget::is_exceeded(&session, &config.for_postgres(&self.source), &self.stall_timer).await
    }

    async fn open(&mut self, context: OpenContext<'_>) -> Result<Opened<PostgresSource>, Failure> {
        let config = Box::new(context.config.for_postgres(&self.source));
        let context = context.with_config(&config);
        if let Some(TrialSource::Preview(start)) = &config.source.trial {
            return open_preview(context, start).await;
        }

        // The supervisor knows a setback as a *recurring failure*, and forgets it once a session
        // has read past its position.
        if !context.has_recurring_failure {
            self.setback = None;
        }
        let mut report = self.wait_until_free(context).await?;
        self.receipts.store_unrecorded(&self.settings, &context.config.source).await?;
        // This notice describes the existing rows that will not be sent. It is logged once the
        // stream has opened.
        let skipped = Box::pin(first_start::skipped_rows(&self.settings, &config, &report)).await?;

        let action = match &mut report.view {
            Some(view) => take::plan_next_session(&context.config.source, view),
            // The relay has no stored state, as with a temporary slot.
            None => SessionAction::Stream,
        };
        let opened = match action {
            SessionAction::Poll | SessionAction::Backfill => {
                // With `None`, the call asks the server for its timeline.
                let known_primary = None;
                self.warn_of_failover_loss(known_primary, context.journal).await;
                self.start_polling(context, action).await?
            }
            action => match self.start_streaming(context, &report, action).await {
                Ok(opened) => opened,
                Err(failure) => {
                    return Err(Box::pin(self.transient_if_slot_recovers(&config, failure)).await);
                }
            },
        };

        if matches!(opened, Opened::Stream(_)) {
            self.failed_session = None;
            self.standby = Standby::default();
            if let Some(notice) = skipped {
                warn!(fix = notice.fix, "skipped {}", notice.message);
                context.journal.log_activity(Tone::Warning, format!("skipped {notice}"));
            }
        }
        Ok(opened)
    }

    /// Closes the source of a failed session, and remembers how it ended. Returns the failure to
    /// report and, unless it is transient, the setback.
    async fn close_failed_source(
        &mut self,
        config: &Config,
        mut source: PostgresSource,
        failure: Failure,
        SettledProgress { position, unstored_receipts: unrecorded }: SettledProgress,
    ) -> (Failure, Option<RecurringFailure>) {
        let config = &config.for_postgres(&self.source);
        self.receipts.unrecorded.extend(unrecorded);
        if failure.class() != FailureClass::Transient {
            Box::pin(self.store_final_position(&config.source, &mut source, position)).await;
        }
        let source_state = source.abandon().await;
        let mut failed = FailedSession {
            failure: Box::pin(self.transient_if_slot_recovers(config, failure)).await,
            position,
            source_state,
        };
        let is_permanent = failed.failure.class() != FailureClass::Transient;
        let is_row_unsendable = is_permanent && failed.source_state.unsendable.is_some();
        // Forget the overlap's digests. The next stream may then send those events twice.
        self.overlap = Overlap::default();

        let is_slot_undecodable = is_row_unsendable || publication::is_missing(&failed.failure);
        if is_slot_undecodable
            && self.abandon_slot_if_permitted(config, &failed).await.unwrap_or(false)
        {
            self.failed_session = None;
            self.setback = None;
            return (
                Failure::transient("replacing the slot as `recover` requested")
                    .cause(failed.failure),
                None,
            );
        }

        let failure = self.explain(config, &failed, is_row_unsendable).await;
        if failure.class() != FailureClass::Transient {
            failed.failure = failure.clone();
        }
        let setback = if is_permanent {
            self.setback = Some(failed.clone());
            // A position is an LSN and an ordinal, which numbers the polled rows that share that
            // LSN. The setback gets the highest ordinal, so that only a session that
            // reaches a later LSN counts as having got past it.
            let last_received_lsn = failed.source_state.received;
            Some(RecurringFailure {
                failure: failed.failure.clone(),
                position: Position::new(last_received_lsn.as_u64(), u64::MAX),
            })
        } else {
            None
        };
        // A walsender that has stopped answering can keep the slot. Its PID is remembered, so that
        // this relay does not take it for another, active instance.
        let ended = &failed.source_state;
        self.standby.abandoned_walsender =
            ended.timeouts.has_timed_out().then_some(ended.server.walsender_pid);
        self.failed_session = Some(failed);
        (failure, setback)
    }
}

impl Postgres {
    /// Parses the connection string, but does not connect.
    pub fn new(
        config: &Config<PostgresConfig>,
        instances: InstanceChannel,
    ) -> Result<Self, Failure> {
        let settings = Settings::from_config(config)?;
        Ok(Self {
            source: config.source.clone(),
            instances: InstanceFollower::new(config, &settings, instances),
            settings,
            pauses: PauseFollower::new(&config.source),
            resend_signal: ResendSignal::default(),
            failed_session: None,
            setback: None,
            standby: Standby::default(),
            stall_timer: StallTimer::default(),
            overlap: Overlap::default(),
            receipts: SessionReceipts::default(),
        })
    }

    /// Starts to exchange entries with the other instances, if the relay has stored state. Until
    /// then, the table for the entries may not exist.
    fn follow_instances_if_stored(&self, report: &Preflight) {
        if report.view.as_ref().is_some_and(|view| view.stored.current_state().is_some()) {
            self.instances.enable();
        }
    }

    /// Waits until no other process holds the lease or the slot, and returns the preflight report
    /// that shows this. It also waits for the handover to a new shard, yields to a better
    /// instance, and recovers an invalidated slot if the configuration asks for that.
    async fn wait_until_free(
        &mut self,
        context: OpenContext<'_, PostgresConfig>,
    ) -> Result<Preflight, Failure> {
        let mut yielding = Yielding::default();
        loop {
            let report = require_preflight(context.config, &self.settings).await?;
            self.follow_instances_if_stored(&report);
            let Some(slot) = &context.config.source.slot else { return Ok(report) };
            // With `RunFromTables`, the next session polls or creates a slot, so it does not
            // matter who holds the slot.
            let needs_slot = !matches!(report.decision, Some(Decision::RunFromTables));
            let is_slot_held = report.slot.as_ref().is_some_and(|slot| slot.holder.is_some());
            let is_in_use = report.lease_holder.is_some() || (needs_slot && is_slot_held);
            if is_in_use && let Some(view) = &report.view {
                Box::pin(self.resolve_ownership(context.config, &view.stored)).await?;
            }

            // `yielding` tracks how long this instance has left a free slot or lease to a better
            // instance. That wait starts again after anyone has held them.
            if is_in_use {
                yielding = Yielding::default();
            }

            let awaits_reshard = report.is_pending(&context.config.source);
            if awaits_reshard {
                standby::wait_for_handover(context, &self.settings).await?;
            } else if report.lease_holder.is_some() {
                let watch = &mut self.standby.lease;
                standby::wait_for_lease(context, &self.settings, slot, watch).await?;
            } else if is_in_use {
                // Only this instance knows how far it had read, so it must check for transactions
                // lost in a failover before it stands by.
                let known_primary = None;
                self.warn_of_failover_loss(known_primary, context.journal).await;
                self.standby.wait_for_slot(context, &self.settings, slot).await?;
            } else if !yielding.is_over() && self.instances.channel.must_yield() {
                let instances = &self.instances.channel;
                Box::pin(yielding.wait(context, &self.settings, slot, needs_slot, instances))
                    .await?;
            } else if report.recovers_slot {
                self.receipts.store_unrecorded(&self.settings, &context.config.source).await?;
                let session = client::connect(&self.settings, "pgoutbox check").await?;
                // The result is `false` if another instance has already begun the recovery, or if
                // the slot was dropped meanwhile.
                if Box::pin(recovery::recover(&session, &context.config.source, slot)).await? {
                    let message = "recovering the invalidated slot; rows that were deleted before delivery are lost";
                    warn!(slot, "{message}");
                    context.journal.log_activity(Tone::Warning, message);
                }
            } else {
                return Ok(report);
            }
        }
    }

    /// Tries to store `position`, up to which a failed stream has settled its events. A lasting
    /// failure ends each retry at the same place, before the slot learns of the latest events, so
    /// every retry would otherwise deliver them again.
    async fn store_final_position(
        &mut self,
        config: &PostgresConfig,
        source: &mut PostgresSource,
        position: Position,
    ) {
        let PostgresSource::Wal(wal, _) = source else { return };
        // The position may pass only events whose receipts are stored.
        if self.receipts.store_unrecorded(&self.settings, config).await.is_ok() {
            wal.confirm(position);
            wal.close().await;
        }
    }

    /// Fails if this process is a printing trial and the stored state belongs to another
    /// deployment. If the state belongs to a printing trial and this process delivers to a
    /// broker, it takes the state over and continues at the trial's position.
    ///
    /// Call this before standing by. A printing trial must not become the standby of a relay that
    /// delivers, and such a relay must not wait for a printing trial.
    async fn resolve_ownership(
        &self,
        config: &Config<PostgresConfig>,
        stored: &StoredState,
    ) -> Result<(), Failure> {
        let session = client::connect(&self.settings, "pgoutbox check").await?;
        deployment::check_trial_may_use_state(&session, config, stored).await?;
        if deployment::replaces_printing_trial(&session, config, stored).await? {
            deployment::claim_from_printing_trial(&session, config, TrialPosition::Keep).await?;
        }
        Ok(())
    }

    /// Makes `failure` transient if it comes from a lost slot that `on_slot_lost: recover` will
    /// replace, or that another instance is already replacing. The failure would otherwise halt
    /// the relay. Any other failure is returned unchanged.
    async fn transient_if_slot_recovers(
        &self,
        config: &Config<PostgresConfig>,
        failure: Failure,
    ) -> Failure {
        let may_be_lost_slot = failure.is_any(&[
            SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE,
            SqlState::UNDEFINED_FILE,
            SqlState::UNDEFINED_OBJECT,
        ]);
        // `RunFromTables` means that the recovery has already begun: the next session creates a
        // new slot.
        let recovers = |report: Preflight| {
            report.recovers_slot || matches!(report.decision, Some(Decision::RunFromTables))
        };
        if may_be_lost_slot
            && config.source.recovers_lost_slot
            && self.cursor_name().is_some()
            && require_preflight(config, &self.settings).await.is_ok_and(recovers)
        {
            return Failure::transient("the slot is being recovered").cause(failure);
        }
        failure
    }

    /// Gives up an undecodable slot, if `pgoutbox recover` has permitted that. Returns whether it
    /// did. The stored state then tells the next session to replace the slot.
    async fn abandon_slot_if_permitted(
        &self,
        config: &Config<PostgresConfig>,
        failed: &FailedSession,
    ) -> Result<bool, Failure> {
        let Some(slot) = &config.source.slot else { return Ok(false) };
        let Some(epoch) = failed.source_state.epoch else { return Ok(false) };

        let session = client::connect(&self.settings, "pgoutbox check").await?;
        let mut transaction = StateTransaction::begin(&session, slot).await?;
        let RelayView { stored, mut state, catalog, .. } =
            RelayView::require(&session, &config.source).await?;

        let settled_lsn = failed.position.lsn();
        let last_received_lsn = failed.source_state.received;
        let last_event_lsn = failed.source_state.last_event_end;
        let failed_at =
            failed.source_state.unsendable.unwrap_or(last_received_lsn.max(settled_lsn));
        // Events that were read before the failure may exist only in the slot, so they should be
        // settled before it is given up. If a setback is already recorded, an earlier
        // session has had its chance to settle them, and the replacement waits no longer.
        let is_drained = last_event_lsn <= settled_lsn || self.setback.is_some();
        // A state that was restored from a dump is not trusted, and a different epoch means that
        // another session has taken over.
        let still_owns_state = stored.is_trusted && stored.row.epoch == epoch;
        // `pgoutbox recover` permits the replacement for failures before the position
        // `replace_before`.
        let is_permitted = failed_at < state.checkpoint.replace_before;
        if !(is_drained && still_owns_state && is_permitted) {
            return Ok(false);
        }

        state.abandon_slot("the server cannot decode the slot");
        state.checkpoint.position = functions::wal_end(&session).await?;
        // This raises the epoch.
        transaction.take_ownership(&mut state, &catalog).await?;
        transaction.commit(&state).await?;
        Ok(true)
    }

    /// Loads the pauses and the parked events, and starts the store and resend workers. `position`
    /// is where the source begins. `start` is passed on to the core, and has what carries over from
    /// earlier sessions, such as the tables whose parked events must not be retried yet.
    ///
    /// Returns a description of what is already parked, the handle of the store worker, and that of
    /// the resend worker. Both handles are always `Some`, and are optional only to match the
    /// fields of [`Stream`].
    async fn open_store(
        &self,
        config: &Config<PostgresConfig>,
        session: &SqlSession,
        owner: &StateOwner,
        position: Lsn,
        start: SessionStart,
        journal: Journal,
    ) -> Result<(Storage, Option<Store>, Option<Resender>), Failure> {
        let claim = owner.claim.clone();
        self.pauses.refresh(session).await?;
        self.pauses.start_session(claim.clone());
        self.instances.start_session(claim.clone());

        let receipts = self.receipts.writer(&config.source, owner);
        let offset_scan = self.receipts.offset_scan(session, config).await?;
        let content = worker::read_content(session, &claim, position).await?;
        let content =
            StoreContent { takes_receipts: receipts.is_some(), start: start.into(), ..content };

        let connector = Connector::new(config, &self.settings);
        let signal = self.resend_signal.clone();
        let resender =
            resend::worker::start(session, &connector, config, claim.clone(), signal, journal)
                .await?;
        let store = worker::start(
            &connector,
            config.source.clone(),
            claim,
            position,
            &content,
            receipts,
            offset_scan,
        );
        Ok((Storage::Ready(content), Some(store), Some(resender)))
    }

    /// Returns the best explanation of a session's failure. For an unsendable row or a missing
    /// publication, the server's message says little, so this queries the catalog and the
    /// tables. If those queries fail, the original failure stands.
    async fn explain(
        &self,
        config: &Config<PostgresConfig>,
        failed: &FailedSession,
        is_row_unsendable: bool,
    ) -> Failure {
        let source = &config.source;
        let failure = &failed.failure;
        let Some(slot) = &source.slot else { return failure.clone() };
        if !is_row_unsendable && !publication::is_missing(failure) {
            return failure.clone();
        }

        // The preflight checks may find the cause, such as a dropped publication.
        if let Err(found) = require_preflight(config, &self.settings).await {
            return found;
        }

        let explained = async {
            let session = client::connect(&self.settings, "pgoutbox check").await?;
            let view = RelayView::read(&session, source).await?;
            let unprocessed = UnprocessedRows::count(&session, source, view.as_ref()).await?;
            if is_row_unsendable {
                return unprocessed.unsendable_row_failure(&session, failure).await;
            }
            // The publication exists now, so it must have been created after the slot's position.
            let name = &source.publication;
            let position = failed.position.lsn();
            let explained = store::publication_newer_than_slot(name, slot, position, &unprocessed);
            Ok::<_, Failure>(explained.cause(failure.clone()))
        };
        explained.await.unwrap_or_else(|_| failure.clone())
    }
}

async fn open_preview(
    context: OpenContext<'_, PostgresConfig>,
    start: &PreviewStart,
) -> Result<Opened<PostgresSource>, Failure> {
    let (preview, batches) = Preview::start(context.config, start, context.window.clone()).await?;
    Ok(Opened::Stream(Box::new(Stream {
        source: PostgresSource::Preview(preview),
        batches,
        start: Position::default(),
        store: None,
        storage: Storage::Ephemeral(Failure::fixable("a read-only preview cannot park events")),
        resender: None,
    })))
}

/// Runs the preflight checks. Returns their report if they pass, and their first error otherwise.
async fn require_preflight(
    config: &Config<PostgresConfig>,
    settings: &Settings,
) -> Result<Preflight, Failure> {
    // With the purpose `Start`, a missing column is a warning and not an error, because the slot
    // may still hold older rows that have it.
    let (report, _session) = preflight(config, settings, PreflightPurpose::Start).await?;
    match report.first_error() {
        Some(failure) => Err(failure),
        None => Ok(report),
    }
}
