//! Creates the stored states and the slots of a set of shards, for `init` and `reshard`.
//!
//! The states are created in one transaction, because `clean` and the relays rely on every outbox
//! row belonging to a shard that has stored state.

use std::cell::Cell;

use pgoutbox_config::{Config, PostgresConfig, SourceMode};
use pgoutbox_postgres::preflight::Context;
use pgoutbox_postgres_client::{SqlSession, connect, functions};
use pgoutbox_postgres_replication::slot;
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_store::shards::members::Members;
use pgoutbox_postgres_store::{self as store, RelayView, StateTransaction, shards};
use pgoutbox_postgres_table::{Catalog, CatalogCache};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;

use super::register::StartingPoint;
use super::{APPLICATION_NAME, Init};
use crate::init::{InitObserver, InitPlan};

impl Init<'_> {
    /// Creates the state and the slot of each shard that has no state yet, and checks the other
    /// shards.
    pub(super) async fn ensure_shards(&mut self) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        let shard_configs = config.all_shards();
        let is_wal_mode = config.source.mode == SourceMode::Wal;
        let stored_shards = shards::verify_count(session, &config.source).await?;
        let (known, missing): (Vec<_>, Vec<_>) = shard_configs
            .iter()
            .partition(|shard| stored_shards.get(shard.source.sharding.own_shard).is_some());

        // A new set follows the operator's `--existing`. But if other shards exist, a missing shard
        // has lost its state. Any of its rows may be unprocessed, so all of them are backfilled.
        let backfill = if known.is_empty() { self.options.backfill } else { Some(true) };
        let mut new_shards = Vec::new();
        for shard in missing {
            new_shards
                .push((shard, self.for_shard(shard).decide_existing_rows_with(backfill).await?));
        }

        let transaction = StateTransaction::begin(session, shard_name(config)).await?;
        for (shard, existing_rows) in &new_shards {
            // The shard begins by reading its outbox tables. No slot position can be recorded yet,
            // because the slots are created only after this transaction.
            let mut locked_shard = transaction.lock_other_relay(shard_name(shard)).await?;
            self.for_shard(shard)
                .write_state(
                    &mut locked_shard,
                    shard_name(shard),
                    existing_rows,
                    StartingPoint::Tables,
                )
                .await?;
        }
        // `write_state` has already saved each shard's state, so only the COMMIT remains.
        transaction.commit_without_saving().await?;

        // `result` keeps the first failure, after which no further slots are created.
        let mut result = Ok(());
        for (shard, existing_rows) in &new_shards {
            self.report("created", &format!("relay state for shard {}", shard_name(shard)))?;
            // If the shard's slot exists already, the relay takes it over, and backfills the
            // rows from before the slot's position.
            let needs_slot = result.is_ok()
                && is_wal_mode
                && slot::describe(session, shard_name(shard)).await?.is_none();
            let mut init = self.for_shard(shard);
            if needs_slot {
                result = init.create_first_slot(shard_name(shard), existing_rows).await;
            } else if result.is_ok() && is_wal_mode {
                result = init.create_due_slot(shard_name(shard)).await;
            }
            // Report skipped rows even after a failure. The decision to skip them is stored, so the
            // next `init` would not mention them.
            let has_new_slot = needs_slot && result.is_ok();
            let reported = init.report_skipped(existing_rows, has_new_slot).await;
            result = result.and(reported);
        }
        result?;

        for shard in known {
            let mut init = self.for_shard(shard);
            if is_wal_mode {
                init.ensure_slot(shard_name(shard)).await?;
            } else {
                init.register_added_tables(shard_name(shard)).await?;
                init.report("exists", &format!("relay state for shard {}", shard_name(shard)))?;
            }
        }
        Ok(())
    }

    /// Creates a pending state for each shard that has none, in one transaction.
    async fn create_pending_states(
        &mut self,
        shard_configs: &[Config<PostgresConfig>],
    ) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        let transaction = StateTransaction::begin(session, shard_name(config)).await?;
        let mut created = Vec::new();
        for shard in shard_configs {
            let mut locked_shard = transaction.lock_other_relay(shard_name(shard)).await?;
            // The shard will get a new slot instead of adopting another client's. Its position is
            // zero until that slot is created.
            let is_own_slot = true;
            let is_new = store::create_relay(
                session,
                &shard.source,
                shard_name(shard),
                Lsn::ZERO,
                is_own_slot,
            )
            .await?;
            if is_new {
                let extra_table_oids = Vec::new();
                let catalog = Catalog::read(session, &shard.source, extra_table_oids).await?;
                let mut state = State::of_pending_shard(&shard.source, &catalog);
                // The epoch must start above the epoch of any dropped shard of this name, because a
                // process of that shard may still be running.
                locked_shard.skip_earlier_epochs().await?;
                locked_shard.take_ownership(&mut state, &catalog).await?;
                locked_shard.save(&state).await?;
                created.push(shard_name(shard));
            }
        }

        // A concurrent `reshard` may have chosen another count.
        let set = config.source.sharding.set_name.as_deref().unwrap_or_default();
        let stored_shards = Members::read(session, set).await?;
        let pending_count = stored_shards.0.iter().filter(|shard| shard.is_pending()).count();
        if pending_count != shard_configs.len() {
            return Err(Failure::fixable("another `reshard` is running").fix("wait for it to end"));
        }
        transaction.commit_without_saving().await?;

        for slot_name in created {
            self.report("created", &format!("pending relay state for {slot_name}"))?;
        }
        Ok(())
    }

    /// Resets a pending shard unless it is ready for the handover. In WAL mode, it gets its
    /// publication and a new slot. Dropping its previous slot is safe, because the shard has
    /// delivered nothing. `shards::restart_pending` resets the stored state, and records where
    /// the new slot starts.
    async fn prepare_pending_source(&mut self) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        let source = &config.source;
        let name = shard_name(config);
        let view = RelayView::require(session, source).await?;
        if shards::is_prepared(source, &view) || !view.state.is_pending_shard() {
            return Ok(());
        }

        // A polling shard needs no slot, but an earlier attempt in WAL mode may have left one.
        if source.mode == SourceMode::Table {
            shards::drop_pending_slot(session, &view).await?;
            let slot_position = None;
            return shards::restart_pending(session, source, &view.catalog, slot_position).await;
        }
        self.ensure_publication().await?;
        let extra_table_oids = Vec::new();
        let catalog = Catalog::read(session, source, extra_table_oids).await?;
        shards::drop_pending_slot(session, &view).await?;
        // Create the slot as the administrator, never as the relay's role. The administrator must
        // later drop the old shards' slots, so a missing REPLICATION privilege should cause
        // a failure now, before the handover.
        let creator = connect(self.admin, APPLICATION_NAME).await?;
        let position = self.create_slot_on(creator, name, /* record_sql */ None).await?;
        store::set_timeline(session, name, functions::timeline(session).await?).await?;
        shards::restart_pending(session, source, &catalog, Some(position)).await
    }
}

/// What `reshard` sets up for the new shards.
pub(crate) enum PendingStep {
    /// Creates the stored states of the pending shards.
    States,
    /// Creates or repairs the publications and slots.
    Sources,
}

/// Runs one step for all new shards of a `reshard`, in the administrator's SQL session.
pub(crate) async fn prepare_pending_shards(
    InitPlan { config, options, settings, admin }: &InitPlan<'_>,
    step: PendingStep,
    session: &SqlSession,
    observer: &mut dyn InitObserver,
) -> Result<(), Failure> {
    let context = Context { config, settings, session, catalog_cache: &CatalogCache::default() };
    let shard_configs = config.all_shards();
    let mut init = Init { context, admin, options, observer, backfill_choice: &Cell::default() };
    if let PendingStep::States = step {
        return init.create_pending_states(&shard_configs).await;
    }
    for shard in &shard_configs {
        init.for_shard(shard).prepare_pending_source().await?;
    }
    Ok(())
}

/// Returns the name of the shard's slot, which also identifies its stored state.
fn shard_name(shard: &Config<PostgresConfig>) -> &str {
    shard.source.slot.as_deref().unwrap_or_default()
}
