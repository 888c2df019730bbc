//! Wakes the poller as soon as a row is committed, if `init --notify` has created the triggers that
//! send a `NOTIFY`.
//!
//! A notification only ends the wait between two rounds. The poller still finds the rows with a
//! query, so a lost notification loses no event. The listening connection closes when the poller
//! ends, which it does in a [smart shutdown](super::shutdown).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pgoutbox_postgres_client::{SqlSession, listen};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{info, warn};
use postgres_protocol::escape::escape_identifier;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::PollingSetup;

const RECONNECT_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_secs(1), longest: Duration::from_secs(60) };

/// Lists the tables with a trigger named `$1` that calls `pgoutbox.notify()`.
const TABLES_WITH_TRIGGER_SQL: &str = "\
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

/// The name of the triggers that notify one relay of new rows, which is also the name of their
/// channel.
#[derive(Clone, Debug)]
pub struct WakeupTrigger(String);

impl WakeupTrigger {
    /// Returns the trigger of the relay `name`, or the one that all shards of the set `name` share.
    pub fn of(name: &str) -> Self {
        let mut trigger = format!("pgoutbox_{name}");
        // Identifiers have at most 63 bytes. PostgreSQL would truncate the trigger's name itself,
        // but not the channel's.
        trigger.truncate(63);
        Self(trigger)
    }

    pub fn name(&self) -> &str {
        &self.0
    }

    /// Lists the tables that have this trigger.
    #[boxed]
    pub async fn tables(&self, session: &SqlSession) -> Result<Vec<TableName>, Failure> {
        session.read("listing triggers", TABLES_WITH_TRIGGER_SQL, &[&self.0]).await
    }

    /// Returns the statement that creates the trigger. `table` must already be quoted for SQL.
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

/// The signal that ends the poller's wait, and the task that listens for notifications.
#[derive(Debug, Default)]
pub(super) struct Wakeup {
    /// The listener notifies this, and so do the poller's other background tasks when they have a
    /// result.
    pub(super) signal: Arc<Notify>,
    /// Whether the listener is connected now.
    is_listening: Arc<AtomicBool>,
    /// The listening task. It is `None` while no table has the trigger.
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
    /// Starts the listener if some table has the trigger, and stops it otherwise.
    pub(super) async fn sync_listener(
        &mut self,
        session: &SqlSession,
        polling: &PollingSetup,
    ) -> Result<(), Failure> {
        // `set_name` is the configured `slot` without a shard's suffix, so an unsharded relay has
        // one too.
        let trigger =
            WakeupTrigger::of(polling.source.sharding.set_name.as_deref().unwrap_or_default());
        let has_trigger = !trigger.tables(session).await?.is_empty();
        if !has_trigger {
            // Dropping the old value aborts its listener.
            *self = Self {
                signal: Arc::clone(&self.signal),
                is_listening: Arc::default(),
                listener: None,
            };
        } else if self.listener.is_none() {
            let signal = Arc::clone(&self.signal);
            let is_listening = Arc::clone(&self.is_listening);
            let listening = keep_listening(polling.clone(), trigger, signal, is_listening);
            self.listener = Some(tokio::spawn(listening));
        }
        Ok(())
    }

    /// Waits for the signal. It returns immediately if one has arrived since the last wait.
    pub(super) fn notified(&self) -> impl Future<Output = ()> + use<> {
        let signal = Arc::clone(&self.signal);
        async move { signal.notified().await }
    }

    pub(super) fn is_listening(&self) -> bool {
        self.is_listening.load(Ordering::Relaxed)
    }

    /// Whether the trigger exists but the listener is not connected, so that notifications are
    /// lost.
    pub(super) fn misses_notifications(&self) -> bool {
        self.listener.is_some() && !self.is_listening()
    }
}

/// Listens and reconnects with backoff. It returns only if a connection pooler makes listening
/// impossible.
async fn keep_listening(
    polling: PollingSetup,
    trigger: WakeupTrigger,
    signal: Arc<Notify>,
    is_listening: Arc<AtomicBool>,
) {
    let PollingSetup { settings, application_name, .. } = &polling;
    let name = format!("{application_name} listener");
    let channel = trigger.name();
    let mut retries = 0;
    loop {
        let why = match listen(settings, &name, channel, Arc::clone(&signal)).await {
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
                // Rows may have been committed while nobody was listening.
                signal.notify_one();
                let why = session.closed().await;
                is_listening.store(false, Ordering::Relaxed);
                // Wake the poller, so that it switches to shorter waits between rounds.
                signal.notify_one();
                retries = 0;
                why
            }
            Err(failure) => failure,
        };
        if retries == 0 {
            info!(channel, %why, "not listening; the tables are polled at least once a second");
        }
        sleep(RECONNECT_BACKOFF.jittered_delay(retries)).await;
        retries += 1;
    }
}
