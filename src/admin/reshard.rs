//! `pgoutbox reshard`: changes the number of shards while the application writes.
//!
//! Each step is derived from the stored state, so the command resumes wherever it was interrupted.

use std::time::Duration;

use tokio::time::sleep;

use super::connection::{self, administrator};
use super::init::{self, InitObserver, InitOptions};
use crate::config::{Config, Secret, Shard, SourceConfig, SourceMode};
use crate::postgres::client::{Settings, SqlSession};
use crate::postgres::replication::slot;
use crate::postgres::shards::{self, Handover};
use crate::postgres::store::members::Members;
use crate::postgres::store::{StateFormat, no_relay};
use crate::postgres::table::Catalog;
use crate::postgres::teardown::{self, DropStep, Leaving};
use crate::primitives::failure::{Class, Failure};
use crate::primitives::unit::counted;

/// Between two attempts to hand over.
const PAUSE: Duration = Duration::from_millis(250);

/// Transient failures in a row that end the command.
const ATTEMPTS: u32 = 5;

pub struct ReshardOptions {
    /// The administrator's URL; without it, the relay's role connects.
    pub url: Option<Secret>,
    pub to: u32,
    /// Maximum time that slot creation waits for open transactions.
    pub timeout: Duration,
}

pub struct ReshardPlan<'a> {
    session: SqlSession,
    config: &'a Config,
    options: &'a ReshardOptions,
    members: Members,
    /// The count in force.
    pub from: u32,
    /// What would delay the handover now.
    obstacle: Option<String>,
}

/// Validates the change. Creates nothing.
pub async fn plan<'a>(
    config: &'a Config,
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
    let (config, options, mut plan) = (plan.config, plan.options, plan);
    for _ in 1..ATTEMPTS {
        match plan.run(observer).await {
            Err(failure) if failure.class() == Class::Transient => {
                observer.report("retry", &failure.to_string())?
            }
            done => return done.map_err(explained),
        }
        // Closing the session rolls its transaction back.
        drop(plan);
        sleep(PAUSE * 4).await;
        plan = self::plan(config, options).await?;
    }
    plan.run(observer).await.map_err(explained)
}

impl ReshardPlan<'_> {
    /// What [`apply`] would do, as verbs and objects.
    pub fn steps(&self) -> Vec<(&'static str, String)> {
        let (from, to, mut steps) = (self.from, self.options.to, Vec::new());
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

    async fn validate(&self) -> Result<Option<String>, Failure> {
        let (session, old, new) =
            (&self.session, self.sources(self.from), self.sources(self.options.to));
        if let Some(obstacle) = self.config.source.obstacle_to_shards() {
            return Err(Failure::configuration(obstacle));
        }
        for source in &old {
            self.members.get(source.sharding.own).ok_or_else(|| shards::no_state(source))?;
        }
        for source in old.iter().take(1) {
            shards::verify(session, source).await?;
        }
        for source in new.iter().take(1) {
            let catalog = Catalog::read(session, source, Vec::new()).await?;
            catalog.require_named(source)?;
            catalog
                .tables
                .values()
                .try_for_each(|table| table.shard_key.clone().transpose().map(drop))?;
        }
        let is_replaced =
            self.members.replaced().is_some_and(|it| it.of == self.options.to && it.has_slots);
        for source in
            new.iter().filter(|it| !is_replaced && self.members.get(it.sharding.own).is_none())
        {
            let name = source.slot.as_deref().unwrap_or_default();
            if slot::describe(session, name).await?.is_some() {
                let message = format!("slot `{name}` exists, but does not belong to this relay");
                return Err(Failure::fixable(message).fix(format!(
                    "if it is not needed: `SELECT pg_drop_replication_slot('{name}')`"
                )));
            }
        }
        let handover = Handover::read(session, &old, &[]).await?;
        handover.check()?;
        handover.obstacle(session).await
    }

    async fn run(&self, observer: &mut dyn InitObserver) -> Result<(), Failure> {
        let (session, to) = (&self.session, self.options.to);
        self.drop_replaced(observer).await?;
        if let Some(of) = self.abandoned() {
            shards::cancel(session, &self.sources(of)).await?;
            observer.report("canceled", &format!("the reshard to {of}"))?;
            self.drop_publications(of, observer).await?;
        }
        if self.from == to {
            return Ok(());
        }
        let (old, new) = (self.sources(self.from), self.sources(to));
        let target = self.config.for_shard(Shard { index: 0, of: to });
        let ReshardOptions { url, timeout, .. } = self.options;
        // An ordinary relay returns to its configured publication, whoever else reads it.
        let options = InitOptions {
            url: url.clone(),
            timeout: *timeout,
            share_publication: to == 1,
            is_brief: true,
            ..InitOptions::default()
        };
        let (setup, mut reported) = (init::plan(&target, &options)?, None);
        loop {
            init::prepare_pending(&setup, session, observer).await?;
            // Without locks first, so that waiting does not delay the relays.
            let obstacle =
                match Handover::read(session, &old, &new).await?.obstacle(session).await? {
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

    async fn drop_replaced(&self, observer: &mut dyn InitObserver) -> Result<(), Failure> {
        let (session, set) =
            (&self.session, self.config.source.sharding.set.as_deref().unwrap_or_default());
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
            teardown::execute(&self.session, std::slice::from_ref(&step)).await?;
            match step {
                DropStep::Keep(what, why) => observer.report("kept", &format!("{what}: {why}"))?,
                DropStep::Drop(what, _) | DropStep::End(what, _) => {
                    observer.report("dropped", &what)?
                }
            }
        }
        Ok(())
    }

    /// The count of pending shards that this command replaces.
    fn abandoned(&self) -> Option<u32> {
        self.members.pending_count().filter(|of| *of != self.options.to)
    }

    fn sources(&self, of: u32) -> Vec<SourceConfig> {
        Shard::all(of).map(|shard| self.config.source.for_shard(shard)).collect()
    }
}

fn explained(failure: Failure) -> Failure {
    match (failure.known_fix(), failure.peer_code()) {
        (Some(_), _) => failure,
        (None, Some("42501")) => {
            failure.fix("run the command again with an administrator's `--url`")
        }
        (None, _) => failure.fix("run the command again to resume"),
    }
}
