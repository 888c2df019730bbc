//! Lets the backend wait as a standby until the slot or the lease is free, or until `reshard` hands
//! over to this shard.
//!
//! A standby repeats one cheap query on one connection. It thus takes over quickly, without loading
//! the server or filling its log with failed attempts. Each wait has a time limit, and the backend
//! then repeats all preflight checks.

use std::time::Duration;

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_postgres_client::{self as client, Settings, SqlSession, renew_after};
use pgoutbox_postgres_replication::sender_timeout;
use pgoutbox_postgres_replication::slot::{self, Holder as SlotHolder};
use pgoutbox_postgres_store::lease;
use pgoutbox_postgres_store::shards::members::{Member, Members};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::sabotage;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::show_duration;
use pgoutbox_relay::backend::OpenContext;
use pgoutbox_relay::instances::InstanceChannel;
use pgoutbox_relay::ownership::Holder;
use tokio::time::{Instant, sleep};

/// How often a standby checks whether it can take over. No events flow between the holder's exit
/// and the next check.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A relay sends its walsender a status update at a shorter interval than this. A holder that sends
/// none for this long is presumed dead, although the server has not noticed yet.
const MAX_HOLDER_SILENCE: Duration = Duration::from_secs(15);
/// How long a worse instance waits before it takes a free slot or lease, so that a better instance
/// can take it first.
const YIELD_DURATION: Duration = Duration::from_secs(30);
/// SQLSTATE of a slot that another process holds.
pub const SLOT_ACTIVE: &str = "55006";

/// The connection for one wait, and the time at which the wait ends. An open connection would hold
/// up a smart shutdown of the server, so a wait lasts only for the interval at which the relay
/// renews its other connections.
struct StandbyWait {
    session: SqlSession,
    ends_at: Instant,
}

impl StandbyWait {
    async fn begin(config: &Config<PostgresConfig>, settings: &Settings) -> Result<Self, Failure> {
        let application_name = format!("pgoutbox:{} standby", config.name);
        let session = client::connect(settings, &application_name).await?;
        let ends_at = Instant::now() + renew_after(config.source.wal_sender_timeout);
        Ok(Self { session, ends_at })
    }

    /// Returns the connection, or `None` once the wait has ended.
    fn session(&self) -> Option<&SqlSession> {
        (Instant::now() < self.ends_at).then_some(&self.session)
    }
}

/// The last known holder of the slot. `unchanged_since` is when this standby first saw the holder's
/// latest status update.
#[derive(Debug)]
struct HolderObservation {
    /// This is `None` if the holder had just released the slot.
    holder: Option<SlotHolder>,
    unchanged_since: Instant,
    /// The wall-clock time of `unchanged_since`, for messages.
    last_update_at: Timestamp,
}

/// Observes the slot's holder, to tell a healthy instance of this relay from a dead one or from
/// another client.
#[derive(Debug, Default)]
pub struct Standby {
    /// This outlasts a single wait, which can be shorter than a lease.
    pub lease: lease::LeaseWatch,
    /// The PID of this relay's own walsender, if the relay's last failed session ended because the
    /// walsender did not answer. Such a process can keep the slot, and must not be taken for an
    /// active instance.
    pub abandoned_walsender: Option<i32>,
    last_observation: Option<HolderObservation>,
    /// How long the server would keep this instance connected if it were silent. Zero means
    /// forever, and `None` that it has not been read yet. The holder's own value is not
    /// visible, and can differ with its release, its configuration or the time at which it
    /// connected.
    wal_sender_timeout: Option<Duration>,
}

impl Standby {
    /// Waits until the slot is free or the preflight checks are due again. Meanwhile it reports
    /// the holder.
    pub async fn wait_for_slot(
        &mut self,
        context: OpenContext<'_, PostgresConfig>,
        settings: &Settings,
        slot: &str,
    ) -> Result<(), Failure> {
        let config = context.config;
        let wait = StandbyWait::begin(config, settings).await?;
        let configured = config.source.wal_sender_timeout;
        self.wal_sender_timeout = Some(sender_timeout::effective(&wait.session, configured).await?);

        while let Some(session) = wait.session() {
            let found = slot::describe(session, slot).await?;
            let Some(holder) = found.and_then(|slot| slot.holder) else { break };
            let holder = self.observe_holder(&config.name, slot, Some(holder));
            context.holder.send_replace(Some(holder));
            sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    }

    /// Records that `holder` has `slot`, and returns what it is to the relay `name`.
    ///
    /// `holder` is `None` if the slot was in use, but was released before its holder could be
    /// looked up.
    pub fn observe_holder(&mut self, name: &str, slot: &str, holder: Option<SlotHolder>) -> Holder {
        let holder_text = describe_holder(holder.as_ref());
        let previous = self.last_observation.take();
        let is_new_holder = previous
            .as_ref()
            .is_none_or(|seen| describe_holder(seen.holder.as_ref()) != holder_text);
        if is_new_holder {
            warn!(
                slot,
                holder = holder_text,
                sqlstate = SLOT_ACTIVE,
                "the slot is held by another process; waiting for it"
            );
        }

        // The holder's silence lasts as long as its PID and the time of its last status update stay
        // the same.
        let last_update = |holder: &Option<SlotHolder>| {
            holder.as_ref().map(|known| (known.pid, known.reported.clone()))
        };
        let (unchanged_since, last_update_at) = match previous {
            Some(seen) if last_update(&seen.holder) == last_update(&holder) => {
                (seen.unchanged_since, seen.last_update_at)
            }
            _ => (Instant::now(), Timestamp::now()),
        };
        self.last_observation =
            Some(HolderObservation { holder: holder.clone(), unchanged_since, last_update_at });

        let held = format!("slot `{slot}` is held by {holder_text}");
        let Some(holder) = holder else { return Holder::Other { reason: held } };
        let terminate =
            format!("terminate its connection: `SELECT pg_terminate_backend({})`", holder.pid);
        // Silence suggests a dead holder only if this standby could see its status updates.
        // `holder.reported`, the time of the last one, is `None` unless our role has `pg_monitor`.
        // A walsender that is busy decoding may not have read the latest updates yet.
        let can_see_updates = holder.reported.is_some() && !holder.is_busy;
        let reason = if holder.application_name != Some(format!("pgoutbox:{name}")) {
            format!(
                "{held}, which is not a relay with this name: wait for it to disconnect, or {terminate}"
            )
        } else if self.abandoned_walsender == Some(holder.pid) {
            format!(
                "{held}, this relay's own previous connection, which stopped answering: look at the \
                 network and at that server process, or {terminate}"
            )
        } else if unchanged_since.elapsed() > MAX_HOLDER_SILENCE && can_see_updates {
            let silent_since = last_update_at.format_time_of_day();
            let outlook = match self.wal_sender_timeout.unwrap_or_default() {
                Duration::ZERO => {
                    "the server will not disconnect it if its `wal_sender_timeout` is 0, as here"
                        .to_owned()
                }
                timeout => format!(
                    "the server will disconnect it after {} of silence, if it has this instance's \
                     `wal_sender_timeout`",
                    show_duration(timeout)
                ),
            };
            format!(
                "{held}, a relay that has sent no status update since {silent_since}: {outlook}; or \
                 {terminate}"
            )
        } else {
            return Holder::Instance(holder_text);
        };
        Holder::Other { reason }
    }
}

/// Measures for how long an instance that [must yield](InstanceChannel::must_yield) has found the
/// slot and the lease free. It counts successful checks instead of time, so that a database outage
/// does not use up the wait.
#[derive(Debug, Default)]
pub struct Yielding {
    free_checks: u32,
    /// Whether the previous session of this process has kept the lease for the next one.
    holds_lease: bool,
}

impl Yielding {
    /// Whether this instance may take over now. It need not wait if it still holds the lease,
    /// because no better instance could take that meanwhile.
    pub fn is_over(&self) -> bool {
        // Tests can shorten the duration.
        let duration = YIELD_DURATION.min(sabotage::max_wait().saturating_mul(3));
        self.holds_lease || CHECK_INTERVAL * self.free_checks >= duration
    }

    /// Waits until another instance is active, this instance may take over, or the preflight checks
    /// are due again. Without `needs_slot`, the next session reads the tables, so the slot's holder
    /// is ignored.
    pub async fn wait(
        &mut self,
        context: OpenContext<'_, PostgresConfig>,
        settings: &Settings,
        slot: &str,
        needs_slot: bool,
        instances: &InstanceChannel,
    ) -> Result<(), Failure> {
        let wait = StandbyWait::begin(context.config, settings).await?;
        self.holds_lease = instances.has_kept_lease() && lease::is_own(&wait.session, slot).await?;
        while let Some(session) = wait.session()
            && !self.is_over()
            && instances.must_yield()
        {
            let is_slot_held = needs_slot
                && slot::describe(session, slot).await?.is_some_and(|it| it.holder.is_some());
            if is_slot_held || lease::other_holder(session, slot).await?.is_some() {
                self.free_checks = 0;
                break;
            }
            context.holder.send_replace(Some(Holder::Nobody));
            sleep(CHECK_INTERVAL).await;
            self.free_checks += 1;
        }
        Ok(())
    }
}

/// Waits until no other process holds the lease, or the preflight checks are due again.
pub async fn wait_for_lease(
    context: OpenContext<'_, PostgresConfig>,
    settings: &Settings,
    slot: &str,
    watch: &mut lease::LeaseWatch,
) -> Result<(), Failure> {
    let wait = StandbyWait::begin(context.config, settings).await?;
    while let Some(session) = wait.session()
        && let Some(holder) = lease::other_holder(session, slot).await?
    {
        context.holder.send_replace(Some(Holder::Instance(holder)));
        sleep(CHECK_INTERVAL).await;
        watch.expire_if_unchanged(session, slot).await?;
    }
    Ok(())
}

/// Waits until `reshard` has handed the outbox over to this shard, or the preflight checks are due
/// again.
pub async fn wait_for_handover(
    context: OpenContext<'_, PostgresConfig>,
    settings: &Settings,
) -> Result<(), Failure> {
    let source = &context.config.source;
    let set = source.sharding.set_name.as_deref().unwrap_or_default();
    let wait = StandbyWait::begin(context.config, settings).await?;
    // The stored state lists a new shard as a pending member of its set until the handover.
    while let Some(session) = wait.session()
        && Members::read(session, set)
            .await?
            .get(source.sharding.own_shard)
            .is_some_and(Member::is_pending)
    {
        let holder = "the previous shards, until `reshard` hands over".to_owned();
        context.holder.send_replace(Some(Holder::Instance(holder)));
        sleep(CHECK_INTERVAL).await;
    }
    Ok(())
}

fn describe_holder(holder: Option<&SlotHolder>) -> String {
    match holder {
        None => "a process that has just released it".to_owned(),
        Some(holder) => holder.to_string(),
    }
}
