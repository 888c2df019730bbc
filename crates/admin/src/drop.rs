//! Implements `pgoutbox drop` for PostgreSQL, which removes what `init` created, unless that would
//! lose events.
//!
//! [`plan`] changes nothing. It finds the relays to remove (one, or all shards of a set), the
//! steps, and any reason to refuse. [`apply`] then runs the steps.
//!
//! A set's name is its slot name without a shard's suffix, and an unsharded relay counts as a set
//! of one. A drop removes the current, the pending and the replaced shards, whose slots and
//! publications may still exist.

mod ended_upkeep;
mod retirement;
mod trial;

use std::collections::BTreeSet;

use pgoutbox_config::{Config, FleetMember, PostgresConfig, Secret, Shard};
use pgoutbox_postgres::setup::teardown::{self, RelayToDrop};
use pgoutbox_postgres_client::{HasSqlState as _, Settings, SqlSession, SqlState, connect};
use pgoutbox_postgres_store::extra_row::incomplete;
use pgoutbox_postgres_store::shards::members::Members;
use pgoutbox_postgres_store::{StoredState, deployment, resend_job, shards};
use pgoutbox_primitives::advice::DROP;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::teardown::DropStep;

pub use self::trial::plan_trial;
use super::connection::{self, admin_settings};

pub struct DropOptions {
    /// The administrator's URL; without it, the relay's role connects.
    pub url: Option<Secret>,
    /// The slot of the relay to remove, if that is not the configured one.
    pub slot: Option<String>,
    /// Terminates the slot's connection and discards undelivered events.
    pub force: bool,
    /// The details for `drop --trial`, which [`plan_trial`] sets.
    pub trial: Option<TrialDrop>,
}

pub struct TrialDrop {
    /// The database's URL without its password, for the commands that a fix names.
    url: String,
    /// Whether the trial only printed its events, so that no consumer is waiting for those that it
    /// has not read.
    only_prints: bool,
}

pub struct DropPlan {
    session: SqlSession,
    /// A second SQL session as the relay's role, if only that role may manage slots.
    slot_session: Option<SqlSession>,
    options: DropOptions,
    relays: Vec<RelayToDrop>,
    /// Why the drop must not proceed without `--force`.
    refusal: Option<Failure>,
    pub steps: Vec<DropStep>,
    pub warnings: Vec<String>,
}

impl DropPlan {
    /// Fails if the slot is in use or events would be lost, unless the drop is forced.
    pub fn check(&self) -> Result<(), Failure> {
        let Some(failure) = self.refusal.clone() else { return Ok(()) };
        // The refusal's fix is unfinished, as in "…, or discard them:", so append the command.
        let fix = failure.known_fix().unwrap_or_default();
        let fix = format!("{fix} `{}`", self.options.command_line(&["--force"]));
        Err(failure.fix(fix))
    }

    /// Returns the stored states of all relays in the database.
    fn all_states(&self) -> &[StoredState] {
        self.relays.first().map_or_default(|relay| relay.relays.as_slice())
    }
}

/// Whether the slot of `member` belongs to another file of its directory, so that `member` has
/// nothing to drop.
#[boxed]
pub async fn is_copy(source: &PostgresConfig, member: &FleetMember) -> Result<bool, Failure> {
    let Some(slot) = &source.slot else { return Ok(false) };
    let session = connect(&Settings::from_source(source)?, "pgoutbox drop").await?;
    let stored = StoredState::read(&session, slot).await?;
    let owner = stored.and_then(|stored| stored.other_member(member));
    Ok(owner.is_some_and(|owner| owner.has_slot(slot).unwrap_or(false)))
}

/// Determines which objects to drop and which to keep.
#[boxed]
pub async fn plan(
    config: &Config<PostgresConfig>,
    options: DropOptions,
) -> Result<DropPlan, Failure> {
    let settings = Settings::from_config(config)?;
    let admin = admin_settings(&settings, options.url.as_ref())?;
    let session = connection::open_primary(config, &admin, "pgoutbox drop").await?;
    plan_with_session(session, config, options).await
}

async fn plan_with_session(
    session: SqlSession,
    config: &Config<PostgresConfig>,
    options: DropOptions,
) -> Result<DropPlan, Failure> {
    let settings = Settings::from_config(config)?;
    let source = &config.source;
    let requested_slot = options.slot.as_deref();
    if requested_slot.is_none() {
        // A copied file must not drop the slot of its original.
        deployment::check_member_may_drop_slot(&session, config).await?;
    }
    let set = requested_slot.or(source.sharding.set_name.as_deref());
    let members = match requested_slot {
        Some(set) => Members::read(&session, set).await?,
        // This reads the members too, and fails if the configured number of shards is neither the
        // stored nor the pending one.
        None => shards::verify_count(&session, source).await?,
    };
    let mut relays = find_relays_to_drop(&session, source, requested_slot, &members).await?;
    if options.trial.is_some() {
        for relay in &mut relays {
            // A slot or publication is dropped only if the trial itself created it.
            relay.limit_to_trial_objects();
        }
    }

    // The plan tells the user which privileges the relay's database role keeps after the drop. That
    // role is known only when the configured relay is dropped. A trial has no configuration
    // file, and was granted no privileges.
    let is_configured_relay = set == source.sharding.set_name.as_deref() && config.file.is_some();
    let role = is_configured_relay.then_some(settings.user.as_str());
    let steps = teardown::plan_steps(&session, set, &relays, role).await?;
    let slot_session = match steps.iter().any(|it| matches!(it, DropStep::DropSlot(..))) {
        true => connection::open_for_slots(&session, &settings, "pgoutbox drop").await?,
        false => None,
    };

    let mut refusal = None;
    for relay in &relays {
        // A single relay is always checked. Among several shards, only the active ones can have
        // undelivered events: a pending shard has not started yet, and a replaced one,
        // recognizable by its lack of stored state, has handed its events over.
        let is_active =
            relay.has_stored_state && relay.membership().is_none_or(|shard| !shard.is_pending);
        let may_have_events = relays.len() == 1 || is_active;
        if options.force || !may_have_events {
            continue;
        }

        // Undelivered events are no reason to refuse if a trial would only print them.
        let found = if options.trial.as_ref().is_some_and(|trial| trial.only_prints) {
            relay.refusal_while_running(&session).await
        } else {
            relay.refusal(&session, slot_session.as_ref().unwrap_or(&session)).await
        };
        let found = found.map_err(|failure| options.with_privilege_fix(failure))?;
        refusal = refusal.or(found);
    }

    let mut warnings = incomplete_key_warnings(&session, set, &relays).await;
    if options.force {
        warnings.extend(running_poller_warnings(&session, &relays).await);
    }
    let mut plan = DropPlan { session, slot_session, options, relays, refusal, steps, warnings };
    if is_configured_relay {
        // A table that cannot be described must not keep an operator from dropping a slot.
        let ended = ended_upkeep::warnings(&plan.session, config, plan.all_states()).await;
        plan.warnings.extend(ended.unwrap_or_else(|failure| {
            vec![format!(
                "cannot tell whether this ends a table's retention, marking or schedule: {failure}"
            )]
        }));
        // `--retire` cannot be combined with `--slot`.
        if plan.options.slot.is_none() {
            plan.suggest_retirement().await;
        }
    }
    Ok(plan)
}

/// Warns of the polling relays that a forced drop leaves running. Unlike a slot's reader, they have
/// no connection to terminate.
async fn running_poller_warnings(session: &SqlSession, relays: &[RelayToDrop]) -> Vec<String> {
    let mut warnings = Vec::new();
    for relay in relays {
        if let Ok(Some(process)) = relay.polling_process(session).await {
            warnings.push(format!(
                "the relay is still running as {process}, and halts without its state; stop it, and do not restart it with `--init`"
            ));
        }
    }
    warnings
}

/// Warns of the keys that a stopped or unfinished resend has left incomplete. Stored state that is
/// unreadable, or was written by a release without resends, is ignored so that it does not prevent
/// the drop.
async fn incomplete_key_warnings(
    session: &SqlSession,
    set: Option<&str>,
    relays: &[RelayToDrop],
) -> Vec<String> {
    let Some(set) = set else { return Vec::new() };
    let has_stored_state = relays.iter().any(|relay| relay.has_stored_state);
    if !has_stored_state {
        return Vec::new();
    }

    let entries = incomplete::read(session, set).await.unwrap_or_default();
    let mut warnings = Vec::from_iter(
        entries.iter().map(|entry| format!("{} may end with an old event", entry.describe())),
    );
    for slot in relays.iter().filter_map(|it| it.name.as_deref()) {
        // A resend with `--only` gets no warning, because it never promises that a key ends on its
        // newest event.
        if let Ok(Some(job)) = resend_job::read(session, slot).await
            && job.is_open()
            && !job.only
            && job.may_have_partial_keys()
        {
            warnings.push(format!("the relay with slot `{slot}` has an unfinished resend, whose keys in progress may end with an old event; repeat that resend with its successor"));
        }
    }
    warnings
}

/// Finds the relay to drop, or every shard that its set has, had before a reshard, or will have
/// after one.
///
/// `requested_slot` is the value of `--slot`, and `members` has the stored shards of the set. Fails
/// if `--slot` names a single shard.
async fn find_relays_to_drop(
    session: &SqlSession,
    source: &PostgresConfig,
    requested_slot: Option<&str>,
    members: &Members,
) -> Result<Vec<RelayToDrop>, Failure> {
    let is_configured =
        requested_slot.is_none() || requested_slot == source.sharding.set_name.as_deref();

    // During a reshard, the set exists with several shard counts. The configured count matters only
    // if nothing is stored.
    let Members(stored_shards) = members;
    let has_stored_shards = !stored_shards.is_empty();
    let configured_count =
        (is_configured && !has_stored_shards).then_some(source.sharding.own_shard.count);
    let replaced_count = members.replaced().map(|replaced| replaced.of);
    let counts = [members.count(), members.pending_count(), replaced_count, configured_count];
    let counts: BTreeSet<u32> = counts.into_iter().flatten().collect();
    let is_sharded = counts.iter().any(|count| *count > 1);

    let sharded_set =
        if is_sharded { requested_slot.or(source.sharding.set_name.as_deref()) } else { None };
    let Some(set) = sharded_set else {
        // No set of several shards has this name, so there is a single relay. It may still be one
        // shard of a set with another name.
        let source =
            if is_configured { source.for_shard(Shard::UNSHARDED) } else { source.clone() };
        let relay = RelayToDrop::find(session, &source, requested_slot).await?;
        let Some(membership) = relay.membership().filter(|it| it.of > 1) else {
            return Ok(vec![relay]);
        };
        let message =
            format!("this is one of {} shards, which can only be dropped together", membership.of);
        let drop = DROP.with_args(["--slot", &membership.set]);
        return Err(Failure::fixable(message).fix(format!("to drop all of them: `{drop}`")));
    };

    let mut relays = Vec::new();
    for shard in counts.into_iter().flat_map(Shard::all) {
        let name = shard.name_in(set);
        let mut shard_source = source.for_shard(shard);
        let has_state = members.get(shard).is_some();
        // `RelayToDrop::find` takes a relay's settings from `shard_source` if that names the
        // relay's slot, and otherwise from the stored state. The configuration does not
        // describe the shards of another set, so there are two cases for such a shard:
        // - It has stored state. Pass the unchanged configuration, which names a different slot, so
        //   that the stored state is used.
        // - It has none. Assume that its slot and its publication are both named after the shard.
        if !is_configured && has_state {
            shard_source = source.clone();
        } else if !is_configured {
            shard_source.slot = Some(name.clone());
            shard_source.publication = name.clone();
        }

        // Passing a slot name to `RelayToDrop::find` authorizes dropping that slot, even if the
        // relay did not create it. A reshard from or to one shard adds an unsharded relay to this
        // loop. If that relay polled, a slot with its name belongs to another client. For the
        // configured set, pass that name only if the reshard has recorded a slot.
        let replaced_unsharded_relay_had_slot =
            members.replaced().is_some_and(|replaced| replaced.of == 1 && replaced.has_slots);
        let owns_slot = shard.count > 1 || replaced_unsharded_relay_had_slot;
        let slot = (owns_slot || !is_configured).then_some(name.as_str());
        relays.push(RelayToDrop::find(session, &shard_source, slot).await?);
    }
    Ok(relays)
}

/// Drops the objects if the plan passes [`DropPlan::check`]. Returns a further step if a
/// concurrent drop has left the schema unused.
#[boxed]
pub async fn apply(plan: &DropPlan) -> Result<Option<DropStep>, Failure> {
    plan.check()?;
    teardown::execute(&plan.session, plan.slot_session.as_ref(), &plan.steps)
        .await
        .map_err(|failure| plan.options.with_privilege_fix(failure))?;

    let Some(relay) = plan.relays.first() else { return Ok(None) };
    // The relay is gone, so a failure is no error. The other drop may be removing the schema too.
    Ok(teardown::drop_unused_schema(&plan.session, relay).await.unwrap_or_default())
}

impl DropOptions {
    /// If `failure` is a lack of privileges, sets its fix to connecting as a more privileged role,
    /// which always works.
    fn with_privilege_fix(&self, failure: Failure) -> Failure {
        if !failure.is(SqlState::INSUFFICIENT_PRIVILEGE) {
            return failure;
        }
        failure.fix(match self.url {
            None => format!(
                "the relay was not dropped; retry as an administrator: `{}`",
                self.command_line(&["--url", "ADMIN"])
            ),
            Some(_) => "the relay was not dropped; connect as a superuser".to_owned(),
        })
    }

    /// Returns the command line that repeats this `drop` with `extra_args`, for a fix. `ADMIN` is a
    /// placeholder for the administrator's URL, which may contain a password.
    fn command_line(&self, extra_args: &[&str]) -> String {
        let mut words = Vec::from_iter(self.slot.iter().flat_map(|slot| ["--slot", slot.as_str()]));
        if self.url.is_some() {
            words.extend(["--url", "ADMIN"]);
        }
        if let Some(trial) = &self.trial {
            words.push("--trial");
            if !extra_args.contains(&"--url") {
                words.extend(["--url", &trial.url]);
            }
        }
        words.extend(extra_args);
        if self.force {
            words.push("--force");
        }
        DROP.with_args(words)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_suggested_retry_of_a_forced_drop_is_forced_too() {
        let options = DropOptions { url: None, slot: None, force: true, trial: None };
        let command = options.command_line(&["--url", "ADMIN"]);
        assert!(command.ends_with(" --url ADMIN --force"), "{command}");
    }
}
