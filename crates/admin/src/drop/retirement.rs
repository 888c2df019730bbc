//! Decides whether a relay may be *retired*: dropped while the application still writes.
//!
//! No event is lost if the relay has delivered everything that was committed before some moment,
//! and each of its sources had a *successor* at that moment: another running relay that reads all
//! of the source's new events.

use std::collections::BTreeSet;

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::slot;
use pgoutbox_postgres_state::{DeploymentKind, Registry, Source, TableEntry};
use pgoutbox_postgres_store::{StoredState, lease};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;

use super::DropPlan;

impl DropPlan {
    /// Returns the slots of the successors. Fails if a source has none, or if the relay does not
    /// run, and so cannot deliver the events that are committed by now.
    #[boxed]
    pub async fn check_retirement(&self) -> Result<BTreeSet<String>, Failure> {
        let successors = self.find_successors().await?;
        for state in self.dropped_states() {
            if is_running(&self.session, state).await? {
                return Ok(successors);
            }
        }
        let message = "the relay is not running, so it cannot deliver the events that it has left";
        let discard = self.options.command_line(&["--force"]);
        Err(Failure::fixable(message)
            .fix(format!("start it and try again, or discard them: `{discard}`")))
    }

    /// Makes the refusal's fix begin with `--retire`, if the relay has successors.
    pub(super) async fn suggest_retirement(&mut self) {
        let Some(refusal) = self.refusal.clone() else { return };
        let Ok(successors) = self.find_successors().await else { return };
        if successors.is_empty() {
            return;
        }
        let fix = format!(
            "to leave new events to {}, run `{}` while both relays run; otherwise {}",
            Vec::from_iter(successors.iter().map(|slot| format!("relay `{slot}`"))).join(" and "),
            self.options.command_line(&["--retire"]),
            refusal.known_fix().unwrap_or_default()
        );
        self.refusal = Some(refusal.fix(fix));
    }

    async fn find_successors(&self) -> Result<BTreeSet<String>, Failure> {
        let candidates = self.other_running_relays().await?;
        let mut successors = BTreeSet::new();
        for state in self.dropped_states() {
            let Some(registry) = state.current_state().map(|it| &it.registry) else {
                let message = "the relay's state does not record its sources";
                return Err(Failure::fixable(message).fix("run the relay with this release first"));
            };
            for (oid, own) in &registry.tables {
                let reader = candidates.iter().find(|(_, other)| {
                    other.tables.get(oid).is_some_and(|entry| covers(entry, own))
                });
                let (relay, _) =
                    reader.ok_or_else(|| no_successor(&format!("table `{}`", own.name)))?;
                successors.insert(relay.set_name().to_owned());
            }
            for prefix in &registry.prefixes {
                let reader = candidates.iter().find(|(relay, other)| {
                    relay.source() == Source::Slot && other.prefixes.contains(prefix)
                });
                let (relay, _) =
                    reader.ok_or_else(|| no_successor(&format!("message prefix `{prefix}`")))?;
                successors.insert(relay.set_name().to_owned());
            }
        }
        Ok(successors)
    }

    /// Returns the running relays that stay, with their registries. Trials are left out, because
    /// they are not meant to last.
    async fn other_running_relays(&self) -> Result<Vec<(&StoredState, &Registry)>, Failure> {
        let mut running = Vec::new();
        for relay in self.all_states() {
            let is_dropped = self.dropped_states().any(|it| it.set_name() == relay.set_name());
            let is_trial =
                relay.recorded_deployment().is_some_and(|it| it.kind == DeploymentKind::Trial);
            if let Some(state) = relay.current_state()
                && relay.is_trusted
                && !is_dropped
                && !is_trial
                && is_running(&self.session, relay).await?
            {
                running.push((relay, &*state.registry));
            }
        }
        Ok(running)
    }

    fn dropped_states(&self) -> impl Iterator<Item = &StoredState> {
        let is_dropped = move |state: &&StoredState| {
            self.relays.iter().any(|relay| relay.name.as_ref() == Some(&state.row.slot))
        };
        self.all_states().iter().filter(is_dropped)
    }
}

/// Whether the relay with the entry `other` reads every new row that the one with `own` reads.
fn covers(other: &TableEntry, own: &TableEntry) -> bool {
    // A shard's filter only divides the rows among the shards of its set. A pin may mean that the
    // relay has stopped reading the table.
    let is_shard = other.key.is_some();
    other.pin.is_none() && (is_shard || other.filter.is_none() || other.filter == own.filter)
}

fn no_successor(source: &str) -> Failure {
    Failure::fixable(format!("no other running relay reads all new events of {source}")).fix(
        "start the relay that replaces this one, and let it finish any backfill; or stop the \
         application's writes, and drop this one without `--retire`",
    )
}

/// Whether a process reads the relay's slot or holds its polling lease.
async fn is_running(session: &SqlSession, relay: &StoredState) -> Result<bool, Failure> {
    let name = &relay.row.slot;
    let slot = slot::describe(session, name).await?;
    let is_streaming =
        relay.may_own_slot() && slot.is_some_and(|slot| slot.is_here && slot.holder.is_some());
    Ok(is_streaming || lease::other_holder(session, name).await?.is_some())
}
