//! What `reshard` refuses before it creates anything.

use super::ReshardPlan;
use crate::config::{PostgresConfig, Shard, SourceMode};
use crate::postgres::preflight;
use crate::postgres::replication::slot;
use crate::postgres::store::relays;
use crate::postgres::store::shards::{self, Handover};
use crate::postgres::table::Catalog;
use crate::primitives::failure::Failure;

const OTHER_PUBLICATION: &str = "set a different `source.postgres.publication`";

impl ReshardPlan<'_> {
    /// Returns what would delay the handover now.
    pub(super) async fn validate(&self) -> Result<Option<String>, Failure> {
        let session = &self.session;
        let source = &self.config.source;
        let old = self.sources(self.from);
        let to = self.options.to;
        let streams = source.mode == SourceMode::Wal;
        if let Some(obstacle) = source.obstacle_to_shards() {
            return Err(Failure::configuration(obstacle));
        }
        for source in &old {
            self.members.get(source.sharding.own).ok_or_else(|| shards::no_state(source))?;
        }
        // One poller continues from the slowest shard whatever has become of the shard column.
        if to > 1 || streams {
            shards::verify(session, &source.for_shard(Shard { index: 0, of: self.from })).await?;
        }
        let handover = Handover::read(session, &old, &[]).await?;
        handover.check()?;
        if streams && self.from == 1 {
            let coverage =
                preflight::coverage(session, &self.config.for_shard(Shard::WHOLE)).await?;
            if let Some((table, what)) = coverage.restricted.first() {
                let message =
                    format!("table `{table}` is published {what}, which shards would not preserve");
                return Err(Failure::fixable(message)
                    .fix("publish the whole table, or keep this relay unsharded"));
            }
        }
        self.validate_tables(&source.for_shard(Shard { index: 0, of: to })).await?;
        self.validate_slots().await?;
        handover.obstacle(session).await
    }

    async fn validate_tables(&self, new: &PostgresConfig) -> Result<(), Failure> {
        let catalog = Catalog::read(&self.session, new, Vec::new()).await?;
        let publication = &new.publication;
        catalog.require_named(new)?;
        for table in catalog.tables.values() {
            table.shard_key.clone().transpose()?;
            if let Some(filter) = table.filter.as_ref().filter(|_| table.shard_key.is_none()) {
                let message = format!(
                    "publication `{publication}` has the row filter `{filter}` for table `{}`",
                    table.name
                );
                return Err(Failure::fixable(message).fix(OTHER_PUBLICATION));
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
                .fix(format!("{OTHER_PUBLICATION}, or add `--share-publication`")));
        }
        Ok(())
    }

    async fn validate_slots(&self) -> Result<(), Failure> {
        let to = self.options.to;
        if self.members.replaced().is_some_and(|it| it.of == to && it.has_slots) {
            return Ok(());
        }
        for source in
            self.sources(to).iter().filter(|it| self.members.get(it.sharding.own).is_none())
        {
            let name = source.slot.as_deref().unwrap_or_default();
            if slot::describe(&self.session, name).await?.is_some() {
                let message = format!("slot `{name}` exists, but does not belong to this relay");
                let fix =
                    format!("if it is not needed: `SELECT pg_drop_replication_slot('{name}')`");
                return Err(Failure::fixable(message).fix(fix));
            }
        }
        Ok(())
    }
}
