//! `pgoutbox drop`: removes what `init` created, unless that would lose events.

mod trial;

use std::collections::BTreeSet;

pub use self::trial::plan_trial;
use super::connection::{self, administrator};
use crate::config::{Config, PostgresConfig, Secret, Shard};
use crate::postgres::client::{HasSqlState as _, Settings, SqlSession, SqlState};
use crate::postgres::setup::teardown::{self, Leaving};
use crate::postgres::store::members::Members;
use crate::postgres::store::shards;
use crate::postgres::store::{incomplete, resend_job};
use crate::primitives::advice::DROP;
use crate::primitives::failure::Failure;
use crate::report::teardown::DropStep;

pub struct DropOptions {
    /// The administrator's URL; without it, the relay's role connects.
    pub url: Option<Secret>,
    /// The slot of the relay to remove, if that is not the configured one.
    pub slot: Option<String>,
    /// Terminates the slot's connection and discards undelivered events.
    pub force: bool,
    /// Set by [`plan_trial`].
    pub trial: Option<TrialDrop>,
}

/// What differs when the relay is that of `run --url`.
pub struct TrialDrop {
    /// The database's URL without its password, for the commands that a fix names.
    url: String,
    /// The trial only printed, so no consumer is waiting for the events that it has not read.
    only_prints: bool,
}

pub struct DropPlan {
    session: SqlSession,
    /// Set if only the relay's role may manage slots.
    slots: Option<SqlSession>,
    options: DropOptions,
    refusal: Option<Failure>,
    pub steps: Vec<DropStep>,
    pub warnings: Vec<String>,
}

impl DropPlan {
    /// Fails if the slot is in use or events would be lost, unless the drop is forced.
    pub fn check(&self) -> Result<(), Failure> {
        let Some(failure) = self.refusal.clone() else { return Ok(()) };
        let fix = failure.known_fix().unwrap_or_default();
        let fix = format!("{fix} `{}`", self.options.typed(&["--force"]));
        Err(failure.fix(fix))
    }
}

/// Determines which objects to drop and which to keep.
pub async fn plan(
    config: &Config<PostgresConfig>,
    options: DropOptions,
) -> Result<DropPlan, Failure> {
    let settings = Settings::of(config)?;
    let admin = administrator(&settings, options.url.as_ref())?;
    let session = connection::to_primary(config, &admin, "pgoutbox drop").await?;
    plan_on(session, config, options).await
}

async fn plan_on(
    session: SqlSession,
    config: &Config<PostgresConfig>,
    options: DropOptions,
) -> Result<DropPlan, Failure> {
    let settings = Settings::of(config)?;
    let source = &config.source;
    let named = options.slot.as_deref();
    let set = named.or(source.sharding.set.as_deref());
    let members = match named {
        Some(set) => Members::read(&session, set).await?,
        None => shards::verify_count(&session, source).await?,
    };
    let mut all = leaving(&session, source, named, &members).await?;
    if options.trial.is_some() {
        all.iter_mut().for_each(Leaving::keep_what_no_trial_created);
    }
    let mut refusal = None;
    // Another relay may have another role, and `run --url` grants nothing.
    let is_configured_relay = set == source.sharding.set.as_deref() && config.file.is_some();
    let role = is_configured_relay.then_some(settings.user.as_str());
    let steps = teardown::steps(&session, set, &all, role).await?;
    let slots = match steps.iter().any(|it| matches!(it, DropStep::DropSlot(..))) {
        true => connection::for_slots(&session, &settings, "pgoutbox drop").await?,
        false => None,
    };
    // Pending and replaced shards owe nothing.
    let owes = |it: &&Leaving| {
        all.len() == 1 || it.has_marker && it.membership().is_none_or(|it| !it.is_pending)
    };
    for leaving in all.iter().filter(owes).filter(|_| !options.force) {
        let found = if options.trial.as_ref().is_some_and(|trial| trial.only_prints) {
            leaving.refusal_while_running(&session).await
        } else {
            leaving.refusal(&session, slots.as_ref().unwrap_or(&session)).await
        };
        refusal = refusal.or(found.map_err(|failure| options.explained(failure))?);
    }
    let mut warnings = stale_keys(&session, set, &all).await;
    if options.force {
        warnings.extend(running_pollers(&session, &all).await);
    }
    Ok(DropPlan { session, slots, options, refusal, steps, warnings })
}

/// Warns of the polling relays that a forced drop leaves running. Unlike a slot's reader, they have no connection to terminate.
async fn running_pollers(session: &SqlSession, all: &[Leaving]) -> Vec<String> {
    let mut warnings = Vec::new();
    for leaving in all {
        if let Ok(Some(process)) = leaving.polling_process(session).await {
            warnings.push(format!(
                "the relay is still running as {process}, and halts without its state; stop it, and do not restart it with `--init`"
            ));
        }
    }
    warnings
}

/// The keys that a resend leaves on an old event. State that is unreadable, or predates resends, does not prevent the drop.
async fn stale_keys(session: &SqlSession, set: Option<&str>, all: &[Leaving]) -> Vec<String> {
    let Some(set) = set.filter(|_| all.iter().any(|it| it.has_marker)) else { return Vec::new() };
    let entries = incomplete::read(session, set).await.unwrap_or_default();
    let mut warnings = Vec::from_iter(
        entries.iter().map(|it| format!("{} may end with an old event", it.describe())),
    );
    for slot in all.iter().filter_map(|it| it.name.as_deref()) {
        if let Ok(Some(job)) = resend_job::read(session, slot).await
            && job.is_open()
            && !job.only
            && job.has_open_range()
        {
            warnings.push(format!("the relay with slot `{slot}` has an unfinished resend, whose keys in progress may end with an old event; repeat that resend with its successor"));
        }
    }
    warnings
}

/// The relay, or every shard that its set has, had or is about to have.
async fn leaving(
    session: &SqlSession,
    source: &PostgresConfig,
    named: Option<&str>,
    members: &Members,
) -> Result<Vec<Leaving>, Failure> {
    let is_configured = named.is_none() || named == source.sharding.set.as_deref();
    let configured = Some(source.sharding.own.of).filter(|_| is_configured && members.0.is_empty());
    let replaced = members.replaced().map(|it| it.of);
    let counts = [members.count(), members.pending_count(), replaced, configured];
    let counts: BTreeSet<u32> = counts.into_iter().flatten().collect();
    let Some(set) = named.or(source.sharding.set.as_deref()).filter(|_| counts.last() > Some(&1))
    else {
        let source = if is_configured { source.for_shard(Shard::WHOLE) } else { source.clone() };
        let relay = Leaving::find(session, &source, named).await?;
        let Some(own) = relay.membership().filter(|it| it.of > 1) else { return Ok(vec![relay]) };
        let message =
            format!("this is one of {} shards, which can only be dropped together", own.of);
        let drop = DROP.with(["--slot", &own.set]);
        return Err(Failure::fixable(message).fix(format!("to drop all of them: `{drop}`")));
    };
    let mut all = Vec::new();
    for shard in counts.into_iter().flat_map(Shard::all) {
        let name = shard.name_in(set);
        let mut own = source.for_shard(shard);
        let has_state = members.get(shard).is_some();
        if !is_configured && has_state {
            own = source.clone();
        } else if !is_configured {
            own.slot = Some(name.clone());
            own.publication = name.clone();
        }
        // A polling relay merely shares its name with a slot.
        let owns_slot =
            shard.of > 1 || members.replaced().is_some_and(|it| it.of == 1 && it.has_slots);
        all.push(
            Leaving::find(session, &own, Some(&*name).filter(|_| owns_slot || !is_configured))
                .await?,
        );
    }
    Ok(all)
}

/// Drops the objects if the plan passes [`DropPlan::check`].
pub async fn apply(plan: &DropPlan) -> Result<(), Failure> {
    plan.check()?;
    teardown::execute(&plan.session, plan.slots.as_ref(), &plan.steps)
        .await
        .map_err(|failure| plan.options.explained(failure))
}

impl DropOptions {
    /// A lack of privileges has one fix that always works.
    fn explained(&self, failure: Failure) -> Failure {
        if !failure.is(SqlState::INSUFFICIENT_PRIVILEGE) {
            return failure;
        }
        failure.fix(match self.url {
            None => format!(
                "the relay was not dropped; retry as an administrator: `{}`",
                self.typed(&["--url", "ADMIN"])
            ),
            Some(_) => "the relay was not dropped; connect as a superuser".to_owned(),
        })
    }

    /// This command with `more`.
    fn typed(&self, more: &[&str]) -> String {
        let mut words = Vec::from_iter(self.slot.iter().flat_map(|slot| ["--slot", slot.as_str()]));
        if self.url.is_some() {
            words.extend(["--url", "ADMIN"]);
        }
        if let Some(trial) = &self.trial {
            words.push("--trial");
            if !more.contains(&"--url") {
                words.extend(["--url", &trial.url]);
            }
        }
        words.extend(more);
        DROP.with(words)
    }
}
