//! The start of a session that reads the outbox tables: for good, or up to where a new slot begins.

use tracing::{error, info};

use super::Relay;
use super::session::Started;
use super::state::State;
use crate::check::{self, Context, Preflight};
use crate::config::SourceMode;
use crate::failure::Failure;
use crate::parked::ParkingHolder;
use crate::postgres::{self, Settings, SqlSession};
use crate::replication::Connection;
use crate::replication::slot::{self, PLUGIN, SlotInfo};
use crate::source::Source;
use crate::source::table::{
    Incarnation, PolledTable, Polling, Progress, TableSource, Takeover, take_lease,
};

impl Relay {
    /// The same as for a slot: `None` if another process reads slot or tables, which the state then names.
    pub(super) async fn start_polling(
        &mut self,
        report: &Preflight,
    ) -> Result<Option<Started>, Failure> {
        let (config, settings) = (&self.config, &self.settings);
        let name = config.source.slot.as_deref().unwrap_or_default();
        let application_name = format!("pgoutbox:{}", config.name);
        let session = postgres::connect(settings, &application_name).await?;
        if config.source.mode == SourceMode::Wal {
            // Before the tables are polled on the way to a slot that this role may not make.
            may_replicate(settings.clone()).await?;
        }
        let slot = slot::describe(&session, name).await?;
        if let Some(holder) = slot.as_ref().and_then(|slot| slot.holder.clone()) {
            self.publisher.state(self.standby.state(&config.name, name, Some(holder)));
            return Ok(None);
        }
        if let Some(holder) = take_lease(&session, name).await? {
            self.publisher.state(State::Standby { holder });
            return Ok(None);
        }
        let incarnation = Incarnation::read(&session).await?;
        let holder = ParkingHolder::take(&session, name).await?;
        let mut progress = Progress::read(&session, name).await?;
        let has_polled = report.marker.as_ref().is_some_and(|marker| marker.polls);
        if let Some(slot) = slot.as_ref().filter(|_| !has_polled) {
            let tables = PolledTable::all(&session, &config.source, None).await?;
            let publication = self.whole_publication(report, slot, &session).await;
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
        let (parking, keeper, resender) =
            self.open_table(&session, holder.clone(), confirmed.lsn()).await?;
        let (settings, source) = (settings.clone(), config.source.clone());
        let polling = Polling { settings, application_name, source };
        let (table, changes) = TableSource::start(
            polling,
            session,
            holder,
            incarnation,
            progress,
            self.window.clone(),
        )?;
        let source = Source::Table(table);
        Ok(Some(Started { source, changes, confirmed, parking, keeper, resender }))
    }

    /// The publication, if the slot has brought every row of the tables since its marker was written: that has covered them
    /// without a break, and this is the slot that the relay has read.
    async fn whole_publication(
        &self,
        report: &Preflight,
        slot: &SlotInfo,
        session: &SqlSession,
    ) -> Result<Option<&str>, Failure> {
        let (config, settings) = (&self.config, &self.settings);
        let name = config.source.slot.as_deref().unwrap_or_default();
        let marker = report.marker.as_ref().filter(|it| it.limit >= slot.confirmed_flush_lsn);
        let Some((marker, published)) = marker.and_then(|it| Some((it, it.published.as_ref()?)))
        else {
            return Ok(None);
        };
        let context = Context { config, settings, session };
        if slot.is_lost() || check::passed_over(&context, name, slot, marker).await?.is_some() {
            return Ok(None);
        }
        let coverage = check::coverage(session, config).await?;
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
            info!(slot = name, "dropped the replication slot; polling the tables from now on")
        }
        Err(failure) => {
            let fix = format!("`SELECT pg_drop_replication_slot('{name}')` as an administrator");
            error!(slot = name, %failure, fix, "the server retains WAL for an unused replication slot");
        }
    }
}
