//! Wakes the poller as soon as a row is committed, where a trigger of `init --notify` tells of it.
//!
//! It only ends a pause: what is new is still found by looking, so a notification that is lost costs time and no event.
//! The listening connection closes when the poller ends, which it does in a [smart shutdown](super::shutdown).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tracing::{info, warn};

use super::Polling;
use crate::postgres::client::{SqlSession, listen};
use crate::postgres::replication::quote::TableName;
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::Failure;

/// Before another connection.
const RETRIES: Pauses = Pauses { first: Duration::from_secs(1), longest: Duration::from_secs(60) };

const TABLES: &str = "\
SELECT schema.nspname AS schema, class.relname AS table
FROM pg_trigger AS trigger
JOIN pg_proc AS function ON function.oid = trigger.tgfoid
JOIN pg_namespace AS home ON home.oid = function.pronamespace
JOIN pg_class AS class ON class.oid = trigger.tgrelid
JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
WHERE trigger.tgname = $1::text::name
  AND function.proname = 'notify'
  AND home.nspname = 'pgoutbox'
ORDER BY 1, 2";

/// The triggers that tell one relay of new rows. Their name is also the channel's.
#[derive(Clone, Debug)]
pub struct WakeupTrigger(String);

impl WakeupTrigger {
    /// That of the relay `name`, or of all shards of the set `name`.
    pub fn of(name: &str) -> Self {
        let mut trigger = format!("pgoutbox_{name}");
        // PostgreSQL would do the same, but for the channel's name.
        trigger.truncate(63);
        Self(trigger)
    }

    pub fn name(&self) -> &str {
        &self.0
    }

    /// The tables that have it.
    pub async fn tables(&self, session: &SqlSession) -> Result<Vec<TableName>, Failure> {
        session.read("listing triggers", TABLES, &[&self.0]).await
    }

    /// `table` is SQL.
    pub fn create_sql(&self, table: &str) -> String {
        format!(
            "CREATE OR REPLACE TRIGGER {} AFTER INSERT ON {table} FOR EACH STATEMENT EXECUTE FUNCTION pgoutbox.notify()",
            escape_identifier(&self.0)
        )
    }

    pub fn drop_sql(&self, table: &TableName) -> String {
        format!("DROP TRIGGER {} ON {}", escape_identifier(&self.0), table.sql())
    }
}

#[derive(Debug, Default)]
pub(super) struct Wakeup {
    pub(super) heard: Arc<Notify>,
    /// Whether it would be heard now.
    is_listening: Arc<AtomicBool>,
    /// Where there is a trigger.
    listener: Option<JoinHandle<()>>,
}

impl Drop for Wakeup {
    fn drop(&mut self) {
        if let Some(listener) = &self.listener {
            listener.abort();
        }
    }
}

impl Wakeup {
    /// Listens while there is a trigger.
    pub(super) async fn look(
        &mut self,
        session: &SqlSession,
        polling: &Polling,
    ) -> Result<(), Failure> {
        let trigger = WakeupTrigger::of(polling.source.sharding.set.as_deref().unwrap_or_default());
        let is_there = !trigger.tables(session).await?.is_empty();
        if !is_there {
            *self = Self {
                heard: Arc::clone(&self.heard),
                is_listening: Arc::default(),
                listener: None,
            };
        } else if self.listener.is_none() {
            let heard = Arc::clone(&self.heard);
            let is_listening = Arc::clone(&self.is_listening);
            let listening = keep_listening(polling.clone(), trigger, heard, is_listening);
            self.listener = Some(tokio::spawn(listening));
        }
        Ok(())
    }

    /// Waits for a notification, or takes one that has come before.
    pub(super) fn heard(&self) -> impl Future<Output = ()> + use<> {
        let heard = Arc::clone(&self.heard);
        async move { heard.notified().await }
    }

    pub(super) fn is_listening(&self) -> bool {
        self.is_listening.load(Ordering::Relaxed)
    }

    /// There is a trigger, and nobody hears of it.
    pub(super) fn is_deaf(&self) -> bool {
        self.listener.is_some() && !self.is_listening()
    }
}

/// Ends only where listening is of no use.
async fn keep_listening(
    polling: Polling,
    trigger: WakeupTrigger,
    heard: Arc<Notify>,
    is_listening: Arc<AtomicBool>,
) {
    let Polling { settings, application_name, .. } = &polling;
    let name = format!("{application_name} listener");
    let channel = trigger.name();
    let mut tries = 0;
    loop {
        let why = match listen(settings, &name, channel, Arc::clone(&heard)).await {
            Ok(None) => {
                warn!(
                    channel,
                    "NOTIFY is unavailable through a connection pooler; the tables are polled at \
                     least once a second"
                );
                return;
            }
            Ok(Some(session)) => {
                info!(channel, "listening for new rows");
                is_listening.store(true, Ordering::Relaxed);
                // Rows may have come before.
                heard.notify_one();
                let why = session.closed().await;
                is_listening.store(false, Ordering::Relaxed);
                heard.notify_one();
                tries = 0;
                why
            }
            Err(failure) => failure,
        };
        if tries == 0 {
            info!(channel, %why, "not listening; the tables are polled at least once a second");
        }
        sleep(RETRIES.after(tries)).await;
        tries += 1;
    }
}
