//! Exchanges [entries](InstanceEntry) with the other instances of a relay, through the
//! [extra row](crate::extra_row) `<slot>/instances/state`, and notices forwarded
//! requests.
//!
//! An *exchange* reads that row and the row of [forwarded requests](super::forwarding), and then
//! writes this instance's entry if necessary.
//!
//! Exchanges run on the SQL connection of `postgres::monitor`. An instance writes only if its entry
//! has changed, and only if another instance could read it, so a lone relay writes nothing, and an
//! idle one only the renewals of its standbys. No exchange locks the relay's own row, and no
//! failure reaches the session.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_postgres_client::{Recurring, Settings, SqlSession};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{debug, warn};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::control::RequestSender;
use pgoutbox_relay::instances::{
    EXCHANGE_INTERVAL, InstanceChannel, InstanceEntry, LONE_EXCHANGE_INTERVAL, RENEWAL_INTERVAL,
    StoredRoster,
};
use pgoutbox_relay::ownership::Ownership;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::{Instant, timeout};

use super::forwarding::{RequestForwarder, RequestReading};
use super::{
    BRIEF_LOCK_WAIT, ExtraRow, ExtraRowContent, ExtraRowKind, ExtraRowSnapshot, NOW_MICROS_SQL,
};
use crate::latest_session::LatestSession;
use crate::lease;
use crate::parked::EpochClaim;
use crate::process::ThisProcess;

/// The longest time for which an exchange may delay its caller.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(2);
/// A standby that keeps crashing leaves an entry each time. A writer that finds this many removes
/// them all, and the living instances then write theirs again.
const MAX_OTHER_ENTRIES: usize = 32;

const READING: &str = "reading the instances in `pgoutbox.relay`";

/// The entries by process name. They stay JSON, so that a writer keeps the fields of a newer
/// version.
#[derive(Debug, Default, Deserialize, Serialize)]
struct StoredEntries(BTreeMap<String, Value>);

impl ExtraRowContent for StoredEntries {
    const KIND: ExtraRowKind = ExtraRowKind::Instances;
}

/// Runs the exchanges for an [`InstanceChannel`]. Clones share their state.
#[derive(Clone, Debug)]
pub struct InstanceFollower {
    pub channel: InstanceChannel,
    /// This is `None` for a relay without stored state.
    pub forwarder: Option<Arc<RequestForwarder>>,
    /// The background jobs share this.
    pub latest_session: LatestSession,
    process: ThisProcess,
    state: Arc<Mutex<ExchangeState>>,
}

#[derive(Debug)]
struct ExchangeState {
    /// Whether the relay is known to have stored state in the current format.
    is_enabled: bool,
    next_exchange_at: Instant,
}

/// The result of the one query of an exchange.
#[derive(Deserialize)]
struct InstancesReading {
    epoch: i64,
    /// Whether any process holds the slot or the lease.
    is_stream_held: bool,
    /// The JSON in the row of entries.
    entries: Option<String>,
    /// The JSON in the row of forwarded requests.
    request: Option<String>,
    now_micros: i64,
}

impl InstancesReading {
    /// Returns the row of entries as it was read. A write succeeds only if the row is still the
    /// same.
    fn version(&self) -> ExtraRowSnapshot<StoredEntries> {
        ExtraRowSnapshot::new(self.entries.as_deref())
    }

    /// Returns the start of the current [`RENEWAL_INTERVAL`]. An entry with this time changes once
    /// in each interval, and is then written again.
    fn renewal_time(&self) -> Timestamp {
        let interval_micros = i64::try_from(RENEWAL_INTERVAL.as_micros()).unwrap_or(i64::MAX);
        Timestamp::from_micros(self.now_micros - self.now_micros % interval_micros)
    }

    /// An unreadable row counts as empty, so the next write repairs it.
    fn entries(&self) -> BTreeMap<String, Value> {
        self.version().parse().ok().flatten().unwrap_or_default().0
    }
}

impl InstanceFollower {
    pub fn new(
        config: &Config<PostgresConfig>,
        settings: &Settings,
        channel: InstanceChannel,
    ) -> Self {
        let forwarder_for =
            |slot: &str| Arc::new(RequestForwarder::new(&config.name, slot, settings));
        let state = ExchangeState { is_enabled: false, next_exchange_at: Instant::now() };
        Self {
            channel,
            forwarder: config.source.slot.as_deref().map(forwarder_for),
            latest_session: LatestSession::default(),
            process: ThisProcess::new(),
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Allows exchanges. Until the relay has stored state, `pgoutbox.relay` or the columns that an
    /// exchange needs may not exist.
    pub fn enable(&self) {
        self.state.lock().is_enabled = true;
    }

    /// Records this instance's new session. The instance counts as active while that session runs
    /// and its epoch is still the stored one.
    pub fn start_session(&self, claim: EpochClaim) {
        self.enable();
        self.latest_session.record(claim);
    }

    /// Reads the other instances' entries, without writing anything.
    #[boxed]
    pub async fn refresh(&self, session: &SqlSession) {
        self.run_with_timeout(async { self.read(session).await.map(drop) }).await;
    }

    pub fn next_exchange_at(&self) -> Instant {
        self.state.lock().next_exchange_at
    }

    /// If an exchange is due, reads the other entries, updates this instance's own, and passes any
    /// forwarded request on to `relay`.
    #[boxed]
    pub async fn exchange_if_due(&self, session: &SqlSession, relay: &RequestSender) {
        let began = Instant::now();
        if began < self.next_exchange_at() {
            return;
        }
        let exchange = async {
            let Some(reading) = self.read(session).await? else { return Ok(()) };
            self.serve_request(&reading, began, relay);
            self.write_own_entry(session, &reading).await.map(drop)
        };
        self.run_with_timeout(exchange).await;

        let is_alone =
            self.channel.ownership().is_owner() && self.channel.roster().others.is_empty();
        let interval = if is_alone { LONE_EXCHANGE_INTERVAL } else { EXCHANGE_INTERVAL };
        self.state.lock().next_exchange_at = Instant::now() + interval;
    }

    /// Removes this instance's entry when the process is about to exit.
    ///
    /// A session that closes cleanly, as for a reload, can keep its lease for the next session. If
    /// the process exits in between, this releases that lease. Any other lease is left to expire,
    /// because a failed session may still have events in flight.
    #[boxed]
    pub async fn leave(&self) {
        self.channel.leave();
        let Some(forwarder) = &self.forwarder else { return };
        let has_kept_lease = self.channel.has_kept_lease();
        if !has_kept_lease && !self.channel.may_have_stored_entry() {
            return;
        }
        let remove = async {
            let session = forwarder.connect().await?;
            if has_kept_lease {
                lease::release(&session, &forwarder.slot).await?;
            }
            // With `Ownership::Gone`, the write removes the entry. It is repeated if the row or the
            // epoch has changed since the read.
            while let Some(reading) = self.read(&session).await? {
                if self.write_own_entry(&session, &reading).await? {
                    break;
                }
            }
            Ok(())
        };
        self.run_with_timeout(remove).await;
    }

    /// Runs `steps` for a limited time. A failure marks the roster as outdated.
    async fn run_with_timeout(&self, steps: impl Future<Output = Result<(), Failure>>) {
        let outcome = timeout(EXCHANGE_TIMEOUT, Box::pin(steps)).await;
        let outcome = outcome.unwrap_or_else(|_| Err(Failure::transient("timed out")));
        if let Err(failure) = &outcome {
            debug!(%failure, "cannot exchange entries with the other instances");
            self.channel.mark_roster_outdated();
        }
    }

    /// Reads both rows, and updates the roster. Returns `None` if the relay has no stored state.
    async fn read(&self, session: &SqlSession) -> Result<Option<InstancesReading>, Failure> {
        let is_enabled = self.state.lock().is_enabled;
        let forwarder = if is_enabled { self.forwarder.as_ref() } else { None };
        let Some(forwarder) = forwarder else {
            self.channel.mark_roster_outdated();
            return Ok(None);
        };
        let sql = format!(
            "SELECT epoch, {} AS entries, {} AS request, {NOW_MICROS_SQL} AS now_micros,
                    coalesce(held_until > clock_timestamp(), false) OR EXISTS (
                        SELECT FROM pg_replication_slots
                        WHERE slot_name::text = relay.slot AND active) AS is_stream_held
             FROM pgoutbox.relay WHERE slot = {}",
            ExtraRow::<StoredEntries>::of(&forwarder.slot).content_sql(),
            forwarder.row().content_sql(),
            literal(&forwarder.slot)
        );
        let statement = Recurring::new(session, "exchange");
        let mut rows: Vec<InstancesReading> =
            statement.fetch_inconclusive(session, READING, BRIEF_LOCK_WAIT, &sql).await?;
        let Some(reading) = rows.pop() else {
            self.channel.mark_roster_outdated();
            return Ok(None);
        };

        let mut others = Vec::new();
        for (process, json) in reading.entries() {
            if process != self.process.name
                && let Ok(entry) = serde_json::from_value::<InstanceEntry>(json)
                && !self.process.can_prove_exit_of(&process)
            {
                others.push(InstanceEntry { process, ..entry });
            }
        }
        self.channel.update_roster(StoredRoster {
            entries: others,
            epoch: reading.epoch,
            is_stream_held: reading.is_stream_held,
            read_at: Timestamp::from_micros(reading.now_micros),
        });
        Ok(Some(reading))
    }

    /// Writes or removes this instance's entry if necessary. Returns `false` if the row or the
    /// epoch has changed since `reading`, so that this must be repeated.
    async fn write_own_entry(
        &self,
        session: &SqlSession,
        reading: &InstancesReading,
    ) -> Result<bool, Failure> {
        let Some(forwarder) = &self.forwarder else { return Ok(true) };
        let others = self.channel.roster().others;
        let own_entry = self.entry_to_store(reading, !others.is_empty());
        let mut entries = reading.entries();
        if entries.get(&self.process.name) == own_entry.as_ref() {
            return Ok(true);
        }

        let is_listed = |process: &str| others.iter().any(|other| other.process == process);
        entries.retain(|process, _| others.len() < MAX_OTHER_ENTRIES && is_listed(process));
        if let Some(entry) = own_entry {
            self.channel.note_stored_entry();
            entries.insert(self.process.name.clone(), entry);
        }
        // The write requires that the relay's epoch is unchanged since `reading`. That also keeps
        // the row of entries from being created again after `pgoutbox drop`.
        let has_same_epoch = format!(
            "EXISTS (SELECT FROM pgoutbox.relay WHERE slot = {} AND epoch = {})",
            literal(&forwarder.slot),
            reading.epoch
        );
        let row = ExtraRow::<StoredEntries>::of(&forwarder.slot);
        let entries = StoredEntries(entries);
        let written =
            row.replace(session, &reading.version(), Some(&entries), &has_same_epoch).await?;
        Ok(written.is_some())
    }

    /// Returns this instance's entry, or `None` if nobody would read it. An instance that stands by
    /// counts the stream's holder as a reader, even if the holder has no entry yet.
    fn entry_to_store(&self, reading: &InstancesReading, has_others: bool) -> Option<Value> {
        let is_needed = match self.channel.ownership() {
            Ownership::Unowned | Ownership::Owner => has_others,
            Ownership::Gone => false,
            Ownership::LacksBroker | Ownership::Standby { .. } | Ownership::Obstructed => {
                has_others || reading.is_stream_held
            }
        };
        if !is_needed {
            return None;
        }

        let mut entry = self.channel.own_entry();
        entry.epoch = reading.epoch;
        // An owner may not have noticed yet that another session has fenced its own.
        entry.is_active &= self.latest_session.epoch() == Some(reading.epoch);
        if !entry.is_active {
            entry.renewed_at = Some(reading.renewal_time());
            // The report has what only the active instance knows, such as the parked events.
            entry.report = None;
        }
        serde_json::to_value(entry).ok()
    }

    /// Spawns a task for the request in `reading`, if there is one for this instance. The query
    /// began at `began`. A later exchange may spawn another task, but only one can accept the
    /// request.
    fn serve_request(&self, reading: &InstancesReading, began: Instant, relay: &RequestSender) {
        let reading = RequestReading {
            version: ExtraRowSnapshot::new(reading.request.as_deref()),
            epoch: reading.epoch,
            now: Timestamp::from_micros(reading.now_micros),
            began,
        };
        if reading.request().is_some_and(|request| request.awaits(reading.epoch, reading.now))
            && self.channel.ownership().is_owner()
            && let Some(claim) = self.latest_session.claim().filter(|it| it.epoch == reading.epoch)
            && let Some(forwarder) = self.forwarder.clone()
        {
            let relay = relay.clone();
            tokio::spawn(async move {
                if let Err(failure) = Box::pin(forwarder.serve(reading, &claim, &relay)).await {
                    warn!(%failure, "cannot answer a request that a standby has forwarded");
                }
            });
        }
    }
}
