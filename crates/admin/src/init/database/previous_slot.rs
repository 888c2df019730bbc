//! Gives a new relay its slot without skipping the backlog of its [`PreviousSlot`].
//!
//! The backlog is safe once the previous slot's confirmed position has reached that of the relay's
//! slot: the previous client has then delivered every earlier event, and the relay will deliver
//! every later one. A copy meets that condition from the start, whereas a new slot must wait.
//!
//! The relay's state is stored only afterwards, so its presence records that the backlog is safe.
//! An `init` that has failed or was interrupted can therefore be repeated, and continues with the
//! same slot. Once the state exists, the previous slot may be dropped.

use std::time::Duration;

use pgoutbox_config::{BacklogHandling, PreviousSlot};
use pgoutbox_postgres::preflight::{Context, slot_incompatibility};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::publication;
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_replication::slot::{self, PLUGIN, SlotInfo};
use pgoutbox_postgres_store::StoredState;
use pgoutbox_postgres_store::relay_row::created_slot;
use pgoutbox_primitives::advice::{DROP, INIT};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use tokio::time::{Instant, sleep};

use super::{APPLICATION_NAME, Init};
use crate::connection;

/// How long one `init` waits for the previous slot to reach the relay's slot.
const MAX_WAIT: Duration = Duration::from_secs(30);

/// How often the previous slot's position is read meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Init<'_> {
    /// Fails if a new relay could not keep the backlog of its previous slot. Call it before `init`
    /// changes anything, and in particular before it creates a missing publication.
    pub(super) async fn check_previous_slot(&self) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        let source = &config.source;
        let (Some(name), Some(previous)) = (&source.slot, &source.previous_slot) else {
            return Ok(());
        };
        if StoredState::read(session, name).await?.is_some() {
            return Ok(());
        }

        if slot::describe(session, name).await?.is_none() {
            let found = describe_previous_slot(session, previous).await?;
            if previous.backlog == BacklogHandling::Copy && !found.is_local_pgoutput() {
                let message = format!(
                    "previous slot `{}` cannot be copied, because it does not use the plugin `{PLUGIN}`",
                    previous.name
                );
                let fix = "set `source.postgres.previous_slot.backlog` to `wait`";
                return Err(Failure::fixable(message).fix(fix));
            }
        }

        // The server decodes each change with the catalog of its time, so a publication that is
        // created now would not cover the backlog.
        let publication = &source.publication;
        if previous.backlog == BacklogHandling::Copy
            && !publication::exists(session, publication).await?
        {
            let message = format!(
                "publication `{publication}` does not exist, and a new one cannot decode the backlog of slot `{}`",
                previous.name
            );
            return Err(Failure::fixable(message).fix(
                "set `source.postgres.publication` to the publication that this slot's client reads",
            ));
        }
        Ok(())
    }

    /// Creates the slot `name` of a relay without stored state, if it has a previous slot. Succeeds
    /// only once the backlog is safe.
    pub(super) async fn take_over_from_previous_slot(&mut self, name: &str) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        let Some(previous) = &config.source.previous_slot else { return Ok(()) };

        if slot::describe(session, name).await?.is_none() {
            let record_sql = created_slot::record_sql(name);
            match previous.backlog {
                BacklogHandling::Copy => {
                    self.copy_slot(previous, name, &record_sql).await?;
                }
                BacklogHandling::Wait => {
                    self.create_slot(name, Some(record_sql.as_str())).await?;
                }
            }
        }

        let (own_slot, position) = self.describe_own_slot(name).await?;
        let is_copy = previous.backlog == BacklogHandling::Copy
            && created_slot::is_recorded(session, name, Some(&own_slot)).await?;
        // A copy no longer needs the previous slot, unless that is behind it after all, as when an
        // earlier `init` ran with `backlog: wait`.
        let is_previous_dropped = slot::describe(session, &previous.name).await?.is_none();
        if !(is_copy && is_previous_dropped) {
            self.wait_for_previous_slot(previous, name, position).await?;
        }

        if is_copy && !own_slot.failover && slot::supports_failover(session).await? {
            self.enable_failover(name).await?;
        }
        Ok(())
    }

    /// Copies the previous slot as the administrator, or as the relay's role if only that may
    /// manage slots.
    async fn copy_slot(
        &mut self,
        previous: &PreviousSlot,
        name: &str,
        record_sql: &str,
    ) -> Result<(), Failure> {
        let Context { settings, session, .. } = self.context;
        let relay = connection::open_for_slots(session, settings, APPLICATION_NAME).await?;
        slot::copy(relay.as_ref().unwrap_or(session), &previous.name, name, record_sql).await?;
        self.report("created", &format!("slot {name} as a copy of {}", previous.name))
    }

    /// Returns the relay's slot with its confirmed position. Fails if the relay could not read it.
    async fn describe_own_slot(&self, name: &str) -> Result<(SlotInfo, Lsn), Failure> {
        let Context { settings, session, .. } = self.context;
        let dropped = || Failure::transient(format!("slot `{name}` was dropped during its setup"));
        let found = slot::describe(session, name).await?.ok_or_else(dropped)?;
        if let Some(failure) = slot_incompatibility(name, &found, &settings.dbname) {
            return Err(failure);
        }

        if let Some(position) = found.confirmed_flush_lsn
            && !found.is_lost()
        {
            return Ok((found, position));
        }
        let message = format!("slot `{name}` was invalidated before its setup had finished");
        Err(Failure::fixable(message).fix(format!(
            "run `SELECT pg_drop_replication_slot({})`, and repeat this command",
            literal(name)
        )))
    }

    /// Waits until the previous slot has confirmed `position`, at which the slot `name` starts.
    async fn wait_for_previous_slot(
        &mut self,
        previous: &PreviousSlot,
        name: &str,
        position: Lsn,
    ) -> Result<(), Failure> {
        let session = self.context.session;
        let has_reached = |found: &SlotInfo| found.confirmed_flush_lsn >= Some(position);
        let mut found = describe_previous_slot(session, previous).await?;
        if !has_reached(&found) {
            let seconds = MAX_WAIT.as_secs();
            let what = format!("up to {seconds} s for slot {} to reach {position}", previous.name);
            self.report("waiting", &what)?;
        }

        let deadline = Instant::now() + MAX_WAIT;
        while !has_reached(&found) {
            if Instant::now() >= deadline {
                return Err(backlog_failure(&previous.name, &found, name, position));
            }
            sleep(POLL_INTERVAL).await;
            found = describe_previous_slot(session, previous).await?;
        }
        Ok(())
    }

    /// Makes the slot `name` a failover slot, like any other that `init` creates. The administrator
    /// may be unable to open a replication connection, in which case the relay's role does it.
    async fn enable_failover(&mut self, name: &str) -> Result<(), Failure> {
        let Context { config, settings, .. } = self.context;
        let timeout = config.source.wal_sender_timeout;
        if slot::enable_failover(self.admin, APPLICATION_NAME, timeout, name).await.is_err() {
            slot::enable_failover(settings, APPLICATION_NAME, timeout, name).await?;
        }
        self.report("changed", &format!("slot {name}: it is a failover slot"))
    }
}

/// Looks up the previous slot, and fails unless it can still deliver its backlog.
async fn describe_previous_slot(
    session: &SqlSession,
    PreviousSlot { name, .. }: &PreviousSlot,
) -> Result<SlotInfo, Failure> {
    let start_without_it = format!(
        "remove `source.postgres.previous_slot`, and send the rows that the table still has with \
         `{INIT} --url ADMIN --existing send`, or use `--existing skip` if they were all delivered"
    );
    match slot::describe(session, name).await? {
        Some(found) if found.is_here && !found.is_lost() => Ok(found),
        Some(found) if found.is_here => {
            let message = format!("previous slot `{name}` is invalidated, so its backlog is lost");
            Err(Failure::fixable(message).fix(start_without_it))
        }
        _ => {
            let message = format!(
                "previous slot `{name}` does not exist in this database, so its backlog is unknown"
            );
            Err(Failure::fixable(message).fix(format!(
                "correct `source.postgres.previous_slot.name`; if the slot was dropped, {start_without_it}"
            )))
        }
    }
}

/// Builds the failure for the previous slot `previous_name`, which `found` describes. It has not
/// reached `position`, at which the slot `name` starts.
fn backlog_failure(previous_name: &str, found: &SlotInfo, name: &str, position: Lsn) -> Failure {
    let confirmed = found.confirmed_flush_lsn.unwrap_or_default();
    let message = format!(
        "previous slot `{previous_name}` may have undelivered events: it is confirmed up to \
         {confirmed}, and slot `{name}` starts at {position}"
    );
    let first_step = match found.holder {
        Some(_) => "keep its connector running",
        None => "start its connector",
    };
    Failure::fixable(message).fix(format!(
        "{first_step}, commit a test event, because a quiet slot does not advance, and repeat this \
         command; slot `{name}` retains WAL meanwhile, so to abandon the migration, run `{DROP} \
         --url ADMIN`"
    ))
}
