//! Waiting for a slot or a lease that another process holds.
//!
//! The waiting relay asks only who holds the slot, often and on one connection: so it takes over soon, and the server has
//! neither much to do nor a failed try in its log. Everything else was checked before, and is checked again when the slot
//! is free, or after a minute.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::config::{Config, PostgresConfig};
use crate::postgres::client::{self, Settings, SqlSession, renew_after};
use crate::postgres::replication::slot::{self, Holder};
use crate::postgres::store::lease;
use crate::postgres::store::members::{Member, Members};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::show_duration;
use crate::relay::backend::OpenContext;
use crate::relay::report::state::State;

/// Between two looks at the slot: nothing flows from its holder's end to the next one.
const LOOK: Duration = Duration::from_millis(500);
/// A relay reports to its server at least every ten seconds. If one does not, it is gone, and the server
/// has not noticed yet.
const SILENT: Duration = Duration::from_secs(15);
/// SQLSTATE of a slot that another process holds.
pub const SLOT_ACTIVE: &str = "55006";

const TIMEOUT: &str = "\
SELECT (1000 * extract(epoch FROM current_setting('wal_sender_timeout')::interval))::bigint";

/// The connection for one wait. It is not renewed: the wait ends when a renewal would be due, so that the preflight is
/// repeated and a smart shutdown can proceed.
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

/// What a relay that waits for its slot knows.
#[derive(Debug, Default)]
pub struct Standby {
    /// Who was last seen to hold the slot (`None` had just let it go), and since when with the same report.
    seen: Option<(Option<Holder>, Instant, Timestamp)>,
    /// How long the server believes in a silent holder; zero for ever.
    timeout: Option<Duration>,
}

impl Standby {
    /// Follows who holds the slot, and returns once nobody does, or when everything should be checked again.
    pub async fn wait_for_slot(
        &mut self,
        context: OpenContext<'_, PostgresConfig>,
        settings: &Settings,
        slot: &str,
    ) -> Result<(), Failure> {
        let config = context.config;
        let wait = StandbyWait::begin(config, settings).await?;
        let timeout = wait.session.query_one("reading `wal_sender_timeout`", TIMEOUT, &[]).await?;
        let timeout = Duration::from_millis(timeout.get::<_, i64>(0).unsigned_abs());
        self.timeout = Some(config.source.wal_sender_timeout.unwrap_or(timeout));
        while let Some(session) = wait.session() {
            let found = slot::describe(session, slot).await?;
            let Some(holder) = found.and_then(|slot| slot.holder) else { break };
            context.waiting.send_replace(self.state(&config.name, slot, Some(holder)));
            sleep(LOOK).await;
        }
        Ok(())
    }

    /// The state of the relay `name` while `holder` has `slot`. It is ready if that is another relay of this name,
    /// because it would take over at once.
    pub fn state(&mut self, name: &str, slot: &str, holder: Option<Holder>) -> State {
        let text = text(holder.as_ref());
        let last = self.seen.take();
        if last.as_ref().is_none_or(|(last, ..)| self::text(last.as_ref()) != text) {
            warn!(
                slot,
                holder = text,
                sqlstate = SLOT_ACTIVE,
                "the slot is held by another process; waiting for it"
            );
        }
        let report = |it: &Option<Holder>| it.as_ref().map(|it| (it.pid, it.reported.clone()));
        let same = last.filter(|(last, ..)| report(last) == report(&holder));
        let (since, heard_at) =
            same.map_or_else(|| (Instant::now(), Timestamp::now()), |(_, since, at)| (since, at));
        self.seen = Some((holder.clone(), since, heard_at));

        let held = format!("slot `{slot}` is held by {text}");
        let Some(holder) = holder else { return State::Blocked { reason: held } };
        let end =
            format!("terminate its connection: `SELECT pg_terminate_backend({})`", holder.pid);
        let reason = if holder.application_name != Some(format!("pgoutbox:{name}")) {
            format!(
                "{held}, which is not a relay with this name: wait for it to disconnect, or {end}"
            )
        } else if since.elapsed() > SILENT && holder.reported.is_some() && !holder.is_busy {
            let silent = heard_at.second();
            let ends = match self.timeout.unwrap_or_default() {
                Duration::ZERO => "the server will not disconnect it without a".to_owned(),
                timeout => {
                    format!(
                        "the server will disconnect it after {} of silence, per",
                        show_duration(timeout)
                    )
                }
            };
            format!(
                "{held}, a relay that has sent no status update since {silent}: {ends} \
                 `wal_sender_timeout`; or {end}"
            )
        } else {
            return State::Standby { holder: text };
        };
        State::Blocked { reason }
    }
}

/// Returns once no other process holds the lease, or when everything should be checked again.
pub async fn wait_for_lease(
    context: OpenContext<'_, PostgresConfig>,
    settings: &Settings,
    slot: &str,
) -> Result<(), Failure> {
    let wait = StandbyWait::begin(context.config, settings).await?;
    while let Some(session) = wait.session()
        && let Some(holder) = lease::other_holder(session, slot).await?
    {
        context.waiting.send_replace(State::Standby { holder });
        sleep(LOOK).await;
    }
    Ok(())
}

/// Returns once this shard is no longer pending, or when everything should be checked again.
pub async fn wait_for_handover(
    context: OpenContext<'_, PostgresConfig>,
    settings: &Settings,
) -> Result<(), Failure> {
    let source = &context.config.source;
    let set = source.sharding.set.as_deref().unwrap_or_default();
    let wait = StandbyWait::begin(context.config, settings).await?;
    while let Some(session) = wait.session()
        && Members::read(session, set)
            .await?
            .get(source.sharding.own)
            .is_some_and(Member::is_pending)
    {
        let holder = "the previous shards, until `reshard` hands over".to_owned();
        context.waiting.send_replace(State::Standby { holder });
        sleep(LOOK).await;
    }
    Ok(())
}

fn text(holder: Option<&Holder>) -> String {
    match holder {
        None => "a process that has just released it".to_owned(),
        Some(holder) => holder.to_string(),
    }
}
