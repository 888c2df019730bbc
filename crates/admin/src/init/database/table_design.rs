//! Checks, before `init` changes anything, whether the design of an outbox table makes the relay
//! send an event too early or twice, or halt.

use std::sync::Arc;

use pgoutbox_config::SourceMode;
use pgoutbox_postgres::preflight::{Context, due_time, hypertable, partition_key};
use pgoutbox_postgres_replication::slot;
use pgoutbox_postgres_store::deployment;
use pgoutbox_postgres_store::shards::members::Members;
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::Finding;

use super::Init;

impl Init<'_> {
    /// Fails if a table that is new to the relay has an ignored due time, or is a hypertable whose
    /// future chunks are not published. For any other table, these are only warnings, so that
    /// `init` can still maintain and repair a relay that is in use.
    pub(super) async fn check_table_design(
        &mut self,
        stored_shards: &Members,
    ) -> Result<(), Failure> {
        let config = self.context.config;
        let catalog = self.context.catalog().await?;

        let mut warnings = due_time::check_tables(catalog.tables.values(), &config.routes);
        if !warnings.is_empty() {
            let new_tables = self.tables_to_refuse_for_due_times(stored_shards).await?;
            if let Some(error) = due_time::check_tables(&new_tables, &config.routes).first() {
                return Err(error.to_failure());
            }
        }

        if config.source.mode == SourceMode::Wal {
            warnings.extend(self.refuse_new_hypertables().await?);
            warnings.extend(partition_key::check(&self.context).await?);
        }
        for warning in &warnings {
            self.warn(warning)?;
        }
        Ok(())
    }

    /// Fails if the relay would begin to stream a hypertable whose future chunks are not published.
    /// Returns the findings about those that its slot already streams.
    async fn refuse_new_hypertables(&self) -> Result<Vec<Finding>, Failure> {
        let Context { config, session, .. } = self.context;
        let errors = hypertable::errors_by_table(&self.context).await?;
        if errors.is_empty() {
            return Ok(Vec::new());
        }

        let has_slot = match &config.source.slot {
            Some(name) => slot::describe(session, name).await?.is_some(),
            None => false,
        };
        let view = self.context.view().await?;
        let added_tables = view.as_ref().map(|view| self.undecided_added_tables(view));
        let mut warnings = Vec::new();
        for (name, error) in errors {
            let is_streamed = match &added_tables {
                Some(added) => has_slot && added.iter().all(|table| table.name != name),
                None => false,
            };
            if !is_streamed {
                return Err(error.to_failure());
            }
            warnings.push(error);
        }
        Ok(warnings)
    }

    /// Returns the tables in which an ignored due time is an error: those that this `init` is the
    /// first to set up for delivery.
    async fn tables_to_refuse_for_due_times(
        &self,
        stored_shards: &Members,
    ) -> Result<Vec<Arc<Table>>, Failure> {
        let Context { config, session, .. } = self.context;
        // A trial has no file in which to declare a column. A relay without `slot` stores nothing,
        // so `run --init` cannot tell its first start from a restart.
        let may_be_restart = config.source.slot.is_none() && !self.options.is_manual;
        if config.source.trial.is_some() || may_be_restart {
            return Ok(Vec::new());
        }

        if let Some(view) = self.context.view().await? {
            if !deployment::replaces_printing_trial(session, config, &view.stored).await? {
                return Ok(self.undecided_added_tables(&view));
            }
        } else if !stored_shards.0.is_empty() {
            // This shard has no state, but the others of its set already deliver the tables.
            return Ok(Vec::new());
        }
        Ok(self.context.catalog().await?.tables.into_values().collect())
    }
}
