//! What a relay needs that polls its tables: an index for each, and its own row in `pgoutbox.relay`.

use super::register::Start;
use super::{APPLICATION_NAME, Init};
use crate::postgres::preflight::polling::breaks_two_phase_commit;
use crate::postgres::replication::publication;
use crate::postgres::replication::quote::TableName;
use crate::postgres::setup::index::IndexBuilder;
use crate::postgres::setup::live;
use crate::postgres::source::poll::WakeupTrigger;
use crate::postgres::store::Stored;
use crate::postgres::table::{Catalog, Index, Mark, Table, mark_grant_sql};
use crate::primitives::failure::Failure;

impl Init<'_> {
    pub(super) async fn polling(&mut self) -> Result<(), Failure> {
        let config = self.context.config;
        let session = self.context.session;
        for table in Catalog::read(session, &config.source, Vec::new()).await?.tables.values() {
            match table.polling_mark() {
                Ok(mark) => self.index_and_mark(table, mark).await?,
                Err(failure) if table.is_named => return Err(failure),
                Err(failure) => self.say(
                    "warning",
                    &format!("{failure}; {}", failure.known_fix().unwrap_or_default()),
                )?,
            }
        }
        let name = config.source.sharding.set.as_deref().unwrap_or_default();
        if self.options.notify {
            self.triggers(name).await?;
        }
        if config.source.sharding.is_split() {
            return self.set().await;
        }
        let is_new = Stored::read(session, name).await?.is_none();
        if is_new {
            let existing = self.all_existing().await?;
            self.create_state(name, &existing, Start::Tables).await?;
        } else {
            self.register_added(name).await?;
        }
        let verb = if is_new { "created" } else { "exists" };
        self.say(
            verb,
            &format!("relay {name} in pgoutbox.relay; it polls the tables, without a slot"),
        )
    }

    /// The same for tables that are read from the WAL, where the relay marks their rows.
    pub(super) async fn marked_tables(&mut self) -> Result<(), Failure> {
        let config = self.context.config;
        let session = self.context.session;
        let catalog = Catalog::read(session, &config.source, Vec::new()).await?;
        for table in catalog.tables.values().filter(|it| it.config.mark.is_some()) {
            self.index_and_mark(table, Mark::of(table)?).await?;
        }
        Ok(())
    }

    /// The index by which rows are found, and the privilege to mark them, if they get a mark.
    async fn index_and_mark(&mut self, polled: &Table, mark: Option<Mark>) -> Result<(), Failure> {
        let settings = self.context.settings;
        let session = self.context.session;
        self.index(polled, polled.index(mark.as_ref())).await?;
        let Some(mark) = mark else { return Ok(()) };
        if !live::may_update(session, &settings.user, &polled.name, &mark.column).await? {
            let grant = mark_grant_sql(&polled.name, &mark.column, &settings.user);
            session.batch("granting privileges", &grant).await?;
            self.say("granted", &grant)?;
        }
        Ok(())
    }

    /// Has each table tell the relay `name` of new rows.
    async fn triggers(&mut self, name: &str) -> Result<(), Failure> {
        let config = self.context.config;
        let session = self.context.session;
        let trigger = WakeupTrigger::of(name);
        let there = trigger.tables(session).await?;
        live::create_notify_function(session).await?;
        for table in publication::tables(session, &config.source).await? {
            let table = TableName::from(&table);
            let verb = if there.contains(&table) { "exists" } else { "created" };
            if verb == "created" {
                let doing = format!("creating a trigger on `{table}`");
                session
                    .ddl(&doing, &trigger.create_sql(&table.sql()), self.options.timeout)
                    .await?;
            }
            self.say(verb, &format!("trigger {} on table {table}", trigger.name()))?;
        }
        match breaks_two_phase_commit(session, &trigger).await? {
            Some(warning) => self.warn(&warning),
            None => Ok(()),
        }
    }

    /// Makes an index by which rows are found, unless there is one.
    pub(super) async fn index(
        &mut self,
        table: &Table,
        wanted: Option<Index>,
    ) -> Result<(), Failure> {
        let Some(index) = wanted else { return Ok(()) };
        if table.has_index(self.context.session, &index.column).await? {
            return Ok(());
        }
        let builder =
            IndexBuilder::connect(self.admin, APPLICATION_NAME, self.options.timeout).await?;
        builder.build(table, &index).await?;
        if self.context.config.source.trial.is_some() {
            builder.label_as_trial(table, &index).await?;
        }
        let how = if table.is_partitioned { "" } else { " CONCURRENTLY" };
        self.say(
            "created",
            &format!("index: CREATE INDEX{how} ON {} {}", table.name.sql(), index.keys),
        )
    }
}
