//! Defines the chaos action that changes a relay's number of shards. All events must still arrive,
//! and in order.
//!
//! A reshard is cancelled by running the command again with the original count.

use std::collections::BTreeSet;

use rand::RngExt;
use tokio::time::Instant;

use super::commands::clean;
use super::processes::kill;
use crate::Result;
use crate::relay::{Instance, MAX_SHARDS};
use crate::walk::Walk;

/// For this many rounds of waiting, instances and the `reshard` command may still be killed.
const ROUNDS_WITH_KILLS: u64 = 3;
/// With this timeout, a command that is still running is killed immediately.
const NO_WAIT_MS: u64 = 0;

/// Tracks when a reshard last came closer to its end. The walk keeps writing during a reshard, so
/// the delivery of those events does not count: it would hide a reshard that is stuck.
struct ReshardProgress {
    /// The events with lower numbers were written before the wait began.
    first_new_event: usize,
    /// The size of the smallest backlog so far, counting only the deliveries of earlier events.
    fewest_pending: usize,
    /// The lines in which any run of the command has reported a step.
    reported_steps: BTreeSet<String>,
    /// When the reshard last made progress.
    last_made_at: Instant,
}

impl ReshardProgress {
    fn new(walk: &Walk) -> Self {
        Self {
            first_new_event: walk.events.len(),
            fewest_pending: usize::MAX,
            reported_steps: BTreeSet::new(),
            last_made_at: Instant::now(),
        }
    }

    /// Notes progress if the backlog has shrunk, or if the command's `output` has a new step.
    fn update(&mut self, walk: &Walk, output: &str) {
        let mut pending = walk.pending_deliveries();
        pending.retain(|&(_, number)| number < self.first_new_event);
        let steps_before = self.reported_steps.len();
        self.reported_steps.extend(output.lines().filter(|it| is_step(it)).map(str::to_owned));
        if pending.len() < self.fewest_pending || self.reported_steps.len() > steps_before {
            self.fewest_pending = self.fewest_pending.min(pending.len());
            self.last_made_at = Instant::now();
        }
    }
}

/// Returns whether a line of the command's output reports a step, as in `dropped slot r0`. Such a
/// line begins with a lowercase word, unlike a log line. The lines `waiting` and `retry` report an
/// obstacle instead of a step.
fn is_step(line: &str) -> bool {
    let Some(label) = line.split_whitespace().next() else { return false };
    label.bytes().all(|byte| byte.is_ascii_lowercase()) && !["waiting", "retry"].contains(&label)
}

impl Walk<'_> {
    /// Returns whether relays may have shards. They cannot with logical messages.
    pub fn may_shard(&self) -> bool {
        // A run can be limited to some groups of actions.
        let is_enabled = self.options.enabled_actions.iter().any(|action| action.group == "shards");
        is_enabled && !self.scenario.messages
    }

    fn start_reshard(&mut self, relay: usize, to: u16) -> Result<Instance> {
        self.start_command(relay, &["reshard", "--to", &to.to_string()])
    }

    /// If the relay has halted because a set of another size owns the outbox, makes the walk start
    /// that many shards from now on.
    ///
    /// This matters if the reshard is cancelled after the new set has taken over. The command then
    /// has to reshard back from the new set, and can finish only while that set is running.
    fn adopt_reported_shard_count(&mut self, relay: usize) {
        let text = self.reported_problems(relay);
        // In the halted relay's message, the number of shards follows these words.
        let Some((_, rest)) = text.split_once("is relayed by ") else { return };
        let count = rest.split(' ').next();
        if let Some(Ok(count)) = count.map(str::parse) {
            self.relays[relay].shards = count;
        }
    }

    /// Repeats `reshard`, whose running process is `command`, until it succeeds. Each round of
    /// waiting also acts as an operator: it restarts missing instances, applies the fixes that
    /// the relay prints, and retries parked events. Fails if there is no progress for too long.
    fn await_reshard(&mut self, relay: usize, to: u16, mut command: Instance) -> Result {
        let mut progress = ReshardProgress::new(self);
        let mut round = 0;
        loop {
            round += 1;
            self.write()?;
            let may_kill = round <= ROUNDS_WITH_KILLS;
            if may_kill && self.rng.random_bool(0.2) {
                self.log_detail("kill an instance");
                kill(self, relay)?;
            }

            let wait_ms = 500 + 200 * round;
            let has_exited = command.process.wait_for_exit(wait_ms).is_some();
            progress.update(self, &command.log()?);
            let is_stuck = progress.last_made_at.elapsed() > self.options.timeout;
            if has_exited || is_stuck || (may_kill && self.rng.random_bool(0.2)) {
                let output = self.await_or_kill_command(command, "reshard", NO_WAIT_MS)?;
                if output.code == Some(0) {
                    return Ok(());
                } else if is_stuck {
                    return Err(format!("stuck: reshard (r{relay})\n{}", output.text).into());
                }
                command = self.start_reshard(relay, to)?;
            }

            self.check_invariants()?;
            self.adopt_reported_shard_count(relay);
            self.end_faults_and_update_relays()?;
            self.run_repair_round(relay, round)?;
        }
    }

    /// Starts the set of `to` shards, and stops the others after writing events while both run.
    fn replace_set(&mut self, relay: usize, to: u16) -> Result {
        self.relays[relay].shards = to;
        self.start_missing_instances(relay)?;
        self.write()?;
        let instances = &mut self.relays[relay].instances;
        instances.extract_if(.., |it| it.shard.count != to).for_each(Instance::terminate);
        // Forget the last output of any instance that has exited, so that the walk does not apply
        // an outdated fix from it.
        self.relays[relay].exit_message.clear();

        // The old set must have left no slot behind. The names of all of a relay's slots begin with
        // `r<index>`.
        let sql =
            format!("SELECT slot_name FROM pg_replication_slots WHERE slot_name ~ '^r{relay}'");
        let mut leaked = self.sql.rows(&sql)?.concat();
        let current = self.slots(relay);
        leaked.retain(|slot| !current.contains(slot));
        if leaked.is_empty() { Ok(()) } else { Err(format!("leaked: slots {leaked:?}").into()) }
    }
}

/// Changes the relay to a random other number of shards, while writing events and interrupting the
/// command.
pub fn reshard(walk: &mut Walk, relay: usize) -> Result<bool> {
    let from = walk.relays[relay].shards;
    let others = Vec::from_iter((1..=MAX_SHARDS).filter(|&count| count != from));
    let Some(mut to) = walk.pick(&others) else { return Ok(false) };
    if !walk.may_shard() {
        return Ok(false);
    }

    let mut command = walk.start_reshard(relay, to)?;
    // Write events at two random moments shortly after the command has started.
    for _ in 0..2 {
        let wait_ms = walk.rng.random_range(10..300);
        command.process.wait_for_exit(wait_ms);
        walk.write()?;
    }

    if walk.rng.random_bool(0.35) {
        walk.log_detail("start the new set early");
        walk.totals.add("reshards", "new set started early", 1);
        // `start_missing_instances` starts the set of size `shards`. Restore that field afterwards,
        // because the old set is still in charge.
        walk.relays[relay].shards = to;
        walk.start_missing_instances(relay)?;
        walk.relays[relay].shards = from;
    }

    // Often interrupt the command, and then either repeat or cancel the reshard.
    if walk.rng.random_bool(0.6) {
        walk.await_or_kill_command(command, "reshard", NO_WAIT_MS)?;
        walk.write()?;
        if walk.rng.random_bool(0.3) {
            clean(walk, relay)?;
        }
        if walk.rng.random_bool(0.3) {
            to = from;
        }
        command = walk.start_reshard(relay, to)?;
    }

    walk.await_reshard(relay, to, command)?;
    walk.replace_set(relay, to)?;
    walk.totals.add("reshards", if to == from { "cancelled or reversed" } else { "completed" }, 1);
    Ok(true)
}
