//! The start of a session that reads the outbox tables: for good, or up to where a new slot begins.

use tracing::{error, info};

use super::Postgres;
use super::source::PostgresSource;
use crate::config::{Config, SourceMode};
use crate::postgres::client::{self, Settings, SqlSession};
use crate::postgres::poll::{
    Incarnation, PolledTable, Polling, Progress, TableSource, Takeover, take_lease,
};
use crate::postgres::preflight;
use crate::postgres::preflight::{Context, Preflight};
use crate::postgres::replication::Connection;
use crate::postgres::replication::slot::{self, PLUGIN, SlotInfo};
use crate::postgres::store::parked::ParkingHolder;
use crate::primitives::failure::Failure;
use crate::relay::backend::{OpenContext, Opened, Stream};
use crate::relay::report::state::State;

impl Postgres {
    pub(super) async fn start_polling(
        &mut self,
        context: OpenContext<'_>,
        report: &Preflight,
    ) -> Result<Opened<PostgresSource>, Failure> {
        let (config, settings) = (context.config, &self.settings);
        let name = config.source.slot.as_deref().unwrap_or_default();
        let application_name = format!("pgoutbox:{}", config.name);
        let session = client::connect(settings, &application_name).await?;
        if config.source.mode == SourceMode::Wal {
            // Before the tables are polled on the way to a slot that this role may not make.
            may_replicate(settings.clone()).await?;
        }
        let slot = slot::describe(&session, name).await?;
        if let Some(holder) = slot.as_ref().and_then(|slot| slot.holder.clone()) {
            return Ok(Opened::Standby(self.standby.state(&config.name, name, Some(holder))));
        }
        if let Some(holder) = take_lease(&session, name).await? {
            return Ok(Opened::Standby(State::Standby { holder }));
        }
        let incarnation = Incarnation::read(&session).await?;
        let holder = ParkingHolder::take(&session, name).await?;
        let mut progress = Progress::read(&session, name).await?;
        let has_polled = report.marker.as_ref().is_some_and(|marker| marker.polls);
        if let Some(slot) = slot.as_ref().filter(|_| !has_polled) {
            let tables = PolledTable::all(&session, &config.source, None).await?;
            let publication = self.whole_publication(config, report, slot, &session).await;
            let takeover = Takeover {
                holder: &holder,
                position: slot.confirmed_flush_lsn.unwrap_or_default(),
                // What cannot be known costs copies.
                publication: publication.unwrap_or_default(),
            };
            progress = takeover.write(&session, &tables).await?;
        }
        // The slot that was made for the way to the WAL still holds there. Nobody has read it, so it is where it began: one
        // of its name that is elsewhere was made later, and would leave a gap.
        let made = progress.slot().filter(|_| config.source.mode == SourceMode::Wal);
        let made_at = made.map(|made| made.position);
        match &slot {
            Some(slot) if made_at.is_some() && slot.confirmed_flush_lsn == made_at => {}
            Some(slot) => {
                drop_slot(&session, name, slot, &settings.dbname).await;
                progress = progress.without_slot();
            }
            None => progress = progress.without_slot(),
        }
        let confirmed = progress.position();
        if has_polled {
            let comes_again = progress.brings_again("kept.xid")?;
            holder.forget_from(&session, confirmed.next_row(), &comes_again).await?;
        }
        let (storage, store, resender) =
            self.open_store(config, &session, holder.clone(), confirmed.lsn()).await?;
        let (settings, source) = (settings.clone(), config.source.clone());
        let polling = Polling { settings, application_name, source };
        let (table, batches) = TableSource::start(
            polling,
            session,
            holder,
            incarnation,
            progress,
            context.window.clone(),
        )?;
        let source = PostgresSource::Table(table);
        Ok(Opened::Stream(Box::new(Stream {
            source,
            batches,
            start: confirmed,
            store,
            storage,
            resender,
        })))
    }

    /// The publication, if the slot has brought every row of the tables since its marker was written: that has covered them
    /// without a break, and this is the slot that the relay has read.
    async fn whole_publication<'a>(
        &self,
        config: &'a Config,
        report: &Preflight,
        slot: &SlotInfo,
        session: &SqlSession,
    ) -> Result<Option<&'a str>, Failure> {
        let settings = &self.settings;
        let name = config.source.slot.as_deref().unwrap_or_default();
        let marker = report.marker.as_ref().filter(|it| it.limit >= slot.confirmed_flush_lsn);
        let Some((marker, published)) = marker.and_then(|it| Some((it, it.published.as_ref()?)))
        else {
            return Ok(None);
        };
        let context = Context { config, settings, session };
        if slot.is_lost() || preflight::passed_over(&context, name, slot, marker).await?.is_some() {
            return Ok(None);
        }
        let coverage = preflight::coverage(session, config).await?;
        let is_whole = coverage.gaps.is_empty() && coverage.places.continue_from(&published.of);
        Ok(is_whole.then_some(&*config.source.publication))
    }
}

async fn may_replicate(settings: Settings) -> Result<(), Failure> {
    let connect = move || Connection::connect(&settings, "pgoutbox check", None).map(drop);
    let stopped = |error| Failure::transient("connecting for replication").cause(error);
    tokio::task::spawn_blocking(connect).await.map_err(stopped)?
}

/// Drops the slot that the tables are read in place of: nobody would read it any more, and the server would keep its WAL.
async fn drop_slot(session: &SqlSession, name: &str, slot: &SlotInfo, database: &str) {
    let is_ours =
        slot.plugin.as_deref() == Some(PLUGIN) && slot.database.as_deref() == Some(database);
    if !is_ours {
        return;
    }
    match slot::drop_slot(session, name).await {
        Ok(()) => {
            info!(slot = name, "dropped the replication slot; reading events from the tables");
        }
        Err(failure) => {
            let fix = format!("`SELECT pg_drop_replication_slot('{name}')` as an administrator");
            error!(slot = name, %failure, fix, "the server retains WAL for an unused replication slot");
        }
    }
}
