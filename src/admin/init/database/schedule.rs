//! Creates the schedule tables, and grants what moving their rows needs.

use super::Init;
use crate::postgres::preflight::Context;
use crate::postgres::schedule::{ScheduleTable, existing_tables, orphaned_tables};
use crate::postgres::setup::live;
use crate::primitives::failure::Failure;

impl Init<'_> {
    pub(super) async fn schedules(&mut self) -> Result<(), Failure> {
        let Context { config, settings, session } = self.context;
        for table in
            ScheduleTable::all(&config.source).into_iter().map(|it| it.for_role(&settings.user))
        {
            let exists = existing_tables(session).await?.contains(&table.name);
            if !exists {
                live::migrate(session, &table.guarded_create_sql(&config.source)).await?;
            }
            self.say(if exists { "exists" } else { "created" }, &format!("table {}", table.name))?;
            if !exists {
                self.warn_of_orphans().await?;
            }
            if table.obstacle(session).await?.is_none() {
                continue;
            }
            live::migrate(session, &table.grant_sql()).await?;
            // A deployment that runs `init` at every start must still deliver its live events.
            match table.obstacle(session).await? {
                Some(it) => {
                    self.say("warning", &format!("{it}; {}", it.known_fix().unwrap_or_default()))?;
                }
                None => self.say(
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

    /// A renamed outbox gets a new schedule table, and no relay reads the old one.
    async fn warn_of_orphans(&mut self) -> Result<(), Failure> {
        let configured = ScheduleTable::all(&self.context.config.source);
        for name in orphaned_tables(self.context.session).await? {
            if configured.iter().all(|it| it.name != name) {
                let warning = format!(
                    "the outbox of {name} was renamed or dropped; unless a relay has `schedule: {{table: {:?}}}`, its pending events are not sent",
                    name.table
                );
                self.say("warning", &warning)?;
            }
        }
        Ok(())
    }
}
