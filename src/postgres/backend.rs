//! PostgreSQL as a backend of the relay: chooses between the slot and polling, waits in standby, and explains failures.

mod comparison;
mod source;
mod lost;
mod receipts;
mod standby;
mod first_start;
mod take;
mod streaming;
mod polling;

use tracing::warn;

pub use self::comparison::UncomparedTables;
use self::lost::Lost;
use self::receipts::SessionReceipts;
pub use self::source::PostgresSource;
use self::standby::Standby;
use self::take::Overlap;
use crate::config::{Config, PostgresConfig, PreviewStart, SourceMode, TrialSource};
use crate::outbox::Position;
use crate::postgres::client::{
    self, Connector, HasSqlState as _, Settings, SqlSession, SqlState, functions,
};
use crate::postgres::jobs::resend;
use crate::postgres::preflight::recovery;
use crate::postgres::preflight::{Preflight, Reading, preflight};
use crate::postgres::replication::publication;
use crate::postgres::source::preview::Preview;
use crate::postgres::store;
use crate::postgres::store::budget;
use crate::postgres::store::deployment::TrialPosition;
use crate::postgres::store::state::Action;
use crate::postgres::store::{Decision, Edit, Owner, Stored, Unsent, View, deployment};
use crate::primitives::failure::{Class, Failure};
use crate::primitives::lsn::Lsn;
use crate::relay::backend::{
    Backend, Notice, OpenContext, Opened, Setback, Settled, Storage, Stream,
};
use crate::relay::report::journal::Tone;
use crate::relay::resend::Resender;
use crate::relay::store::{SessionStart, Store, StoreContent};
use crate::report::finding::Finding;

#[derive(Debug)]
pub struct Postgres {
    pub source: PostgresConfig,
    pub settings: Settings,
    /// How the last stream failed. Without it, the next one starts at the slot's position.
    lost: Option<Lost>,
    /// The last failure that was not transient, until a stream gets past it.
    setback: Option<Lost>,
    standby: Standby,
    overlap: Overlap,
    receipts: SessionReceipts,
}

impl Backend for Postgres {
    type Source = PostgresSource;

    fn cursor_name(&self) -> Option<String> {
        self.source.slot.clone().filter(|_| self.source.mode == SourceMode::Wal)
    }

    async fn preflight(&self, config: &Config) -> Result<Vec<Notice>, Failure> {
        let config = &config.for_postgres(&self.source);

        // A preview makes its own checks when it opens.
        if config.source.is_preview() {
            return Ok(Vec::new());
        }
        let report = checked(config, &self.settings).await?;
        let text = |finding: &Finding| format!("{}: {}", finding.subject, finding.message);
        let warnings =
            report.warnings().map(|it| Notice::Warning { message: text(it), fix: it.fix.clone() });
        Ok(warnings.chain(report.restricted.iter().map(|it| Notice::Info(text(it)))).collect())
    }

    async fn is_over_budget(&self, config: &Config) -> Result<bool, Failure> {
        if self.cursor_name().is_none() {
            return Ok(false);
        }
        let session = client::connect(&self.settings, "pgoutbox check").await?;
        budget::is_exceeded(&session, &config.for_postgres(&self.source)).await
    }

    async fn open(&mut self, context: OpenContext<'_>) -> Result<Opened<PostgresSource>, Failure> {
        let config = Box::new(context.config.for_postgres(&self.source));
        let context = context.with_config(&config);
        if let Some(TrialSource::Preview(start)) = &config.source.trial {
            return open_preview(context, start).await;
        }
        self.setback.take_if(|_| !context.has_setback);
        let mut report = self.checked_and_free(context).await?;
        self.receipts.store_unrecorded(&self.settings, &context.config.source).await?;
        let skipped = Box::pin(first_start::skipped_rows(&self.settings, &config, &report)).await?;
        let opened = match report
            .view
            .as_mut()
            .map_or(Action::Stream, |view| take::plan(&context.config.source, view))
        {
            action @ (Action::Poll | Action::Backfill) => {
                self.tell_what_a_failover_lost(None, context.journal).await;
                self.start_polling(context, action).await?
            }
            action => match self.start_streaming(context, &report, action).await {
                Ok(opened) => opened,
                Err(failure) => {
                    return Err(Box::pin(self.retry_if_recoverable(&config, failure)).await);
                }
            },
        };
        if matches!(opened, Opened::Stream(_)) {
            self.lost = None;
            self.standby = Standby::default();
            if let Some(notice) = skipped {
                warn!(fix = notice.fix, "skipped {}", notice.message);
                context.journal.note(Tone::Warning, format!("skipped {notice}"));
            }
        }
        Ok(opened)
    }

    async fn closed(
        &mut self,
        config: &Config,
        source: PostgresSource,
        failure: Failure,
        Settled { position, unrecorded }: Settled,
    ) -> (Failure, Option<Setback>) {
        let config = &config.for_postgres(&self.source);
        self.receipts.unrecorded.extend(unrecorded);
        let left = source.abandon().await;
        let mut lost = Lost {
            failure: Box::pin(self.retry_if_recoverable(config, failure)).await,
            position,
            left,
        };
        let is_lasting = lost.failure.class() != Class::Transient;
        let is_row = is_lasting && lost.left.unsendable.is_some();
        self.overlap = Overlap::default();
        if (is_row || publication::is_missing(&lost.failure))
            && self.replace_slot(config, &lost).await.unwrap_or(false)
        {
            self.lost = None;
            self.setback = None;
            return (
                Failure::transient("replacing the slot as `recover` requested").cause(lost.failure),
                None,
            );
        }
        let failure = self.explain(config, &lost, is_row).await;
        if failure.class() != Class::Transient {
            lost.failure = failure.clone();
        }
        let setback = is_lasting.then(|| {
            self.setback = Some(lost.clone());
            // Further polled rows at the same LSN are not past it.
            Setback {
                failure: lost.failure.clone(),
                position: Position::new(lost.left.heard.as_u64(), u64::MAX),
            }
        });
        self.lost = Some(lost);
        (failure, setback)
    }
}

impl Postgres {
    /// Parses the connection string; connects to nothing.
    pub fn new(config: &Config<PostgresConfig>) -> Result<Self, Failure> {
        Ok(Self {
            source: config.source.clone(),
            settings: Settings::of(config)?,
            lost: None,
            setback: None,
            standby: Standby::default(),
            overlap: Overlap::default(),
            receipts: SessionReceipts::default(),
        })
    }

    /// The same as [`checked`], once no other process holds the lease or the slot.
    async fn checked_and_free(
        &mut self,
        context: OpenContext<'_, PostgresConfig>,
    ) -> Result<Preflight, Failure> {
        loop {
            let report = checked(context.config, &self.settings).await?;
            let Some(slot) = &context.config.source.slot else { return Ok(report) };
            let needs_slot = !matches!(report.decision, Some(Decision::RunFromTables));
            let is_in_use = report.lease_holder.is_some()
                || needs_slot && report.slot.as_ref().is_some_and(|slot| slot.holder.is_some());
            if is_in_use && let Some(view) = &report.view {
                Box::pin(self.settle_ownership(context.config, &view.stored)).await?;
            }
            if report.is_pending(&context.config.source) {
                standby::wait_for_handover(context, &self.settings).await?;
            } else if report.lease_holder.is_some() {
                standby::wait_for_lease(context, &self.settings, slot).await?;
            } else if is_in_use {
                self.tell_what_a_failover_lost(None, context.journal).await;
                self.standby.wait_for_slot(context, &self.settings, slot).await?;
            } else if report.recovers_slot {
                self.receipts.store_unrecorded(&self.settings, &context.config.source).await?;
                let session = client::connect(&self.settings, "pgoutbox check").await?;
                if Box::pin(recovery::recover(&session, &context.config.source, slot)).await? {
                    let message = "recovering the invalidated slot; rows that were deleted before delivery are lost";
                    warn!(slot, "{message}");
                    context.journal.note(Tone::Warning, message);
                }
            } else {
                return Ok(report);
            }
        }
    }

    /// Call this before standing by. A printing trial must not become the standby of a relay that
    /// delivers, and such a relay must not wait for a printing trial.
    async fn settle_ownership(
        &self,
        config: &Config<PostgresConfig>,
        stored: &Stored,
    ) -> Result<(), Failure> {
        let session = client::connect(&self.settings, "pgoutbox check").await?;
        deployment::refuse_foreign_state(&session, config, stored).await?;
        if deployment::succeeds_printing_trial(&session, config, stored).await? {
            deployment::claim_from_printing_trial(&session, config, TrialPosition::Keep).await?;
        }
        Ok(())
    }

    /// An invalidation can end a stream with an error that would halt the relay. Another replica may have recovered it already.
    async fn retry_if_recoverable(
        &self,
        config: &Config<PostgresConfig>,
        failure: Failure,
    ) -> Failure {
        let is_of_slot = failure.is_any(&[
            SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE,
            SqlState::UNDEFINED_FILE,
            SqlState::UNDEFINED_OBJECT,
        ]);
        let recovers = |it: Preflight| {
            it.recovers_slot || matches!(it.decision, Some(Decision::RunFromTables))
        };
        if is_of_slot
            && config.source.recovers_lost_slot
            && self.cursor_name().is_some()
            && checked(config, &self.settings).await.is_ok_and(recovers)
        {
            return Failure::transient("the slot is being recovered").cause(failure);
        }
        failure
    }

    /// Gives up a slot that the server cannot decode any further, if `recover` has permitted that.
    async fn replace_slot(
        &self,
        config: &Config<PostgresConfig>,
        lost: &Lost,
    ) -> Result<bool, Failure> {
        let Some((slot, (epoch, _))) = config.source.slot.as_ref().zip(lost.left.written) else {
            return Ok(false);
        };
        let session = client::connect(&self.settings, "pgoutbox check").await?;
        let mut edit = Edit::begin(&session, slot).await?;
        let View { stored, mut state, catalog, .. } =
            View::require(&session, &config.source).await?;
        let failed_at = lost.left.unsendable.unwrap_or(lost.left.heard.max(lost.position.lsn()));
        // What was read before the failure may exist nowhere else.
        let is_drained = lost.left.eventful <= lost.position.lsn() || self.setback.is_some();
        if !(is_drained
            && stored.is_trusted
            && stored.row.epoch == epoch
            && failed_at < state.checkpoint.replace_before)
        {
            return Ok(false);
        }
        state.abandon_slot("the server cannot decode the slot");
        state.checkpoint.position = functions::wal_end(&session).await?;
        edit.take(&mut state, &catalog).await?;
        edit.commit(&state).await.map(|()| true)
    }

    /// Reads the parked events, which `owner` now owns, and starts the workers. `position` is where the source begins.
    async fn open_store(
        &self,
        config: &Config<PostgresConfig>,
        session: &SqlSession,
        owner: &Owner,
        position: Lsn,
        start: SessionStart,
    ) -> Result<(Storage, Option<Store>, Option<Resender>), Failure> {
        let holder = owner.holder.clone();
        let receipts = self.receipts.writer(&config.source, owner);
        let content = store::worker::content(session, &holder, position).await?;
        let content =
            StoreContent { takes_receipts: receipts.is_some(), start: start.into(), ..content };
        let connector = Connector::new(config, &self.settings);
        let resender = resend::worker::start(session, &connector, config, holder.clone()).await?;
        let store = store::worker::start(
            &connector,
            config.source.clone(),
            holder,
            position,
            &content,
            receipts,
        );
        Ok((Storage::Ready(content), Some(store), Some(resender)))
    }

    /// What the end of a stream means, where the server's own words say less than the catalog; `is_row` if the
    /// server could not send a row.
    async fn explain(&self, config: &Config<PostgresConfig>, lost: &Lost, is_row: bool) -> Failure {
        let source = &config.source;
        let failure = &lost.failure;
        let (Some(slot), true) = (&source.slot, is_row || publication::is_missing(failure)) else {
            return failure.clone();
        };
        // The publication is gone, for one.
        if let Err(found) = checked(config, &self.settings).await {
            return found;
        }
        let explained = async {
            let session = client::connect(&self.settings, "pgoutbox check").await?;
            let view = View::read(&session, source).await?;
            let unsent = Unsent::count(&session, source, view.as_ref()).await?;
            if is_row {
                return unsent.unsendable(&session, failure).await;
            }
            let name = &source.publication;
            let position = lost.position.lsn();
            let explained = store::made_after_slot(name, slot, position, &unsent);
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

/// Everything that `run` needs of PostgreSQL, or the first thing that is missing.
async fn checked(
    config: &Config<PostgresConfig>,
    settings: &Settings,
) -> Result<Preflight, Failure> {
    let (report, _) = preflight(config, settings, Reading::Old).await?;
    match report.first_error() {
        Some(failure) => Err(failure),
        None => Ok(report),
    }
}
