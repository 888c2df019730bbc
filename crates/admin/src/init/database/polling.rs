//! Implements the steps of `init` for a polling relay: indexes, the privilege to update status
//! columns, wakeup triggers and the stored state. A relay in WAL mode uses the steps for indexes
//! and status columns too.

use pgoutbox_postgres::preflight::polling::check_two_phase_commit;
use pgoutbox_postgres::setup::index::IndexBuilder;
use pgoutbox_postgres::setup::live;
use pgoutbox_postgres_replication::publication;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_source::poll::WakeupTrigger;
use pgoutbox_postgres_store::{StoredState, shards};
use pgoutbox_postgres_table::{Index, StatusColumn, Table, mark_grant_sql};
use pgoutbox_primitives::failure::Failure;

use super::register::StartingPoint;
use super::{APPLICATION_NAME, Init};

impl Init<'_> {
    /// Prepares each table for polling, and creates or updates the relay's stored state.
    pub(super) async fn set_up_polling(&mut self) -> Result<(), Failure> {
        let config = self.context.config;
        let session = self.context.session;
        for table in self.context.catalog().await?.tables.values() {
            match table.polling_status_column() {
                // `status_column` is `None` if the table is polled by transaction ID instead.
                Ok(status_column) => {
                    self.ensure_index_and_update_grant(table, status_column.clone()).await?;
                    // An index that finds the unmarked rows does not necessarily sort them.
                    if status_column.is_some()
                        && table.lacks_time_index(session).await?
                        && let Some(index) = table.polling_index(status_column.as_ref())
                    {
                        self.build_index(table, index).await?;
                    }
                }
                Err(failure) => self.refuse_unless_in_pattern(table, failure)?,
            }
        }

        // An unsharded relay is a set of one shard, so the set's name is the relay's.
        let name = config.source.sharding.set_name.as_deref().unwrap_or_default();
        if self.options.notify {
            self.ensure_wakeup_triggers(name).await?;
        }

        if config.source.sharding.has_multiple_shards() {
            return Box::pin(self.ensure_shards()).await;
        }
        let is_new = StoredState::read(session, name).await?.is_none();
        if is_new {
            // A `reshard` may have removed the state since `init` began, and the replaced relay
            // must not come back.
            shards::verify_count(session, &config.source).await?;
            let existing = self.decide_existing_rows().await?;
            self.create_state(name, &existing, StartingPoint::Tables).await?;
        } else {
            self.register_added_tables(name).await?;
        }
        let verb = if is_new { "created" } else { "exists" };
        self.report(
            verb,
            &format!("relay {name} in pgoutbox.relay; it polls the tables, without a slot"),
        )
    }

    /// Fails with `failure` if `table` is configured by name. One table of a pattern only gets a
    /// warning, so that the others are set up.
    fn refuse_unless_in_pattern(&mut self, table: &Table, failure: Failure) -> Result<(), Failure> {
        if table.is_named {
            return Err(failure);
        }
        self.report("warning", &format!("{failure}; {}", failure.known_fix().unwrap_or_default()))
    }

    /// Creates the index and grants the privilege that a relay in WAL mode needs for each table
    /// with a status column.
    pub(super) async fn prepare_status_columns(&mut self) -> Result<(), Failure> {
        let catalog = self.context.catalog().await?;
        for table in catalog.tables.values().filter(|it| it.config.mark.is_some()) {
            match StatusColumn::of(table) {
                Ok(column) => self.ensure_index_and_update_grant(table, column).await?,
                Err(failure) => self.refuse_unless_in_pattern(table, failure)?,
            }
        }
        Ok(())
    }

    /// Creates the index by which the relay finds rows, and grants the relay's role the privilege
    /// to update the status column, if any.
    async fn ensure_index_and_update_grant(
        &mut self,
        table: &Table,
        status_column: Option<StatusColumn>,
    ) -> Result<(), Failure> {
        let settings = self.context.settings;
        let session = self.context.session;
        self.ensure_index(table, table.polling_index(status_column.as_ref())).await?;
        let Some(status_column) = status_column else { return Ok(()) };
        if !live::may_update(session, &settings.user, &table.name, &status_column.column).await? {
            let grant = mark_grant_sql(&table.name, &status_column.column, &settings.user);
            session.batch("granting privileges", &grant).await?;
            self.report("granted", &grant)?;
        }
        Ok(())
    }

    /// Gives each table a trigger that notifies the relay `name` of new rows. Warns if that can
    /// break two-phase commits, because PostgreSQL cannot prepare a transaction that has run
    /// `NOTIFY`.
    async fn ensure_wakeup_triggers(&mut self, name: &str) -> Result<(), Failure> {
        let config = self.context.config;
        let session = self.context.session;
        let trigger = WakeupTrigger::of(name);
        let tables_with_trigger = trigger.tables(session).await?;
        live::create_notify_function(session).await?;
        for table in publication::configured_tables(session, &config.source).await? {
            let table = TableName::from(&table);
            let exists = tables_with_trigger.contains(&table);
            if !exists {
                let error_context = format!("creating a trigger on `{table}`");
                session
                    .ddl(&error_context, &trigger.create_sql(&table.sql()), self.options.timeout)
                    .await?;
            }
            let verb = if exists { "exists" } else { "created" };
            self.report(verb, &format!("trigger {} on table {table}", trigger.name()))?;
        }

        match check_two_phase_commit(session, &trigger).await? {
            Some(warning) => self.warn(&warning),
            None => Ok(()),
        }
    }

    /// Builds the `wanted` index, unless it is `None` or the table already has an index on its
    /// column.
    pub(super) async fn ensure_index(
        &mut self,
        table: &Table,
        wanted: Option<Index>,
    ) -> Result<(), Failure> {
        let Some(index) = wanted else { return Ok(()) };
        if table.has_index(self.context.session, &index.column).await? {
            return Ok(());
        }
        self.build_index(table, index).await
    }

    async fn build_index(&mut self, table: &Table, index: Index) -> Result<(), Failure> {
        let builder =
            IndexBuilder::connect(self.admin, APPLICATION_NAME, self.options.timeout).await?;
        let indexed_oids = builder.build(table, &index).await?;
        // Record that a trial has created the index, so that `pgoutbox drop` removes it with the
        // trial.
        if self.context.config.source.trial.is_some() {
            for oid in indexed_oids {
                builder.label_as_trial(oid, &index).await?;
            }
        }
        // The report omits `CONCURRENTLY` for the tables that do not support it.
        let is_built_in_parts = table.is_partitioned
            || publication::is_hypertable(self.context.session, &table.name).await?;
        let concurrently = if is_built_in_parts { "" } else { " CONCURRENTLY" };
        self.report(
            "created",
            &format!(
                "index: CREATE INDEX{concurrently} ON {} {}",
                table.name.sql(),
                index.definition()
            ),
        )
    }
}
