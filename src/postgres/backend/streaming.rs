//! Opens a stream from the replication slot.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::task::spawn_blocking;
use tracing::{debug, info, warn};

use super::Postgres;
use super::source::PostgresSource;
use super::standby::SLOT_ACTIVE;
use super::take::Takeover;
use crate::config::{Config, PostgresConfig, TrialSource};
use crate::outbox::Position;
use crate::postgres::client::{self, SqlSession};
use crate::postgres::preflight::Preflight;
use crate::postgres::replication::quote::literal;
use crate::postgres::replication::walsender::can_stream;
use crate::postgres::replication::{Identity, slot};
use crate::postgres::source::poll::RowMarker;
use crate::postgres::source::progress::{BackfillOverlap, Protocol, WalSnapshot};
use crate::postgres::source::wal::{Subscription, Wal, read_snapshot};
use crate::postgres::store::budget::SlotBudget;
use crate::postgres::store::shards;
use crate::postgres::store::state::{Action, Checkpoint};
use crate::postgres::store::{self, StateFormat, View};
use crate::primitives::advice::CHECK;
use crate::primitives::failure::{Class, Failure};
use crate::primitives::lsn::Lsn;
use crate::relay::backend::{OpenContext, Opened, Storage, Stream};
use crate::relay::report::journal::{Journal, Tone};

const VERSION: &str = "SELECT current_setting('server_version_num')::integer";

impl Postgres {
    pub(super) async fn start_streaming(
        &mut self,
        context: OpenContext<'_, PostgresConfig>,
        report: &Preflight,
        action: Action,
    ) -> Result<Opened<PostgresSource>, Failure> {
        let config = context.config;
        let replace_before = report.view.as_ref().map(|view| view.state.checkpoint.replace_before);
        if let Some(setback) = &self.setback
            && setback.is_final(report.slot.as_ref())
            && replace_before <= setback.left.unsendable
        {
            return Err(setback.failure.clone());
        }
        let name = format!("pgoutbox:{}", config.name);
        let session = client::connect(&self.settings, &format!("{name} guard")).await?;
        let format = match &config.source.slot {
            Some(slot) => StateFormat::read(&session, slot).await?,
            None => StateFormat::default(),
        };
        let resume =
            self.lost.as_ref().and_then(|lost| lost.resume(&config.source, report.view.as_ref()));
        let drain = match report.view.as_ref().filter(|_| action == Action::Drain) {
            Some(view) => Some(drain_until(&session, config, view).await?),
            None => None,
        };
        let coverage = report.coverage.as_ref();
        let view = report.view.iter().filter(|_| format != StateFormat::V0);
        let names: HashMap<_, _> = view
            .flat_map(|it| &it.catalog.tables)
            .map(|(oid, table)| (*oid, table.name.clone()))
            .collect();
        let mut source = config.source.clone();
        // A change of protocol needs the stored epoch to prove that nobody else has used the slot.
        source.streams_large_transactions = source.streams_large_transactions
            && source.slot.is_some()
            && format != StateFormat::V0
            && drain.is_none()
            && can_stream(
                session.query_one("reading the server version", VERSION, &[]).await?.get(0),
            );
        let left = self.lost.as_ref().map(|lost| lost.left.clone()).unwrap_or_default();
        let subscription = Subscription {
            timeouts: left.timeouts,
            protocol: if source.streams_large_transactions && !left.has_fallen_back {
                Protocol::V2
            } else {
                Protocol::V1
            },
            names: names.clone(),
            settings: self.settings.clone(),
            application_name: name,
            source,
            copied: match &config.source.trial {
                Some(TrialSource::CopyOfSlot(slot)) => Some(slot.clone()),
                _ => None,
            },
            needed: report.needed.clone(),
            partitions: coverage.map(|it| it.partitions.clone()).unwrap_or_default(),
            interval: config.monitor.interval,
            format,
            budget: SlotBudget::new(config, report.view.as_ref().map(|it| &it.stored)),
            drain,
        };
        let window = context.window.clone();
        let metrics = Arc::clone(context.metrics);
        let started = Wal::start(subscription, resume, window, metrics).await;
        let (mut wal, batches) = match started {
            Ok(started) => started,
            Err(failure) if failure.peer_code() == Some(SLOT_ACTIVE) => {
                let slot = config.source.slot.as_deref().unwrap_or_default();
                let holder = slot::describe(&session, slot).await?.and_then(|slot| slot.holder);
                return Ok(Opened::Standby(self.standby.state(&config.name, slot, holder)));
            }
            Err(failure) if action == Action::Drain && failure.class() != Class::Transient => {
                return Err(undrained(config.source.slot.as_deref().unwrap_or_default(), failure));
            }
            Err(failure) => return Err(failure),
        };
        self.tell_what_a_failover_lost(Some(wal.server().clone()), context.journal).await;
        let confirmed = slot::untagged(
            report.slot.as_ref().and_then(|slot| slot.confirmed_flush_lsn).unwrap_or_default(),
        );
        if let Some(slot) = &config.source.slot {
            note_slot(&session, &config.source, slot, report, confirmed, wal.server().timeline)
                .await?;
        }
        let confirmed = Position::from(confirmed).max(wal.start);
        let (owned, uncompared, facts) =
            match config.source.slot.is_some() && format != StateFormat::V0 {
                true => {
                    let (Takeover { owner, catalog, uncompared, start }, overlap) =
                        self.take_streaming(context, &session, action, &wal, confirmed).await?;
                    (Some((owner, catalog, overlap)), uncompared, start)
                }
                false => Default::default(),
            };
        let mut tables = owned.iter().flat_map(|(_, catalog, _)| catalog.tables.values());
        if tables.any(|table| names.get(&table.oid).is_some_and(|name| *name != table.name)) {
            return Err(Failure::transient("a table was renamed while the session started"));
        }
        let holder = owned.as_ref().map(|(owner, ..)| owner.holder.clone());
        let (storage, store, resender) = match &owned {
            Some((owner, ..)) => {
                self.open_store(config, &session, owner, confirmed.lsn(), facts).await?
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
        wal.watch(session, owned);
        if let Some(marker) =
            holder.and_then(|holder| RowMarker::new(&self.settings, config, holder))
        {
            wal.accompany(|published| marker.run(published));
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

    /// Also returns the events that a backfill has settled and the slot may repeat.
    async fn take_streaming(
        &mut self,
        context: OpenContext<'_, PostgresConfig>,
        session: &SqlSession,
        action: Action,
        wal: &Wal,
        start: Position,
    ) -> Result<(Takeover, BackfillOverlap), Failure> {
        let mut taken = self.take(context, session, action, Some(wal.server())).await?;
        let Checkpoint { position, overlap_until, .. } = taken.owner.state().checkpoint;
        // `start` was read before the slot was acquired, perhaps from the previous primary.
        if start.lsn() > position.max(wal.start.lsn()) {
            return Err(Failure::transient("the slot moved while the session started"));
        }
        let settled = self.overlap.digests.lock().iter().copied().collect();
        let mut overlap = BackfillOverlap::new(settled, overlap_until);
        if start.lsn() < overlap_until {
            let source = &context.config.source;
            let before = position.max(start.lsn());
            let add = |it: &_| overlap.add_stored(it, &mut taken.start.repeated_keys);
            taken.owner.holder.each_before(session, source, before, add).await?;
        }
        Ok((taken, overlap))
    }

    /// Reports it once. Only the previous reader knows it, whether or not it gets the slot again.
    pub(super) async fn tell_what_a_failover_lost(
        &mut self,
        now: Option<Identity>,
        journal: &Journal,
    ) {
        let Some(lost) = &mut self.lost else { return };
        let settings = self.settings.clone();
        let known = lost.clone();
        match spawn_blocking(move || known.overtook(&settings, now)).await {
            Ok(Ok(Some(span))) => {
                lost.left.eventful = Lsn::ZERO;
                let fix = format!(
                    "`pgoutbox verify` lists published events that have no row; to prevent this, \
                 set `synchronized_standby_slots` (see `{CHECK}`)"
                );
                warn!(fix, "{span}");
                journal.note(Tone::Warning, span);
            }
            Ok(Err(failure)) => debug!(%failure, "cannot read the server's timeline history"),
            Ok(Ok(None)) | Err(_) => {}
        }
    }
}

/// Creates the row of a slot that has none, and records a new timeline.
async fn note_slot(
    session: &SqlSession,
    source: &PostgresConfig,
    slot: &str,
    report: &Preflight,
    position: Lsn,
    timeline: u32,
) -> Result<(), Failure> {
    match report.view.as_ref().map(|view| &view.stored) {
        None => {
            // A handover may have deleted the state after the preflight checked the set.
            shards::verify_member(session, source).await?;
            info!(slot, %position, "adopting a slot that pgoutbox did not create");
            store::create_relay(session, slot, position, false).await?;
        }
        Some(stored) if stored.row.timeline == timeline => return Ok(()),
        Some(stored) if stored.row.timeline == 0 || stored.has_moved() => {}
        Some(_) => info!(slot, "the cluster was promoted and kept the slot"),
    }
    store::set_timeline(session, slot, timeline).await
}

/// The snapshot at which polling takes over. Fails if the slot has logical messages, which `mode: table` cannot configure.
async fn drain_until(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
    view: &View,
) -> Result<WalSnapshot, Failure> {
    let slot = &view.stored.row.slot;
    let prefixes = &view.state.registry.prefixes;
    let (now, _) = read_snapshot(session, "true").await?;
    if !prefixes.is_empty()
        && slot::count_events(session, &config.source, prefixes, false).await? > 0
    {
        return Err(undrained(slot, Failure::fixable("it has undelivered logical messages")));
    }
    info!(slot, until = %now.wal_end, "draining the slot before the switch to polling");
    Ok(now)
}

fn undrained(slot: &str, why: Failure) -> Failure {
    Failure::fixable(format!("slot `{slot}` must be drained before the switch to polling")).cause(why).fix(format!(
        "run the relay with its previous configuration until it is drained; then, or to give up the slot's logical messages and \
         deleted rows, run `SELECT pg_drop_replication_slot({})` and start it with `mode: table`",
        literal(slot)
    ))
}
