//! Implements the step of `init` for schedule tables, which hold events until the relay moves them
//! to the outbox.
//!
//! A wrong owner, a lagging sequence or an unusable table causes only a warning, because a
//! deployment that runs `init` at every start must still deliver its ordinary events.

use std::time::Duration;

use pgoutbox_postgres::preflight::Context;
use pgoutbox_postgres::setup::live;
use pgoutbox_postgres_jobs::schedule::{ScheduleTable, existing_tables, orphaned_tables};
use pgoutbox_primitives::failure::Failure;

use super::Init;

const OWNER_CHANGE_LOCK_TIMEOUT: Duration = Duration::from_secs(10);

impl Init<'_> {
    /// Creates or repairs each schedule table, and grants the relay the privileges to move its
    /// rows.
    pub(super) async fn ensure_schedule_tables(&mut self) -> Result<(), Failure> {
        let Context { config, settings, session, .. } = self.context;
        for table in ScheduleTable::all(&config.source) {
            // Check and grant the privileges of the relay's user, who may differ from the user who
            // runs `init`.
            let mut table = table.for_role(&settings.user);
            table.describe_outbox(session, &config.source).await?;
            let exists = existing_tables(session).await?.contains(&table.name);
            if !exists {
                // The SQL refuses to create the table if a publication would include it, because
                // logical replication fails on a subscriber that lacks a published table.
                live::migrate(session, &table.guarded_create_sql(&config.source)).await?;
            }
            self.report(
                if exists { "exists" } else { "created" },
                &format!("table {}", table.name),
            )?;
            if !exists {
                self.warn_of_orphans().await?;
            }
            self.repair_owner(&table).await?;
            self.repair_sequence(&table).await?;

            // Try the grants, and warn if the relay still cannot move rows.
            if table.obstacle(session).await?.is_none() {
                continue;
            }
            live::migrate(session, &table.grant_sql()).await?;
            match table.obstacle(session).await? {
                Some(obstacle) => self.warn_of(&obstacle)?,
                None => self.report(
                    "granted",
                    &format!(
                        "INSERT on the outbox, and SELECT, UPDATE and DELETE on {}, to {}",
                        table.name, settings.user
                    ),
                )?,
            }
        }
        Ok(())
    }

    /// Stores the column history of each schedule table in `pgoutbox.relay`. Call this after the
    /// relay's state is created. That step deletes the rows of `pgoutbox.relay` that belong to no
    /// relay yet, and so would delete these histories.
    pub(super) async fn record_schedule_columns(&mut self) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        for mut table in ScheduleTable::all(&config.source) {
            if let Err(failure) = Box::pin(table.record_columns(session, &config.source)).await {
                self.warn_of(&failure)?;
            }
        }
        Ok(())
    }

    /// Gives the schedule table the owner of its outbox, and warns if that fails.
    async fn repair_owner(&mut self, table: &ScheduleTable) -> Result<(), Failure> {
        let session = self.context.session;
        if table.wrong_owner(session).await?.is_none() {
            return Ok(());
        }
        let error_context = format!("changing the owner of `{}`", table.name);
        let ddl_result =
            session.ddl(&error_context, &table.owner_sql(), OWNER_CHANGE_LOCK_TIMEOUT).await;
        match table.wrong_owner(session).await? {
            // The owner is still wrong. Report the statement's error if it had one, and otherwise
            // the mismatch itself.
            Some(owner_mismatch) => self.warn_of(&ddl_result.err().unwrap_or(owner_mismatch)),
            None => {
                self.report("changed", &format!("owner of {} to that of its outbox", table.name))
            }
        }
    }

    /// Advances the sequence of `schedule_id` if it lags behind the table's rows, and warns if that
    /// fails.
    async fn repair_sequence(&mut self, table: &ScheduleTable) -> Result<(), Failure> {
        let session = self.context.session;
        // `None` means that the sequence does not lag. An error is ignored here, because the caller
        // or `pgoutbox check` reports a table that cannot be read.
        let Ok(Some(repair_sql)) = table.sequence_repair(session).await else { return Ok(()) };
        let sequence = format!("sequence of `schedule_id` in {}", table.name);
        match session.batch(&format!("advancing the {sequence}"), &repair_sql).await {
            Ok(()) => self.report("advanced", &sequence),
            Err(failure) => self.warn_of(&failure.fix(format!("`{repair_sql}`"))),
        }
    }

    fn warn_of(&mut self, failure: &Failure) -> Result<(), Failure> {
        self.report("warning", &format!("{failure}; {}", failure.known_fix().unwrap_or_default()))
    }

    /// Warns of schedule tables whose outbox is gone. A renamed outbox gets a new schedule table,
    /// and no relay reads the old one.
    async fn warn_of_orphans(&mut self) -> Result<(), Failure> {
        let configured = ScheduleTable::all(&self.context.config.source);
        for name in orphaned_tables(self.context.session).await? {
            if configured.iter().all(|it| it.name != name) {
                let warning = format!(
                    "the outbox of {name} was renamed or dropped; unless a relay has `schedule: {{table: {:?}}}`, its pending events are not sent",
                    name.table
                );
                self.report("warning", &warning)?;
            }
        }
        Ok(())
    }
}
