//! Finds out which [`Deployment`] a stored relay belongs to: whether it is configured or a trial,
//! and which sinks it has.
//!
//! A printing trial must never advance the position of a relay that delivers to a broker, because
//! the broker would miss those events.
//!
//! `run --url` decides before it starts whether it may use a stored position, but a production
//! relay of the same name can be set up later. So every session checks again, while it holds the
//! lock on the relay's row in `pgoutbox.relay`.
//!
//! Likewise, a fleet's member must not use the state of another file in its directory. Only the
//! database can tell that two addresses lead to it, so the deployment records the relay's name.

use pgoutbox_config::{Config, FleetMember, PostgresConfig};
use pgoutbox_postgres_client::{HasSqlState as _, SqlSession, SqlState};
use pgoutbox_postgres_replication::slot;
use pgoutbox_postgres_state::{Deployment, DeploymentKind, State};
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::shell;

use super::backlog::skipped::{SkipNotice, SkippedRows};
use super::lease;
use super::receipts::latest_sink_names;
use super::receipts::schema::ReceiptAccess;
use super::relay_row::stored::StoredState;
use super::relay_row::view::RelayView;
use super::relay_row::write::StateTransaction;

impl StoredState {
    /// Returns the recorded deployment. If an earlier release wrote the state, there is none, and
    /// it is inferred from the sink names in the newest receipts.
    #[boxed]
    pub async fn deployment(&self, session: &SqlSession) -> Result<Deployment, Failure> {
        if let Some(recorded) = self.recorded_deployment() {
            return Ok(recorded.clone());
        }
        // The receipts reveal the deployment only if they are readable, and the relay still writes
        // them. With `receipts: off`, even the newest ones would be those of an earlier
        // deployment.
        let writes_receipts =
            self.current_state().is_some_and(|state| state.registry.receipts.is_some());
        let access = ReceiptAccess::read(session, /* role */ None).await?;
        if !writes_receipts || matches!(access, ReceiptAccess::Missing | ReceiptAccess::Denied) {
            return Ok(Deployment::unknown());
        }
        Ok(Deployment::inferred_from_receipts(latest_sink_names(session, self.set_name()).await?))
    }

    /// Whether another process holds the relay's slot or polling lease.
    async fn is_running(&self, session: &SqlSession) -> Result<bool, Failure> {
        let name = &self.row.slot;
        let slot = slot::describe(session, name).await?;
        // For a relay that only polls, a slot of the same name belongs to another client.
        let is_streaming = self.may_own_slot() && slot.is_some_and(|slot| slot.holder.is_some());
        Ok(is_streaming || lease::other_holder(session, name).await?.is_some())
    }

    /// Returns the relay that has set up or last run this state as a file in the directory of
    /// `member`, unless that is `member` itself. The file need not exist.
    pub fn other_member(&self, member: &FleetMember) -> Option<FleetMember> {
        // A state that was restored from a dump names the relay of another database.
        if !self.is_trusted {
            return None;
        }
        let deployment = self.recorded_deployment()?;
        let owner = FleetMember::new(&member.directory, deployment.relay_name.as_deref()?).ok()?;
        (owner.name != member.name).then_some(owner)
    }

    /// Returns the deployment that the state records, or `None` if an earlier release wrote the
    /// state last.
    pub fn recorded_deployment(&self) -> Option<&Deployment> {
        self.saved_state.as_ref()?.registry.deployment.as_ref()
    }
}

/// Fails if this process is a printing trial, and the stored relay belongs to any other deployment.
#[boxed]
pub async fn check_trial_may_use_state(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
    stored: &StoredState,
) -> Result<(), Failure> {
    if !Deployment::of(config).is_printing_trial() {
        return Ok(());
    }
    let owner = stored.deployment(session).await?;
    if owner.is_printing_trial() {
        return Ok(());
    }
    let message = format!(
        "relay `{}` now delivers to {}, so this trial must not advance its position",
        stored.row.slot,
        owner.describe_sinks()
    );
    Err(Failure::fixable(message)
        .fix("stop this command and run it again, which shows the events without consuming them"))
}

/// What a fleet's member is about to do with its slot, which decides the fix of a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SlotUse {
    /// It sets the slot up, or delivers its events.
    Run,
    Drop,
}

/// Fails if this process is a fleet's member whose slot belongs to another file of its directory.
#[boxed]
pub async fn check_member_may_use_slot(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
) -> Result<(), Failure> {
    check_slot_owner(session, config, SlotUse::Run).await
}

/// Like [`check_member_may_use_slot`], but the fix says how to remove the member.
#[boxed]
pub async fn check_member_may_drop_slot(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
) -> Result<(), Failure> {
    check_slot_owner(session, config, SlotUse::Drop).await
}

/// Reads the stored state of a fleet's member, and applies [`check_member_may_use_state`] to it.
/// Reads nothing for any other relay.
async fn check_slot_owner(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
    slot_use: SlotUse,
) -> Result<(), Failure> {
    let (Some(_), Some(slot)) = (&config.member, &config.source.slot) else { return Ok(()) };
    match StoredState::read(session, slot).await {
        Ok(Some(stored)) => check_member_may_use_state(config, &stored, slot_use),
        // A later step could read the state after all, and would use it unchecked.
        Err(failure) if failure.class() == FailureClass::Transient => Err(failure),
        // Nobody can use a state that stays unreadable, and the steps that need it explain why.
        Ok(None) | Err(_) => Ok(()),
    }
}

/// Fails if this process is a fleet's member, and the relay that has set up or last run `stored` is
/// another file of its directory that still has the slot. A renamed file therefore passes.
fn check_member_may_use_state(
    config: &Config<PostgresConfig>,
    stored: &StoredState,
    slot_use: SlotUse,
) -> Result<(), Failure> {
    let Some(member) = &config.member else { return Ok(()) };
    let Some(owner) = stored.other_member(member) else { return Ok(()) };

    let slot = &stored.row.slot;
    let ownership = format!("slot `{slot}` belongs to `{}.yaml`", owner.name);
    let directory = shell::command([member.directory.to_string_lossy()]);
    let reload = format!("pgoutbox reload -c {directory}");
    match owner.has_slot(slot) {
        Ok(false) => Ok(()),
        Ok(true) if slot_use == SlotUse::Drop => {
            let message = format!("{ownership}, so `{}.yaml` has nothing to drop", member.name);
            let fix = format!("remove `{}.yaml`, and run `{reload}`", member.name);
            Err(Failure::fixable(message).fix(fix))
        }
        Ok(true) => {
            let message = format!("{ownership}, so this relay would consume that one's events");
            Err(Failure::fixable(message).fix(format!(
                "give `{}.yaml` its own `source.postgres.slot` and `source.postgres.publication`, \
                 run `{INIT} --url ADMIN --existing skip` (or `send`, to deliver the existing rows \
                 too), and then `{reload}`; to keep only one relay, remove the other file without \
                 dropping it",
                member.name
            )))
        }
        Err(error) => Err(Failure::fixable(format!("{ownership}, which cannot be used: {error}"))
            .fix(format!("correct or remove `{}.yaml`, and run `{reload}`", owner.name))),
    }
}

/// Records in `state` that this process takes the relay over, and logs a change of the sinks.
/// Fails if the relay belongs to another file of this process's directory.
#[boxed]
pub async fn record_takeover(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
    stored: &StoredState,
    state: &mut State,
) -> Result<(), Failure> {
    check_member_may_use_state(config, stored, SlotUse::Run)?;
    let mut own = Deployment::of(config);
    if let Some(previous) = stored.recorded_deployment()
        && !previous.has_same_sinks(&own)
    {
        warn!(
            previous = previous.describe_sinks(),
            current = own.describe_sinks(),
            "the relay's sinks or their addresses have changed; it continues from its stored position"
        );
    }
    if own.kind == DeploymentKind::Trial {
        // Keep the stored kind, so that `drop --trial` never removes a configured relay that a
        // trial has taken over.
        own = own.after_takeover_from(&stored.deployment(session).await?);
    }
    state.registry_mut().deployment = Some(own);
    Ok(())
}

/// Whether this process delivers to a broker, and the stored relay has only printed so far.
#[boxed]
pub async fn replaces_printing_trial(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
    stored: &StoredState,
) -> Result<bool, Failure> {
    // The positions of a state that was restored from a dump mean nothing in this database.
    let is_from_dump = !stored.is_trusted;
    // Format 1 records no deployment, so any recorded one is out of date.
    let is_outdated = stored.current_state().is_none();
    if is_from_dump || is_outdated || !Deployment::of(config).delivers() {
        return Ok(false);
    }
    Ok(stored.deployment(session).await?.is_printing_trial())
}

/// What a relay does with the position of the printing trial that it replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrialPosition {
    /// The relay continues from that position, so it sends every event that was committed after the
    /// trial stopped.
    Keep,
    /// The relay removes the tables from the stored state, so that `init` treats them as new, and
    /// can send their existing rows.
    Forget,
}

/// Takes the relay away from a printing trial, if [`replaces_printing_trial`] holds.
///
/// This raises the relay's epoch, which stops a trial that is still running. Otherwise this relay
/// would wait as its standby, while the trial consumed the events.
#[boxed]
pub async fn claim_from_printing_trial(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
    position: TrialPosition,
) -> Result<(), Failure> {
    let mut transaction =
        StateTransaction::begin(session, config.source.slot.as_deref().unwrap_or_default()).await?;
    let RelayView { stored, catalog, .. } = RelayView::require(session, &config.source).await?;
    // Another instance may have claimed the relay before its row was locked.
    if !replaces_printing_trial(session, config, &stored).await? {
        return transaction.commit_without_saving().await;
    }

    let mut state = stored.effective_state(&catalog, Some(&config.source));
    record_takeover(session, config, &stored, &mut state).await?;
    if position == TrialPosition::Forget {
        state.registry_mut().names.clear();
        state.registry_mut().patterns.clear();
        for oid in state.table_oids() {
            state.remove_table(oid);
        }
    }
    transaction.take_ownership(&mut state, &catalog).await?;
    transaction.commit(&state).await
}

/// Counts the rows before the position of a printing trial, which its successor does not send.
/// Returns a notice for the operator, or `None` if there are no such rows.
pub async fn rows_passed_by_trial(
    session: &SqlSession,
    source: &PostgresConfig,
    RelayView { state, catalog, .. }: &RelayView,
) -> Option<SkipNotice> {
    // The trial has passed the rows that its state counts as processed.
    let tables = catalog.tables.values();
    let rows: Vec<_> =
        tables.map(|it| SkippedRows::existing(it, state.processed_sql(it).as_str())).collect();
    let reason = ", because a trial of this name has printed or skipped them";
    SkipNotice::count(session, source, catalog, &rows, reason).await
}

/// The result of looking up a stored relay by its slot name, or by the name of its set of shards.
#[derive(Debug)]
pub enum NamedRelay {
    Absent,
    /// The connected database role may not read `pgoutbox.relay`.
    Unreadable(Failure),
    /// For a set of shards, `stored` is its first member.
    Found {
        stored: Box<StoredState>,
        deployment: Deployment,
    },
}

impl NamedRelay {
    #[boxed]
    pub async fn find(session: &SqlSession, name: &str) -> Result<Self, Failure> {
        let relays = match StoredState::all(session).await {
            Err(failure) if failure.is(SqlState::INSUFFICIENT_PRIVILEGE) => {
                return Ok(Self::Unreadable(failure));
            }
            relays => relays?,
        };
        let has_name = |relay: &StoredState| relay.row.slot == name || relay.set_name() == name;
        let Some(stored) = relays.into_iter().find(has_name) else { return Ok(Self::Absent) };
        let mut deployment = stored.deployment(session).await?;
        // Receipts can mislead: a relay of an earlier release may have replaced a printing trial
        // without delivering an event yet, so that the newest receipts are still the
        // trial's. An inferred trial is therefore not believed while the relay is running.
        let is_guess = stored.recorded_deployment().is_none();
        if is_guess && deployment.is_printing_trial() && stored.is_running(session).await? {
            deployment = Deployment::unknown();
        }
        Ok(Self::Found { stored: Box::new(stored), deployment })
    }
}
