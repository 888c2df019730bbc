//! The sessions of one relay, one after the other.
//!
//! Before the first session, a failure that an operator must fix ends the process. Afterwards it is a state,
//! and the relay tries again with jittered backoff, so that it continues by itself once that is fixed.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::keeper::{Keeper, TableContent};
use super::lost::Lost;
use super::outgoing::Outgoing;
use super::parking::{Cause, Parking, QueueId, StoredQueue, behind};
use super::resender::Resender;
use super::session::{End, Session, Started};
use super::standby::{SLOT_ACTIVE, Standby};
use super::{RETRY, Relay, Stop};
use crate::check::{Preflight, Reading, preflight};
use crate::config::{Config, ParkingConfig, SourceMode};
use crate::failure::{Class, Failure};
use crate::journal::Tone;
use crate::lsn::Lsn;
use crate::parked::{ParkedTotals, ParkedUnit, ParkingHolder};
use crate::postgres::{self, Settings};
use crate::replication::Identity;
use crate::replication::marker::{self, Decision, Mismatch, StateFormat, Unsent};
use crate::replication::publication;
use crate::replication::slot;
use crate::resend;
use crate::routing::{SinkIndex, ordering_hash};
use crate::source::table::RowMarker;
use crate::source::wal::{Subscription, Wal};
use crate::source::{Position, Source};
use crate::timestamp::Timestamp;

/// A session of this length did not fail at once: the pauses begin with the shortest again.
const STABLE: Duration = Duration::from_secs(10);

/// Everything that `run` needs of PostgreSQL, or the first thing that is missing.
pub(super) async fn checked(config: &Config, settings: &Settings) -> Result<Preflight, Failure> {
    let (report, _) = preflight(config, settings, Reading::Old).await?;
    if let (Some(Decision::Stop(Mismatch::Gone, _)), Some(slot)) =
        (&report.decision, &config.source.slot)
        && report.marker.as_ref().is_some_and(|marker| marker.limit != Some(Lsn::ZERO))
    {
        let closed = async {
            let session = postgres::connect(settings, "pgoutbox check").await?;
            marker::close(&session, slot).await
        };
        if let Err(failure) = closed.await {
            warn!(%slot, %failure, "cannot record the loss of the slot in `pgoutbox.relay`");
        }
    }
    match report.first_error() {
        Some(failure) => Err(failure),
        None => Ok(report),
    }
}

impl Relay {
    /// Runs until `stop` is asked for, or something ends the relay.
    pub(super) async fn run_sessions(&mut self, mut stop: Stop) -> Result<(), Failure> {
        let mut tries = 0;
        loop {
            let liveness = self.liveness.clone();
            let started = tokio::select! {
                () = stop.requested() => return Ok(()),
                started = liveness.while_waiting(self.start_source()) => started,
            };
            let pauses = match started {
                Ok(Some(started)) => {
                    self.has_streamed = true;
                    self.standby = Standby::default();
                    let began = Instant::now();
                    match Session::new(self, started).run(stop.clone()).await {
                        End::Stopped => return Ok(()),
                        End::Renewed => {
                            // From where the slot is, which is where every later start begins at the
                            // earliest: so each new lane gets all of its events in their order.
                            self.lost = None;
                            self.outgoing.iter_mut().for_each(|it| it.sink.take_new_lanes());
                            continue;
                        }
                        End::Halted(failure) => return Err(failure),
                        End::SourceLost(lost) => {
                            if began.elapsed() >= STABLE {
                                tries = 0;
                            }
                            let failure = liveness.while_waiting(self.source_lost(lost)).await;
                            self.failed(failure)?
                        }
                    }
                }
                Ok(None) => RETRY,
                Err(failure) => self.failed(failure)?,
            };
            // Between two sessions, only this follows the sinks.
            let sinks = self.outgoing.iter().map(Outgoing::status).collect();
            self.publisher.update(|status| status.sinks = sinks);
            self.pause(pauses, &mut tries, &mut stop).await;
        }
    }

    /// Starts reading, and gives what a session needs. `None` if another process holds the slot; then the state says
    /// which one.
    async fn start_source(&mut self) -> Result<Option<Started>, Failure> {
        let report = self.checked_and_free().await?;
        let config = &self.config;
        if config.source.mode == SourceMode::Table
            || matches!(report.decision, Some(Decision::RunFromTables))
        {
            return self.start_polling(&report).await;
        }
        if let Some(setback) = &self.setback
            && setback.is_final(report.slot.as_ref())
        {
            return Err(setback.failure.clone());
        }
        let name = format!("pgoutbox:{}", config.name);
        let session = postgres::connect(&self.settings, &format!("{name} guard")).await?;
        let format = match &config.source.slot {
            Some(slot) => StateFormat::read(&session, slot).await?,
            None => StateFormat::default(),
        };
        // Format 0 leaves no trace of another relay that read the slot in between.
        let resume = match self.lost.as_ref().filter(|_| format != StateFormat::V0) {
            Some(lost) => lost.resume(&config.source, &report, &session).await?,
            None => None,
        };
        let coverage = report.coverage.as_ref();
        let subscription = Subscription {
            settings: self.settings.clone(),
            application_name: name,
            source: config.source.clone(),
            file: config.file.clone(),
            copied: None,
            needed: report.needed.clone(),
            partitions: coverage.map(|it| it.partitions.clone()).unwrap_or_default(),
            interval: config.monitor.interval,
            format,
        };
        let (window, metrics) = (self.window.clone(), Arc::clone(&self.metrics));
        let started = Wal::start(subscription, resume, window, metrics).await;
        let (mut wal, changes) = match started {
            Ok(started) => started,
            Err(failure) if failure.peer_code() == Some(SLOT_ACTIVE) => {
                let slot = config.source.slot.as_deref().unwrap_or_default();
                let holder = slot::describe(&session, slot).await?.and_then(|slot| slot.holder);
                self.publisher.state(self.standby.state(&config.name, slot, holder));
                return Ok(None);
            }
            Err(failure) => return Err(failure),
        };
        self.tell_what_a_failover_lost(wal.server()).await;
        let confirmed = report.slot.as_ref().and_then(|slot| slot.confirmed_flush_lsn);
        self.keep_marker(&report, &session).await?;
        let marker = match &config.source.slot {
            Some(slot) => marker::read(&session, slot).await?,
            None => None,
        };
        let confirmed = Position::from(confirmed.unwrap_or_default()).max(wal.start);
        let slot = config.source.slot.as_ref().filter(|_| format != StateFormat::V0);
        let (parking, keeper, resender) = match slot {
            Some(slot) => {
                marker::set_rollback_probe(&session, slot).await?;
                let holder = ParkingHolder::take(&session, slot).await?;
                self.open_table(&session, holder, confirmed.lsn()).await?
            }
            None => Default::default(),
        };
        wal.watch(session, marker.as_ref());
        if let Some(marker) = slot.and_then(|_| RowMarker::new(&self.settings, config)) {
            wal.accompany(|published| marker.run(published));
        }
        let source = Source::Wal(wal);
        Ok(Some(Started { source, changes, confirmed, parking, keeper, resender }))
    }

    async fn tell_what_a_failover_lost(&self, now: &Identity) {
        let Some(lost) = self.lost.clone() else { return };
        let (settings, now) = (self.settings.clone(), now.clone());
        match spawn_blocking(move || lost.overtook(&settings, &now)).await {
            Ok(Ok(Some(span))) => {
                let fix = "`pgoutbox verify` lists published events that have no row; to prevent this, \
                 set `synchronized_standby_slots` (see `pgoutbox check`)";
                warn!(fix, "{span}");
                self.publisher.note(Tone::Warning, &span);
            }
            Ok(Err(failure)) => debug!(%failure, "cannot read the server's timeline history"),
            Ok(Ok(None)) | Err(_) => {}
        }
    }

    /// The same as [`checked`], once no other process holds the slot.
    async fn checked_and_free(&mut self) -> Result<Preflight, Failure> {
        loop {
            let slot = self.config.source.slot.clone();
            if let (Some(lost), Some(slot)) = (&self.lost, &slot) {
                lost.raise_limit(&self.settings, slot).await;
            }
            let report = checked(&self.config, &self.settings).await?;
            let is_held = report.slot.as_ref().is_some_and(|slot| slot.holder.is_some());
            match slot {
                Some(slot) if is_held => self.stand_by(&slot).await?,
                _ => return Ok(report),
            }
        }
    }

    /// What a session needs of the table of parked events, which is `holder`'s now. `position` is where the source begins.
    pub(super) async fn open_table(
        &self,
        session: &postgres::SqlSession,
        holder: ParkingHolder,
        position: Lsn,
    ) -> Result<(Parking, Option<Keeper>, Option<Resender>), Failure> {
        let content = TableContent::read(session, &holder.slot, position).await?;
        let is_open = resend::read(session, &holder.slot).await?.is_some_and(|it| it.is_open());
        let (settings, source) = (self.settings.clone(), self.config.source.clone());
        let resender = Resender::start(settings.clone(), &self.config, holder.clone(), is_open);
        let keeper = Keeper::start(settings, &self.config.name, source, holder, position);
        Ok((self.parking(content, Instant::now()), Some(keeper), Some(resender)))
    }

    /// What waits according to the table.
    pub(super) fn parking(&self, content: TableContent, now: Instant) -> Parking {
        let TableContent { units, totals, kept, position } = content;
        let ParkingConfig { max_events, max_bytes } = self.config.parking;
        let limits = ParkedTotals { events: max_events as u64, bytes: max_bytes };
        let stored = units.into_iter().map(|unit| self.stored_queue(unit)).collect();
        Parking::new(limits, totals, stored, (kept, position.into()), now)
    }

    fn stored_queue(&self, unit: ParkedUnit) -> StoredQueue {
        let ParkedUnit {
            sink, schema, table, key, first, refusal, destination, id, events, ..
        } = unit;
        // A sink that is no longer configured is like none: the key waits everywhere until its events have a route.
        let index = self.config.sinks.iter().position(|(name, _)| Some(name) == sink.as_ref());
        let sink = index.and_then(|index| u8::try_from(index).ok()).map(SinkIndex);
        let key = key.map(|parts| ordering_hash(&schema, &table, &parts));
        let (failure, since) = refusal.map_or_else(
            || (behind(), Timestamp::now()),
            |refusal| (refusal.failure, refusal.first_at),
        );
        let cause = Cause { sink, destination, failure, event: id, since };
        StoredQueue { id: QueueId::new(sink, key, first), first, events, cause }
    }

    /// Writes the marker of a slot that had none, or whose server has changed.
    async fn keep_marker(
        &self,
        report: &Preflight,
        session: &postgres::SqlSession,
    ) -> Result<(), Failure> {
        let (Some(name), Some(slot), Some(decision)) =
            (&self.config.source.slot, &report.slot, &report.decision)
        else {
            return Ok(());
        };
        match decision {
            Decision::Adopt => {
                let position = slot.confirmed_flush_lsn.unwrap_or_default();
                info!(slot = %name, %position, "adopting a slot that pgoutbox did not create");
            }
            Decision::RunOnNewTimeline => {
                info!(slot = %name, "the cluster was promoted and kept the slot");
            }
            Decision::RunUpgraded => {
                let source = &self.config.source;
                let unsent = Unsent::count(session, source, report.marker.as_ref()).await?;
                warn!(slot = %name, %unsent, "the server was upgraded and kept the slot");
            }
            Decision::Run
            | Decision::RunFromTables
            | Decision::NeverMade(_)
            | Decision::Stop(..) => {}
        }
        marker::keep(session, name, decision, slot).await
    }

    /// Remembers how a session ended, and gives the reason.
    async fn source_lost(&mut self, mut lost: Lost) -> Failure {
        self.metrics.reconnects.with_label_values(&["source"]).inc();
        self.publisher.update(|status| status.reconnects += 1);
        let is_lasting = lost.failure.class() != Class::Transient;
        let failure = self.explain(&lost, is_lasting && lost.left.unsendable.is_some()).await;
        if failure.class() != Class::Transient {
            lost.failure = failure.clone();
        }
        if is_lasting {
            self.setback = Some(lost.clone());
        }
        self.lost = Some(lost);
        failure
    }

    /// What the end of a stream means, where the server's own words say less than the catalog; `is_row` if the
    /// server could not send a row.
    async fn explain(&self, lost: &Lost, is_row: bool) -> Failure {
        let (source, failure) = (&self.config.source, &lost.failure);
        let (Some(slot), true) = (&source.slot, is_row || publication::is_missing(failure)) else {
            return failure.clone();
        };
        // The publication is gone, for one.
        if let Err(found) = checked(&self.config, &self.settings).await {
            return found;
        }
        let explained = async {
            let session = postgres::connect(&self.settings, "pgoutbox check").await?;
            let marker = marker::read(&session, slot).await?;
            let unsent = Unsent::count(&session, source, marker.as_ref()).await?;
            if is_row {
                return unsent.unsendable(&session, failure).await;
            }
            let (name, position) = (&source.publication, lost.position.lsn());
            let explained = publication::made_after_slot(name, slot, position, &unsent);
            Ok::<_, Failure>(explained.cause(failure.clone()))
        };
        explained.await.unwrap_or_else(|_| failure.clone())
    }
}
