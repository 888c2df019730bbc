//! Checks that `pgoutbox reshard` can succeed, before it creates anything.
//!
//! `Shard { index: 0, count: n }` is the first of `n` shards, and represents its whole set in these
//! checks.

use pgoutbox_config::{PostgresConfig, Shard, SourceMode};
use pgoutbox_postgres::preflight;
use pgoutbox_postgres_replication::slot;
use pgoutbox_postgres_store::relay_row::relays;
use pgoutbox_postgres_store::shards::{self, Handover};
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::failure::Failure;

use super::ReshardPlan;

const USE_OTHER_PUBLICATION_FIX: &str = "set a different `source.postgres.publication`";

impl ReshardPlan<'_> {
    /// Fails if the reshard is impossible. Otherwise, returns the reason why the handover would
    /// currently have to wait, if any.
    pub(super) async fn validate(&self) -> Result<Option<String>, Failure> {
        let session = &self.session;
        let source = &self.config.source;
        let old_shards = self.shard_sources(self.current_count);
        let target_count = self.options.target_count;
        let is_wal_mode = source.mode == SourceMode::Wal;
        if let Some(obstacle) = source.sharding_conflict() {
            return Err(Failure::configuration(obstacle));
        }
        // Every old shard must have stored state.
        for source in &old_shards {
            if self.stored_shards.get(source.sharding.own_shard).is_none() {
                return Err(shards::missing_state_failure(&self.session, source).await);
            }
        }

        // The configuration must still divide the rows as the stored set does. This is not checked
        // when merging into one polling relay, which continues from the slowest shard's
        // progress, and so does not need the column that assigns rows to shards.
        if target_count > 1 || is_wal_mode {
            shards::verify(
                session,
                &source.for_shard(Shard { index: 0, count: self.current_count }),
            )
            .await?;
        }
        // The new shards need not exist yet, so only the old ones are checked.
        let new_shards = &[];
        let handover = Handover::read(session, &old_shards, new_shards).await?;
        handover.check_preconditions()?;

        // Each shard gets a new publication, so any row filter or column list in the unsharded
        // relay's publication would be lost.
        if is_wal_mode && self.current_count == 1 {
            let unsharded = self.config.for_shard(Shard::UNSHARDED);
            // Read only the configured tables.
            let catalog = Catalog::read(session, &unsharded.source, /* known */ Vec::new()).await?;
            let coverage = preflight::coverage(session, &unsharded, &catalog).await?;
            if let Some((table, restriction)) = coverage.restricted.first() {
                let message = format!(
                    "table `{table}` is published {restriction}, which shards would not preserve"
                );
                return Err(Failure::fixable(message)
                    .fix("publish the whole table, or keep this relay unsharded"));
            }
        }

        self.validate_tables(&source.for_shard(Shard { index: 0, count: target_count })).await?;
        self.validate_slots().await?;
        handover.obstacle(session).await
    }

    /// Checks the tables and the publication for `new`, the configuration of one of the new shards.
    async fn validate_tables(&self, new: &PostgresConfig) -> Result<(), Failure> {
        let extra_table_oids = Vec::new();
        let catalog = Catalog::read(&self.session, new, extra_table_oids).await?;
        let publication = &new.publication;
        catalog.require_named(new)?;
        for table in catalog.tables.values() {
            // `shard_key` says how the rows are assigned to shards, or why they cannot be.
            if let Some(Err(failure)) = &table.shard_key {
                return Err(failure.clone());
            }
            if let Some(key) = table.valid_shard_key() {
                // This fails if a migration is replacing the column, and a row can still have its
                // key in the old one.
                table.resolver.check_shard_column(&key.column)?;
            }
            // When the shards merge into one relay, its tables have no shard key. A filter in its
            // publication would omit rows that the shards deliver.
            if table.shard_key.is_none()
                && let Some(filter) = &table.filter
            {
                let message = format!(
                    "publication `{publication}` has the row filter `{filter}` for table `{}`",
                    table.name
                );
                return Err(Failure::fixable(message).fix(USE_OTHER_PUBLICATION_FIX));
            }
        }

        let slot = new.slot.as_deref().unwrap_or_default();
        if new.mode == SourceMode::Wal
            && !self.options.share_publication
            && let Some(other) = relays::other_reader(&self.session, slot, publication).await?
        {
            let message =
                format!("publication `{publication}` is used by the relay with slot `{other}`");
            return Err(Failure::fixable(message)
                .fix(format!("{USE_OTHER_PUBLICATION_FIX}, or add `--share-publication`")));
        }
        Ok(())
    }

    /// Fails if a slot that does not belong to this relay has the name of a new shard.
    async fn validate_slots(&self) -> Result<(), Failure> {
        let target_count = self.options.target_count;
        // If the previous reshard has replaced a set of `target_count` shards, its leftover slots
        // have the names needed now. They are no conflict, because the command drops them first.
        if let Some(replaced) = self.stored_shards.replaced()
            && replaced.of == target_count
            && replaced.has_slots
        {
            return Ok(());
        }

        for source in &self.shard_sources(target_count) {
            // A shard with stored state owns its slot.
            if self.stored_shards.get(source.sharding.own_shard).is_some() {
                continue;
            }
            let name = source.slot.as_deref().unwrap_or_default();
            if let Some(found) = slot::describe(&self.session, name).await? {
                let message = format!("slot `{name}` exists, but does not belong to this relay");
                let fix = match &found.database {
                    Some(owner) if !found.is_here => format!(
                        "choose another number of shards, because database `{owner}` uses that slot"
                    ),
                    _ => {
                        format!("if it is not needed: `SELECT pg_drop_replication_slot('{name}')`")
                    }
                };
                return Err(Failure::fixable(message).fix(fix));
            }
        }
        Ok(())
    }
}
