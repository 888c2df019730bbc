//! Opens a stream from the replication slot.

use std::sync::Arc;

use tokio::task::spawn_blocking;
use tracing::{debug, info, warn};

use super::Postgres;
use super::source::PostgresSource;
use super::standby::SLOT_ACTIVE;
use crate::config::Config;
use crate::outbox::Position;
use crate::postgres::client::{self, SqlSession};
use crate::postgres::poll::RowMarker;
use crate::postgres::preflight::Preflight;
use crate::postgres::replication::{Identity, slot};
use crate::postgres::store::marker::{self, Decision, StateFormat, Unsent};
use crate::postgres::store::parked::ParkingHolder;
use crate::postgres::wal::{Subscription, Wal};
use crate::primitives::failure::Failure;
use crate::relay::backend::{OpenContext, Opened, Storage, Stream};
use crate::relay::report::journal::{Journal, Tone};

impl Postgres {
    pub(super) async fn start_streaming(
        &mut self,
        context: OpenContext<'_>,
        report: &Preflight,
    ) -> Result<Opened<PostgresSource>, Failure> {
        let config = context.config;
        if let Some(setback) = &self.setback
            && setback.is_final(report.slot.as_ref())
        {
            return Err(setback.failure.clone());
        }
        let name = format!("pgoutbox:{}", config.name);
        let session = client::connect(&self.settings, &format!("{name} guard")).await?;
        let format = match &config.source.slot {
            Some(slot) => StateFormat::read(&session, slot).await?,
            None => StateFormat::default(),
        };
        // Format 0 leaves no trace of another relay that read the slot in between.
        let resume = match self.lost.as_ref().filter(|_| format != StateFormat::V0) {
            Some(lost) => lost.resume(&config.source, report, &session).await?,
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
        let (window, metrics) = (context.window.clone(), Arc::clone(context.metrics));
        let started = Wal::start(subscription, resume, window, metrics).await;
        let (mut wal, batches) = match started {
            Ok(started) => started,
            Err(failure) if failure.peer_code() == Some(SLOT_ACTIVE) => {
                let slot = config.source.slot.as_deref().unwrap_or_default();
                let holder = slot::describe(&session, slot).await?.and_then(|slot| slot.holder);
                return Ok(Opened::Standby(self.standby.state(&config.name, slot, holder)));
            }
            Err(failure) => return Err(failure),
        };
        self.tell_what_a_failover_lost(wal.server(), context.journal).await;
        let confirmed = report.slot.as_ref().and_then(|slot| slot.confirmed_flush_lsn);
        keep_marker(config, report, &session).await?;
        let marker = match &config.source.slot {
            Some(slot) => marker::read(&session, slot).await?,
            None => None,
        };
        let confirmed = Position::from(confirmed.unwrap_or_default()).max(wal.start);
        let slot = config.source.slot.as_ref().filter(|_| format != StateFormat::V0);
        let (storage, store, resender) = match slot {
            Some(slot) => {
                marker::set_rollback_probe(&session, slot).await?;
                let holder = ParkingHolder::take(&session, slot).await?;
                self.open_store(config, &session, holder, confirmed.lsn()).await?
            }
            None if format == StateFormat::V0 => {
                (Storage::Unavailable(StateFormat::migration_needed()), None, None)
            }
            None => (
                Storage::Ephemeral(Failure::fixable("parking requires `source.postgres.slot`")),
                None,
                None,
            ),
        };
        wal.watch(session, marker.as_ref());
        if let Some(marker) = slot.and_then(|_| RowMarker::new(&self.settings, config)) {
            wal.accompany(|published| marker.run(published));
        }
        let source = PostgresSource::Wal(wal);
        Ok(Opened::Stream(Box::new(Stream {
            source,
            batches,
            start: confirmed,
            store,
            storage,
            resender,
        })))
    }

    async fn tell_what_a_failover_lost(&self, now: &Identity, journal: &Journal) {
        let Some(lost) = self.lost.clone() else { return };
        let (settings, now) = (self.settings.clone(), now.clone());
        match spawn_blocking(move || lost.overtook(&settings, &now)).await {
            Ok(Ok(Some(span))) => {
                let fix = "`pgoutbox verify` lists published events that have no row; to prevent this, \
                 set `synchronized_standby_slots` (see `pgoutbox check`)";
                warn!(fix, "{span}");
                journal.note(Tone::Warning, span);
            }
            Ok(Err(failure)) => debug!(%failure, "cannot read the server's timeline history"),
            Ok(Ok(None)) | Err(_) => {}
        }
    }
}

/// Writes the marker of a slot that had none, or whose server has changed.
async fn keep_marker(
    config: &Config,
    report: &Preflight,
    session: &SqlSession,
) -> Result<(), Failure> {
    let (Some(name), Some(slot), Some(decision)) =
        (&config.source.slot, &report.slot, &report.decision)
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
            let source = &config.source;
            let unsent = Unsent::count(session, source, report.marker.as_ref()).await?;
            warn!(slot = %name, %unsent, "the server was upgraded and kept the slot");
        }
        Decision::Run | Decision::RunFromTables | Decision::NeverMade(_) | Decision::Stop(..) => {}
    }
    marker::keep(session, name, decision, slot).await
}
