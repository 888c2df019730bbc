//! `pgoutbox reshard`: changes the number of shards while the application writes.
//!
//! Each step is derived from the stored state, so the command resumes wherever it was interrupted.

mod validate;

use std::time::Duration;

use tokio::time::sleep;

use super::connection::{self, administrator};
use super::init::{self, InitObserver, InitOptions, PendingStep};
use crate::config::{Config, PostgresConfig, Secret, Shard, SourceMode};
use crate::postgres::client::{HasSqlState as _, Settings, SqlSession, SqlState};
use crate::postgres::setup::teardown::{self, Leaving};
use crate::postgres::store::members::Members;
use crate::postgres::store::shards::{self, Handover};
use crate::postgres::store::{StateFormat, no_relay};
use crate::primitives::failure::{Class, Failure};
use crate::primitives::unit::counted;
use crate::report::teardown::DropStep;

/// Between two attempts to hand over.
const PAUSE: Duration = Duration::from_millis(250);

/// Transient failures in a row that end the command.
const ATTEMPTS: u32 = 5;

pub struct ReshardOptions {
    /// The administrator's URL; without it, the relay's role connects.
    pub url: Option<Secret>,
    pub to: u32,
    /// One relay may return to a publication that another relay reads.
    pub share_publication: bool,
    /// Maximum time that slot creation waits for open transactions.
    pub timeout: Duration,
}

pub struct ReshardPlan<'a> {
    session: SqlSession,
    config: &'a Config<PostgresConfig>,
    options: &'a ReshardOptions,
    members: Members,
    /// The current shard count.
    pub from: u32,
    /// What would delay the handover now.
    obstacle: Option<String>,
}

/// Validates the change. Creates nothing.
pub async fn plan<'a>(
    config: &'a Config<PostgresConfig>,
    options: &'a ReshardOptions,
) -> Result<ReshardPlan<'a>, Failure> {
    let source = &config.source;
    let needs_slot = || Failure::configuration("`reshard` requires `source.postgres.slot`");
    let set = source.sharding.set.as_deref().ok_or_else(needs_slot)?;
    let admin = administrator(&Settings::of(config)?, options.url.as_ref())?;
    let session = connection::to_primary(config, &admin, "pgoutbox reshard").await?;
    StateFormat::require_current(&session, set).await?;
    let members = Members::read(&session, set).await?;
    let from = members.count().ok_or_else(|| no_relay(set))?;
    let mut plan = ReshardPlan { session, config, options, members, from, obstacle: None };
    if from != options.to {
        plan.obstacle = plan.validate().await?;
    }
    Ok(plan)
}

/// Carries the plan out, and reports each step.
pub async fn apply(plan: ReshardPlan<'_>, observer: &mut dyn InitObserver) -> Result<(), Failure> {
    let config = plan.config;
    let options = plan.options;
    let mut plan = plan;
    let mut attempt = 0;
    let mut has_begun = false;
    loop {
        let Err(failure) = plan.run(&mut has_begun, observer).await else { return Ok(()) };
        // Closing the session rolls its transaction back.
        drop(plan);
        sleep(PAUSE * 4).await;
        plan = match self::plan(config, options).await {
            Ok(plan) => plan,
            Err(_) => return Err(explained(failure)),
        };
        if has_begun && plan.from != options.to && plan.members.pending_count() != Some(options.to)
        {
            // This command may have created a slot since.
            plan.remove_pending(options.to, observer).await?;
            return Err(Failure::definite("another command has canceled this reshard"));
        }
        attempt += 1;
        if failure.class() != Class::Transient || attempt == ATTEMPTS {
            return Err(explained(failure));
        }
        observer.report("retry", &failure.to_string())?;
    }
}

impl ReshardPlan<'_> {
    /// What [`apply`] would do, as verbs and objects.
    pub fn steps(&self) -> Vec<(&'static str, String)> {
        let from = self.from;
        let to = self.options.to;
        let mut steps = Vec::new();
        let has_slots = self.config.source.mode == SourceMode::Wal;
        let objects = |of: u32| {
            let names: Vec<_> = self.sources(of).into_iter().filter_map(|it| it.slot).collect();
            let kinds = if has_slots { "state, slot and publication" } else { "state" };
            format!("{kinds} of {}", names.join(", "))
        };
        let obsolete = [self.members.replaced().map(|it| it.of), self.abandoned()];
        steps.extend(obsolete.into_iter().flatten().map(|of| ("drop", objects(of))));
        if from != to {
            steps.push(("create", objects(to)));
            steps.extend(self.obstacle.clone().map(|obstacle| ("wait", obstacle)));
            steps.push(("switch", format!("from {} to {to}", counted(from.into(), "shard"))));
            steps.push(("drop", objects(from)));
        }
        steps
    }

    /// `has_begun` is set once the pending states exist. They are never created twice, which would undo a cancellation.
    async fn run(
        &self,
        has_begun: &mut bool,
        observer: &mut dyn InitObserver,
    ) -> Result<(), Failure> {
        let session = &self.session;
        let to = self.options.to;
        self.drop_replaced(observer).await?;
        if let Some(of) = self.abandoned() {
            self.remove_pending(of, observer).await?;
            observer.report("canceled", &format!("the reshard to {of}"))?;
        }
        if self.from == to {
            return Ok(());
        }
        let old = self.sources(self.from);
        let new = self.sources(to);
        let target = self.config.for_shard(Shard { index: 0, of: to });
        let ReshardOptions { url, timeout, .. } = self.options;
        let options = InitOptions {
            url: url.clone(),
            timeout: *timeout,
            is_brief: true,
            ..InitOptions::default()
        };
        let setup = init::plan(&target, &options)?;
        let mut reported = None;
        if !*has_begun {
            init::pending(&setup, PendingStep::States, session, observer).await?;
            *has_begun = true;
        }
        loop {
            init::pending(&setup, PendingStep::Sources, session, observer).await?;
            // Without locks first, so that waiting does not delay the relays.
            let handover = Handover::read(session, &old, &new).await?;
            handover.check()?;
            let obstacle = match handover.obstacle(session).await? {
                None => Handover::commit(session, &old, &new).await?,
                obstacle => obstacle,
            };
            let Some(obstacle) = obstacle else { break };
            if reported.replace(obstacle.clone()).as_ref() != Some(&obstacle) {
                observer.report("waiting", &obstacle)?;
            }
            sleep(PAUSE).await;
        }
        observer
            .report("switched", &format!("from {} to {to}", counted(self.from.into(), "shard")))?;
        self.drop_replaced(observer).await
    }

    async fn remove_pending(
        &self,
        of: u32,
        observer: &mut dyn InitObserver,
    ) -> Result<(), Failure> {
        shards::cancel(&self.session, &self.sources(of)).await?;
        self.drop_publications(of, observer).await
    }

    async fn drop_replaced(&self, observer: &mut dyn InitObserver) -> Result<(), Failure> {
        let session = &self.session;
        let set = self.config.source.sharding.set.as_deref().unwrap_or_default();
        let members = Members::read(session, set).await?;
        let Some((replaced, of)) = members.replaced().zip(members.count()) else { return Ok(()) };
        for name in shards::drop_replaced_slots(session, set, replaced).await? {
            observer.report("dropped", &format!("slot {name}"))?;
        }
        self.drop_publications(replaced.of, observer).await?;
        for source in self.sources(of) {
            shards::forget_replaced(session, &source).await?;
        }
        Ok(())
    }

    async fn drop_publications(
        &self,
        of: u32,
        observer: &mut dyn InitObserver,
    ) -> Result<(), Failure> {
        for source in self.sources(of) {
            let leaving = Leaving::find(&self.session, &source, None).await?;
            let Some(step) =
                leaving.publication(&self.session).await?.filter(|_| !leaving.has_marker)
            else {
                continue;
            };
            teardown::execute(&self.session, None, std::slice::from_ref(&step)).await?;
            match step {
                DropStep::Keep(what, why) => observer.report("kept", &format!("{what}: {why}"))?,
                DropStep::Drop(what, _)
                | DropStep::DropLocking(what, _)
                | DropStep::DropSlot(what, _)
                | DropStep::End(what, _) => {
                    observer.report("dropped", &what)?;
                }
            }
        }
        Ok(())
    }

    /// The count of pending shards that this command replaces.
    fn abandoned(&self) -> Option<u32> {
        self.members.pending_count().filter(|of| *of != self.options.to)
    }

    fn sources(&self, of: u32) -> Vec<PostgresConfig> {
        Shard::all(of).map(|shard| self.config.source.for_shard(shard)).collect()
    }
}

fn explained(failure: Failure) -> Failure {
    match failure.known_fix() {
        Some(_) => failure,
        None if failure.is(SqlState::INSUFFICIENT_PRIVILEGE) => {
            failure.fix("run the command again with an administrator's `--url`; without a superuser, that role needs REPLICATION and pg_signal_backend")
        }
        None => failure.fix("run the command again to resume"),
    }
}
