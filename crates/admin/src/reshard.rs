//! Implements `pgoutbox reshard`, which changes the number of shards while the application writes.
//!
//! 1. It creates the new shards as pending: they have a stored state, and in WAL mode a slot, but
//!    deliver nothing.
//! 2. It waits until the handover is possible, and then commits it.
//! 3. It drops the slots and publications of the replaced shards.
//!
//! Each step is derived from the stored state, so the command resumes wherever it was interrupted.
//! Requesting another count cancels the pending shards. A set is identified by its shard count.

mod validate;

use std::time::Duration;

use pgoutbox_config::{Config, PostgresConfig, Secret, Shard, SourceMode};
use pgoutbox_postgres::setup::teardown::{self, RelayToDrop};
use pgoutbox_postgres_client::{HasSqlState as _, Settings, SqlSession, SqlState};
use pgoutbox_postgres_store::extra_row::pause::StoredPauses;
use pgoutbox_postgres_store::shards::members::Members;
use pgoutbox_postgres_store::shards::{self, Handover};
use pgoutbox_postgres_store::{format, no_relay_failure};
use pgoutbox_primitives::advice::RESUME;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::unit::counted;
use pgoutbox_report::teardown::DropStep;
use tokio::time::sleep;

use super::connection::{self, admin_settings};
use super::init::{self, InitObserver, InitOptions, PendingStep};

const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(250);

const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// The command fails after this many transient failures.
const MAX_ATTEMPTS: u32 = 5;

pub struct ReshardOptions {
    /// The administrator's URL; without it, the relay's role connects.
    pub url: Option<Secret>,
    pub target_count: u32,
    /// Allows the resulting relay to use a publication that another relay reads, as can happen
    /// when returning to one shard.
    pub share_publication: bool,
    /// Whether it is no error that `init` has not created the relay yet.
    pub allows_missing_relay: bool,
    /// Maximum time that slot creation waits for open transactions.
    pub timeout: Duration,
}

pub struct ReshardPlan<'a> {
    session: SqlSession,
    config: &'a Config<PostgresConfig>,
    options: &'a ReshardOptions,
    /// The current and the pending shards, as they were stored when the plan was made.
    stored_shards: Members,
    /// The current shard count.
    pub current_count: u32,
    /// Why the handover would have to wait, or `None` if nothing delayed it when the plan was
    /// made.
    obstacle: Option<String>,
}

/// Validates the change. Creates nothing. Returns `None` if the relay does not exist and `options`
/// allow that.
#[boxed]
pub async fn plan<'a>(
    config: &'a Config<PostgresConfig>,
    options: &'a ReshardOptions,
) -> Result<Option<ReshardPlan<'a>>, Failure> {
    let source = &config.source;
    let needs_slot = || Failure::configuration("`reshard` requires `source.postgres.slot`");
    let set = source.sharding.set_name.as_deref().ok_or_else(needs_slot)?;
    let admin = admin_settings(&Settings::from_config(config)?, options.url.as_ref())?;
    let session = connection::open_primary(config, &admin, "pgoutbox reshard").await?;
    let members = Members::read(&session, set).await?;
    if members.count().is_none() && options.allows_missing_relay {
        return Ok(None);
    }

    format::require_current(&session, set).await?;
    let Some(from) = members.count() else { return Err(no_relay_failure(&session, set).await) };
    let mut plan = ReshardPlan {
        session,
        config,
        options,
        stored_shards: members,
        current_count: from,
        obstacle: None,
    };
    if from != options.target_count {
        let obstacle = plan.validate().await?;
        plan.obstacle = plan.with_pauses(obstacle).await;
    }
    Ok(Some(plan))
}

/// Carries the plan out, and reports each step. After a transient failure, it makes a new plan and
/// resumes.
pub async fn apply(plan: ReshardPlan<'_>, observer: &mut dyn InitObserver) -> Result<(), Failure> {
    let config = plan.config;
    let options = plan.options;
    let mut plan = plan;
    let mut attempt = 0;
    let mut has_created_states = false;
    loop {
        let Err(failure) = plan.run(&mut has_created_states, observer).await else { return Ok(()) };
        // Dropping the plan closes its SQL session, which rolls back any open transaction.
        drop(plan);
        sleep(RECONNECT_DELAY).await;
        plan = match self::plan(config, options).await {
            Ok(Some(plan)) => plan,
            Ok(None) | Err(_) => return Err(with_retry_fix(failure)),
        };

        let is_handed_over = plan.current_count == options.target_count;
        let is_still_pending = plan.stored_shards.pending_count() == Some(options.target_count);
        if has_created_states && !is_handed_over && !is_still_pending {
            // The pending shards are gone without a handover, so a concurrent `reshard` has
            // canceled them. Clean up again, because this process may have created a
            // slot since then.
            plan.remove_pending(options.target_count, observer).await?;
            return Err(Failure::definite("another command has canceled this reshard"));
        }
        attempt += 1;
        if failure.class() != FailureClass::Transient || attempt == MAX_ATTEMPTS {
            return Err(with_retry_fix(failure));
        }
        observer.report("retry", &failure.to_string())?;
    }
}

impl ReshardPlan<'_> {
    /// Returns what [`apply`] would do. Each step is a verb, such as `drop`, and a description of
    /// its object.
    pub fn steps(&self) -> Vec<(&'static str, String)> {
        let from = self.current_count;
        let to = self.options.target_count;
        let mut steps = Vec::new();
        let has_slots = self.config.source.mode == SourceMode::Wal;
        let objects = |shard_count: u32| {
            let names: Vec<_> =
                self.shard_sources(shard_count).into_iter().filter_map(|it| it.slot).collect();
            let kinds = if has_slots { "state, slot and publication" } else { "state" };
            format!("{kinds} of {}", names.join(", "))
        };

        // An interrupted reshard may have left replaced or pending shards, which are dropped first.
        if let Some(replaced) = self.stored_shards.replaced() {
            steps.push(("drop", objects(replaced.of)));
        }
        if let Some(shard_count) = self.abandoned_shard_count() {
            steps.push(("drop", objects(shard_count)));
        }
        if from != to {
            steps.push(("create", objects(to)));
            steps.extend(self.obstacle.clone().map(|obstacle| ("wait", obstacle)));
            steps.push(("switch", format!("from {} to {to}", counted(from.into(), "shard"))));
            steps.push(("drop", objects(from)));
        }
        steps
    }

    /// Makes one attempt at the remaining steps. It sets `has_created_states` once each new shard
    /// has a stored state. A retry must not create those states again, because that would undo
    /// another command's cancellation.
    async fn run(
        &self,
        has_created_states: &mut bool,
        observer: &mut dyn InitObserver,
    ) -> Result<(), Failure> {
        let session = &self.session;
        let to = self.options.target_count;
        self.drop_replaced(observer).await?;
        if let Some(shard_count) = self.abandoned_shard_count() {
            self.remove_pending(shard_count, observer).await?;
            observer.report("canceled", &format!("the reshard to {shard_count}"))?;
        }
        if self.current_count == to {
            return Ok(());
        }

        let old = self.shard_sources(self.current_count);
        let new = self.shard_sources(to);
        // `init` sets up a whole set from the configuration of any one of its shards.
        let target = self.config.for_shard(Shard { index: 0, count: to });
        let ReshardOptions { url, timeout, .. } = self.options;
        let options = InitOptions {
            url: url.clone(),
            timeout: *timeout,
            is_brief: true,
            ..InitOptions::default()
        };
        let setup = init::plan(&target, &options)?;
        if !*has_created_states {
            init::prepare_pending_shards(&setup, PendingStep::States, session, observer).await?;
            *has_created_states = true;
        }

        let mut last_reported_obstacle = None;
        loop {
            // Create or repair the publications and slots of the new shards.
            init::prepare_pending_shards(&setup, PendingStep::Sources, session, observer).await?;
            // The handover is first checked without locks, so that waiting does not delay the
            // relays.
            let handover = Handover::read(session, &old, &new).await?;
            handover.check_preconditions()?;
            let obstacle = match handover.obstacle(session).await? {
                // `commit` checks again under locks, and returns a reason to wait if it finds one.
                None => Handover::commit(session, &old, &new).await?,
                obstacle => obstacle,
            };
            let Some(obstacle) = self.with_pauses(obstacle).await else { break };
            if last_reported_obstacle.as_ref() != Some(&obstacle) {
                observer.report("waiting", &obstacle)?;
                last_reported_obstacle = Some(obstacle);
            }
            sleep(HANDOVER_POLL_INTERVAL).await;
        }

        observer.report(
            "switched",
            &format!("from {} to {to}", counted(self.current_count.into(), "shard")),
        )?;
        self.drop_replaced(observer).await
    }

    /// Appends the paused sinks to `obstacle`, the reason why the handover waits. Returns `None` if
    /// there is no obstacle.
    async fn with_pauses(&self, obstacle: Option<String>) -> Option<String> {
        let mut reasons = vec![obstacle?];
        let set = self.config.source.sharding.set_name.as_deref().unwrap_or_default();
        // The pauses only explain the wait, so a failure to read them must not end it.
        if let Ok(stored) = StoredPauses::read(&self.session, set).await {
            for paused in stored.pauses.paused_sinks(&self.config.sinks) {
                let sink = paused.sink.as_str();
                let resume = RESUME.with_args(["--sink", sink]);
                reasons.push(format!("sink `{sink}` is paused; to deliver its events: `{resume}`"));
            }
        }
        Some(reasons.join("; "))
    }

    /// Cancels the pending set of `shard_count` shards, and drops its publications.
    async fn remove_pending(
        &self,
        shard_count: u32,
        observer: &mut dyn InitObserver,
    ) -> Result<(), Failure> {
        shards::cancel(&self.session, &self.shard_sources(shard_count)).await?;
        self.drop_publications(shard_count, observer).await
    }

    /// Drops the slots and publications of the shards that a handover has replaced, if any, and
    /// then the record of them.
    async fn drop_replaced(&self, observer: &mut dyn InitObserver) -> Result<(), Failure> {
        let session = &self.session;
        let set = self.config.source.sharding.set_name.as_deref().unwrap_or_default();
        let members = Members::read(session, set).await?;
        let Some((replaced, shard_count)) = members.replaced().zip(members.count()) else {
            return Ok(());
        };
        for name in shards::drop_replaced_slots(session, set, replaced).await? {
            observer.report("dropped", &format!("slot {name}"))?;
        }
        self.drop_publications(replaced.of, observer).await?;
        for source in self.shard_sources(shard_count) {
            shards::forget_replaced(session, &source).await?;
        }
        Ok(())
    }

    /// Drops the publications of a set of `shard_count` shards, except those that are still needed.
    async fn drop_publications(
        &self,
        shard_count: u32,
        observer: &mut dyn InitObserver,
    ) -> Result<(), Failure> {
        for source in self.shard_sources(shard_count) {
            let slot_name_override = None;
            let shard = RelayToDrop::find(&self.session, &source, slot_name_override).await?;
            // There is no step if the publication does not exist. The step is `Keep` if pgoutbox
            // did not create the publication, or if another client may read it.
            let Some(step) = shard.publication_step(&self.session).await? else { continue };
            // A shard that still has stored state needs its publication.
            if shard.has_stored_state {
                continue;
            }

            // This step drops no slot, so it needs no second session with the REPLICATION
            // privilege.
            let slot_session = None;
            teardown::execute(&self.session, slot_session, std::slice::from_ref(&step)).await?;
            match step {
                DropStep::Keep(what, why) => observer.report("kept", &format!("{what}: {why}"))?,
                DropStep::Drop(what, _)
                | DropStep::DropLocking(what, _)
                | DropStep::DropSlot(what, _)
                | DropStep::TerminateConnection(what, _) => {
                    observer.report("dropped", &what)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the size of a pending set that an earlier reshard to another count has left. This
    /// command cancels that set.
    fn abandoned_shard_count(&self) -> Option<u32> {
        self.stored_shards
            .pending_count()
            .filter(|shard_count| *shard_count != self.options.target_count)
    }

    /// Returns the source configuration of each shard in a set of `shard_count` shards.
    fn shard_sources(&self, shard_count: u32) -> Vec<PostgresConfig> {
        Shard::all(shard_count).map(|shard| self.config.source.for_shard(shard)).collect()
    }
}

/// Adds the advice to run the command again, unless the failure already has a fix.
fn with_retry_fix(failure: Failure) -> Failure {
    match failure.known_fix() {
        Some(_) => failure,
        None if failure.is(SqlState::INSUFFICIENT_PRIVILEGE) => {
            failure.fix("run the command again with an administrator's `--url`; without a superuser, that role needs REPLICATION and pg_signal_backend")
        }
        None => failure.fix("run the command again to resume"),
    }
}
