//! Opens a session that streams from the replication slot. The backend does this for
//! `SessionAction::Stream`, and for `SessionAction::FinishSlot`, which streams what the slot still
//! retains before the relay switches to polling.
//!
//! The slot is acquired first. Only then does the session take over the stored state by raising its
//! epoch. With a temporary slot, there is no state to take over, and the session cannot park
//! events.
//!
//! The parameter `report` is the result of the preflight. Its `view` is `None` if there is no
//! stored state.

use std::collections::HashMap;
use std::sync::Arc;

use pgoutbox_config::{Config, PostgresConfig, TrialSource};
use pgoutbox_outbox::Position;
use pgoutbox_postgres_client::{self as client, SqlSession};
use pgoutbox_postgres_replication::walsender::can_stream_large_transactions;
use pgoutbox_postgres_replication::{Identity, slot};
use pgoutbox_postgres_source::budget::SlotBudget;
use pgoutbox_postgres_source::poll::RowMarker;
use pgoutbox_postgres_source::progress::{BackfillOverlap, Protocol, WalSnapshot};
use pgoutbox_postgres_source::wal::{Subscription, Wal, read_snapshot};
use pgoutbox_postgres_state::{Checkpoint, SessionAction, StreamStart};
use pgoutbox_postgres_store::{self as store, RelayView, shards};
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::advice::CHECK;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log::{debug, info, warn};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_relay::backend::{OpenContext, Opened, Storage, Stream};
use pgoutbox_relay::status::journal::{Journal, Tone};
use pgoutbox_report::finding::Level;
use pgoutbox_report::parked::NO_SLOT_FIX;
use tokio::task::spawn_blocking;

use super::Postgres;
use super::lost::FailedSession;
use super::source::PostgresSource;
use super::standby::SLOT_ACTIVE;
use super::take::Takeover;
use crate::preflight::finish_slot::{require_no_messages, unfinished_slot_failure};
use crate::preflight::{Preflight, login};

const SERVER_VERSION_SQL: &str = "SELECT current_setting('server_version_num')::integer";

impl Postgres {
    /// Starts the WAL reader, its guard and the store's workers. Returns `Opened::Standby` if
    /// another process holds the slot.
    pub(super) async fn start_streaming(
        &mut self,
        context: OpenContext<'_, PostgresConfig>,
        report: &Preflight,
        action: SessionAction,
    ) -> Result<Opened<PostgresSource>, Failure> {
        let config = context.config;

        // If the setback occurred at an unsendable row, and the slot is still before that row, this
        // session would fail there too, so it is not started.
        //
        // The exception is a row whose commit precedes `replace_before`, which `pgoutbox recover`
        // sets. The relay may then replace its slot, and the session must run into the failure
        // again to trigger that.
        let replace_before = report.view.as_ref().map(|view| view.state.checkpoint.replace_before);
        if let Some(setback) = &self.setback
            && setback.is_retry_futile(report.slot.as_ref())
            && let Some(unsendable_commit) = setback.source_state.unsendable
            && replace_before.is_none_or(|limit| limit <= unsendable_commit)
        {
            return Err(setback.failure.clone());
        }

        let application_name = format!("pgoutbox:{}", config.name);
        let session = client::connect(&self.settings, &format!("{application_name} guard")).await?;
        // The stream starts at the stored position, or at the slot's if that is later. A position
        // in memory is not safe: a server that was restored from a snapshot looks like one that has
        // crashed, but can have new events before that position. Only a temporary slot, which has
        // no stored position, continues where the failed session left off.
        let resume = match &config.source.slot {
            Some(_) => report.view.as_ref().and_then(|view| view.state.checkpoint.resume_point()),
            None => self.failed_session.as_ref().map(FailedSession::settled_position),
        };
        let final_snapshot = match &report.view {
            Some(view) if action == SessionAction::FinishSlot => {
                Some(final_snapshot(&session, config, view).await?)
            }
            _ => None,
        };
        let coverage = report.coverage.as_ref();
        // A session that stores its progress ends when a table is renamed. It notices a rename by
        // comparing with these names.
        let mut table_names = HashMap::new();
        if let Some(view) = &report.view {
            for (oid, table) in &view.catalog.tables {
                table_names.insert(*oid, table.name.clone());
            }
        }

        let mut source = config.source.clone();
        // Large transactions are streamed only if the relay has a stored epoch, which requires a
        // permanent slot. Streaming them needs pgoutput protocol 2, and the session may have to
        // reconnect to fall back to protocol 1. The epoch then proves that nobody else has used the
        // slot in between.
        source.streams_large_transactions = source.streams_large_transactions
            && source.slot.is_some()
            && final_snapshot.is_none()
            && can_stream_large_transactions(
                session
                    .query_one("reading the server version", SERVER_VERSION_SQL, &[])
                    .await?
                    .get(0),
            );

        let previous_session =
            self.failed_session.as_ref().map_or_default(|failed| failed.source_state.clone());
        let catalog = match &report.view {
            Some(view) => view.catalog.clone(),
            None => Catalog::read(&session, &source, /* known */ Vec::new()).await?,
        };
        let subscription = Subscription {
            catalog: Arc::new(catalog),
            // If earlier sessions timed out waiting for the walsender, this one waits longer.
            timeouts: previous_session.timeouts,
            protocol: if source.streams_large_transactions && !previous_session.has_fallen_back {
                Protocol::V2
            } else {
                Protocol::V1
            },
            table_names: table_names.clone(),
            outbox_oids: report.view.as_ref().map_or_default(|it| it.state.outbox_oids(&source)),
            settings: self.settings.clone(),
            application_name,
            source,
            // A trial's temporary slot can start as a copy of an existing slot.
            slot_to_copy: match &config.source.trial {
                Some(TrialSource::CopyOfSlot(slot)) => Some(slot.clone()),
                _ => None,
            },
            required_columns: report.required_columns.clone(),
            // This maps each partition of an outbox table to that table.
            partitions: coverage.map_or_default(|it| it.partitions.clone()),
            check_interval: config.monitor.interval,
            // This is the WAL budget: the slot lag above which waiting events are parked.
            budget: SlotBudget::new(config, report.is_own_slot()),
            final_snapshot,
            copied_rows: self.receipts.copied_rows.clone(),
            waits_for_standbys: true,
        };

        let window = context.window.clone();
        let metrics = Arc::clone(context.metrics);
        let started = Wal::start(subscription, resume, window, metrics).await;
        let (mut wal, batches) = match started {
            Ok(started) => started,
            Err(failure) if failure.error_code() == Some(SLOT_ACTIVE) => {
                let slot = config.source.slot.as_deref().unwrap_or_default();
                let holder = slot::describe(&session, slot).await?.and_then(|slot| slot.holder);
                return Ok(Opened::Standby(self.standby.observe_holder(
                    &config.name,
                    slot,
                    holder,
                )));
            }
            Err(failure) if action == SessionAction::FinishSlot => {
                // A relay that is configured to poll may connect through a pooler, but finishing
                // needs a replication login. A pooler's rejection of that login looks like a
                // transient failure, so check the login separately to report the real cause.
                let finding =
                    Box::pin(login::check_for_finishing_slot(config, &self.settings)).await;
                if finding.severity == Level::Error && finding.class != FailureClass::Transient {
                    return Err(finding.to_failure());
                }
                if failure.class() == FailureClass::Transient {
                    return Err(failure);
                }
                return Err(unfinished_slot_failure(
                    config.source.slot.as_deref().unwrap_or_default(),
                    failure,
                ));
            }
            Err(failure) => return Err(failure),
        };

        self.warn_of_failover_loss(Some(wal.server().clone()), context.journal).await;
        // The slot may be at a tagged position.
        let confirmed_flush_lsn = report.slot.as_ref().and_then(|slot| slot.confirmed_flush_lsn);
        let confirmed = slot::untagged(confirmed_flush_lsn.unwrap_or_default());
        if let Some(slot) = &config.source.slot {
            record_slot_and_timeline(
                &session,
                &config.source,
                slot,
                report,
                confirmed,
                wal.server().timeline,
            )
            .await?;
        }
        // `wal.start` is the position that the reader has requested, which can be ahead of the
        // slot's when an earlier session is resumed.
        let confirmed = Position::from(confirmed).max(wal.start);

        // `uncompared` has the tables that the session leaves out, because it could not find out
        // which of their rows are already parked.
        let has_state = config.source.slot.is_some();
        let (owned_state, uncompared, session_start) = if has_state {
            let stream = StreamStart { server: wal.server(), requested: wal.start.lsn() };
            let (takeover, overlap) =
                self.take_over_for_stream(context, &session, action, stream, confirmed).await?;
            let Takeover { owner, catalog, uncompared, start } = takeover;
            (Some((owner, catalog, overlap)), uncompared, start)
        } else {
            // Without stored state, no table is left out, and `session_start` has no facts about
            // earlier sessions to pass to the core.
            (None, Default::default(), Default::default())
        };
        // The reader already uses `table_names`, which come from the preflight. They must agree
        // with the catalog of the takeover.
        if let Some((_, catalog, _)) = &owned_state {
            for table in catalog.tables.values() {
                if table_names.get(&table.oid).is_some_and(|name| *name != table.name) {
                    return Err(Failure::transient(
                        "a table was renamed while the session started",
                    ));
                }
            }
        }

        let epoch_claim = owned_state.as_ref().map(|(owner, ..)| owner.claim.clone());
        let (storage, store, resender) = match &owned_state {
            Some((owner, ..)) => {
                self.open_store(
                    config,
                    &session,
                    owner,
                    confirmed.lsn(),
                    session_start,
                    context.journal.clone(),
                )
                .await?
            }
            None => (
                Storage::Ephemeral(
                    Failure::fixable("parking requires `source.postgres.slot`").fix(NO_SLOT_FIX),
                ),
                None,
                None,
            ),
        };

        wal.start_guard(session, owned_state);
        if let Some(epoch_claim) = epoch_claim
            && let Some(marker) =
                RowMarker::new(&self.settings, config, epoch_claim, context.metrics)
        {
            // `processed` wakes the task whenever more rows may have become processed.
            wal.spawn_background_task(|processed| marker.run(processed));
        }
        let source = PostgresSource::Wal(wal, uncompared);
        Ok(Opened::Stream(Box::new(Stream {
            source,
            batches,
            start: confirmed,
            store,
            storage,
            resender,
        })))
    }

    /// Takes over the stored state for a stream that begins at `start`. Also returns the events of
    /// the overlap that a backfill has already settled.
    async fn take_over_for_stream(
        &mut self,
        context: OpenContext<'_, PostgresConfig>,
        session: &SqlSession,
        action: SessionAction,
        stream: StreamStart<'_>,
        start: Position,
    ) -> Result<(Takeover, BackfillOverlap), Failure> {
        let mut takeover = self.take_over_state(context, session, action, Some(stream)).await?;
        let Checkpoint { position, overlap_until, .. } = takeover.owner.state().checkpoint;
        // `start` was read before the slot was acquired, perhaps from the previous primary. It
        // cannot be trusted if it is ahead of both the stored position and the position
        // that the reader has requested.
        if start.lsn() > position.max(stream.requested) {
            return Err(Failure::transient("the slot moved while the session started"));
        }

        // The digests are hashes of the events that this process has read from the tables. The slot
        // can stream those events again up to `overlap_until`.
        let settled = self.overlap.digests.lock().iter().copied().collect();
        let mut overlap = BackfillOverlap::new(settled, overlap_until);
        if start.lsn() < overlap_until {
            // The core suppresses the events of the overlap, which must include those that the
            // backfill has parked. It does not suppress those of `repeated_keys`, because such a
            // key could otherwise end on an older event.
            let source = &context.config.source;
            let before = position.max(start.lsn());
            let add_to_overlap =
                |parked: &_| overlap.add_stored(parked, &mut takeover.start.repeated_keys);
            takeover
                .owner
                .claim
                .for_each_event_before(session, source, before, add_to_overlap)
                .await?;
            overlap.set_erased(takeover.owner.claim.erased_events(session).await?);
        }

        // The hold of a table ends if the slot has brought all its rows, which includes those that
        // earlier sessions have parked.
        if !takeover.catalog.held.is_empty() {
            let source = &context.config.source;
            let add_held = |parked: &_| overlap.add_held(parked);
            let claim = &takeover.owner.claim;
            claim.for_each_event_before(session, source, start.lsn(), add_held).await?;
        }
        Ok((takeover, overlap))
    }

    /// Warns, once, if a failover has lost transactions whose events the failed session had read.
    /// Only this instance knows how far it had read, so it must check even if it becomes a
    /// standby. `known_primary` is the current primary, if known.
    pub(super) async fn warn_of_failover_loss(
        &mut self,
        known_primary: Option<Identity>,
        journal: &Journal,
    ) {
        let Some(failed) = &mut self.failed_session else { return };
        let settings = self.settings.clone();
        let failed_copy = failed.clone();
        match spawn_blocking(move || failed_copy.describe_failover_loss(&settings, known_primary))
            .await
        {
            Ok(Ok(Some(warning))) => {
                // Forget the position of the last event read, so that the warning is not repeated.
                failed.source_state.last_event_end = Lsn::ZERO;
                let fix = format!(
                    "`pgoutbox verify` lists delivered events that have no row; to prevent this, \
                 set `synchronized_standby_slots` (see `{CHECK}`)"
                );
                warn!(fix, "{warning}");
                journal.log_activity(Tone::Warning, warning);
            }
            Ok(Err(failure)) => debug!(%failure, "cannot read the server's timeline history"),
            Ok(Ok(None)) | Err(_) => {}
        }
    }
}

/// Creates the relay's row in `pgoutbox.relay` if the slot has none, and stores the server's
/// timeline if it has changed.
async fn record_slot_and_timeline(
    session: &SqlSession,
    source: &PostgresConfig,
    slot: &str,
    report: &Preflight,
    position: Lsn,
    timeline: u32,
) -> Result<(), Failure> {
    match report.view.as_ref().map(|view| &view.stored) {
        None => {
            // The state may be missing because `reshard` has retired this shard since the preflight
            // checks. It must not be recreated then.
            shards::verify_member(session, source).await?;
            let is_own_slot = report.is_own_slot();
            if !is_own_slot {
                info!(slot, %position, "adopting a slot that pgoutbox did not create");
            }
            store::create_relay(session, source, slot, position, is_own_slot).await?;
        }
        Some(stored) if stored.row.timeline == timeline => return Ok(()),
        // The timeline differs without a promotion: none was stored yet (0), or the server has a
        // new system identifier, as after an upgrade.
        Some(stored) if stored.row.timeline == 0 || stored.has_new_system_identifier() => {}
        Some(_) => info!(slot, "the cluster was promoted and kept the slot"),
    }
    store::set_timeline(session, slot, timeline).await
}

/// Returns the snapshot up to which the slot is streamed, and at which polling takes over. Fails if
/// the slot has undelivered logical messages, because a relay with `mode: table` cannot be
/// configured to deliver them.
async fn final_snapshot(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
    view: &RelayView,
) -> Result<WalSnapshot, Failure> {
    let slot = &view.stored.row.slot;
    let now = read_snapshot(session).await?;
    require_no_messages(session, &config.source, view).await?;
    info!(slot, until = %now.wal_end, "draining the slot before the switch to polling");
    Ok(now)
}
