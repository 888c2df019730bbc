//! Creates the states and slots of a set of shards. The states are created in one transaction, because `clean` and the
//! relays rely on every row having a shard.

use std::cell::Cell;

use super::register::Start;
use super::{APPLICATION_NAME, Init};
use crate::admin::init::{InitObserver, InitPlan};
use crate::config::{Config, PostgresConfig, SourceMode};
use crate::postgres::client::{SqlSession, connect, functions};
use crate::postgres::preflight::Context;
use crate::postgres::replication::slot;
use crate::postgres::store::members::Members;
use crate::postgres::store::shards;
use crate::postgres::store::state::State;
use crate::postgres::store::{self, Edit, View};
use crate::postgres::table::Catalog;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;

impl Init<'_> {
    pub(super) async fn set(&mut self) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        let all = config.all_shards();
        let streams = config.source.mode == SourceMode::Wal;
        let members = shards::verify_count(session, &config.source).await?;
        let (known, missing): (Vec<_>, Vec<_>) =
            all.iter().partition(|it| members.get(it.source.sharding.own).is_some());
        // A shard that has lost its state may owe any of its rows.
        let backfill = if known.is_empty() { self.options.backfill } else { Some(true) };
        let mut new = Vec::new();
        for shard in missing {
            new.push((shard, self.for_shard(shard).existing_in_all(backfill).await?));
        }
        let transaction = Edit::begin(session, name(config)).await?;
        for (shard, existing) in &new {
            let mut edit = transaction.also(name(shard)).await?;
            self.for_shard(shard)
                .write_state(&mut edit, name(shard), existing, Start::Tables)
                .await?;
        }
        transaction.end().await?;
        let mut created = Ok(());
        for (shard, existing) in &new {
            self.say("created", &format!("relay state for shard {}", name(shard)))?;
            // The relay takes over a slot that exists, and backfills what precedes it.
            let needs_slot =
                created.is_ok() && streams && slot::describe(session, name(shard)).await?.is_none();
            let mut init = self.for_shard(shard);
            if needs_slot {
                created = init.first_slot(name(shard), existing).await;
            }
            // Also after a failure: the choice is stored, so the next `init` would not report it.
            let reported = init.report_skipped(existing, needs_slot && created.is_ok()).await;
            created = created.and(reported);
        }
        created?;
        for shard in known {
            let mut init = self.for_shard(shard);
            if streams {
                init.slot(name(shard)).await?;
            } else {
                init.register_added(name(shard)).await?;
                init.say("exists", &format!("relay state for shard {}", name(shard)))?;
            }
        }
        Ok(())
    }

    async fn pending_states(&mut self, all: &[Config<PostgresConfig>]) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        let transaction = Edit::begin(session, name(config)).await?;
        let mut created = Vec::new();
        for shard in all {
            let mut edit = transaction.also(name(shard)).await?;
            if store::create_relay(session, name(shard), Lsn::ZERO, true).await? {
                let catalog = Catalog::read(session, &shard.source, Vec::new()).await?;
                let mut state = State::of_pending_shard(&shard.source, &catalog);
                edit.skip_earlier_epochs().await?;
                edit.take(&mut state, &catalog).await?;
                edit.save(&state).await?;
                created.push(name(shard));
            }
        }
        // A concurrent `reshard` may have chosen another count.
        let set = config.source.sharding.set.as_deref().unwrap_or_default();
        let members = Members::read(session, set).await?;
        if members.0.iter().filter(|it| it.is_pending()).count() != all.len() {
            return Err(Failure::fixable("another `reshard` is running").fix("wait for it to end"));
        }
        transaction.end().await?;
        created
            .iter()
            .try_for_each(|it| self.say("created", &format!("pending relay state for {it}")))
    }

    /// Starts the shard over unless it is prepared: nothing has been delivered from it.
    async fn pending_source(&mut self) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        let source = &config.source;
        let name = name(config);
        let view = View::require(session, source).await?;
        if shards::is_prepared(source, &view) || !view.state.is_pending() {
            return Ok(());
        }
        if source.mode == SourceMode::Table {
            shards::drop_pending_slot(session, &view).await?;
            return shards::restart_pending(session, source, &view.catalog, None).await;
        }
        self.publication().await?;
        let catalog = Catalog::read(session, source, Vec::new()).await?;
        shards::drop_pending_slot(session, &view).await?;
        // The handover drops slots as the administrator, so one without that privilege must fail here.
        let creator = connect(self.admin, APPLICATION_NAME).await?;
        let position = self.create_slot_on(creator, name).await?;
        store::set_timeline(session, name, functions::timeline(session).await?).await?;
        shards::restart_pending(session, source, &catalog, Some(position)).await
    }
}

/// What `reshard` sets up for the new shards.
pub(in crate::admin) enum PendingStep {
    States,
    /// Creates or repairs the publications and slots.
    Sources,
}

pub(in crate::admin) async fn pending(
    InitPlan { config, options, settings, admin }: &InitPlan<'_>,
    step: PendingStep,
    session: &SqlSession,
    observer: &mut dyn InitObserver,
) -> Result<(), Failure> {
    let context = Context { config, settings, session };
    let all = config.all_shards();
    let mut init = Init { context, admin, options, observer, answer: &Cell::default() };
    if let PendingStep::States = step {
        return init.pending_states(&all).await;
    }
    for shard in &all {
        init.for_shard(shard).pending_source().await?;
    }
    Ok(())
}

fn name(shard: &Config<PostgresConfig>) -> &str {
    shard.source.slot.as_deref().unwrap_or_default()
}
