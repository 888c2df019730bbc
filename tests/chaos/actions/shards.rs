//! Changes to the number of shards. They exempt no event from delivery or order.

use rand::Rng;
use tokio::time::Instant;

use super::commands::clean;
use super::processes::kill;
use crate::Result;
use crate::relay::{Instance, MAX_SHARDS};
use crate::walk::Walk;

/// Visits of the operator during which relays and `reshard` may still be killed.
const UNSAFE_VISITS: u64 = 3;

impl Walk<'_> {
    pub fn may_shard(&self) -> bool {
        let is_enabled = self.options.enabled.iter().any(|action| action.group == "shards");
        is_enabled && !self.scenario.messages && !self.runs_old_binary
    }

    fn start_reshard(&mut self, relay: usize, to: u16) -> Result<Instance> {
        self.start_command(relay, &["reshard", "--to", &to.to_string()])
    }

    /// Adopts the count that a halted relay reports. A cancellation may come after the switch, and
    /// is then a second reshard, which needs the new set to run.
    fn follow_switch(&mut self, relay: usize) {
        let text = self.complaints(relay);
        let count = text.split_once("is relayed by ").and_then(|it| it.1.split(' ').next());
        if let Some(Ok(count)) = count.map(str::parse) {
            self.relays[relay].shards = count;
        }
    }

    /// Repeats `reshard` until it succeeds, while the operator resolves what it waits for.
    fn await_reshard(&mut self, relay: usize, to: u16, mut command: Instance) -> Result {
        let started = Instant::now();
        let mut visit = 0;
        loop {
            visit += 1;
            self.write()?;
            if visit <= UNSAFE_VISITS && self.rng.random_bool(0.2) {
                self.note("kill an instance");
                kill(self, relay)?;
            }
            let has_exited = command.process.wait_for_exit(500 + 200 * visit).is_some();
            let is_stuck = started.elapsed() > self.options.timeout;
            if has_exited || is_stuck || visit <= UNSAFE_VISITS && self.rng.random_bool(0.2) {
                let output = self.end_command(command, "reshard", 0)?;
                if output.code == Some(0) {
                    return Ok(());
                } else if is_stuck {
                    return Err(format!("stuck: reshard (r{relay})\n{}", output.text).into());
                }
                command = self.start_reshard(relay, to)?;
            }
            self.check()?;
            self.follow_switch(relay);
            self.clear_obstacles()?;
            self.attend(relay, visit)?;
        }
    }

    /// Starts the set of `to` shards, and stops the others after writing events while both run.
    fn replace_set(&mut self, relay: usize, to: u16) -> Result {
        self.relays[relay].shards = to;
        self.supervise(relay)?;
        self.write()?;
        let instances = &mut self.relays[relay].instances;
        instances.extract_if(.., |it| it.shard.of != to).for_each(Instance::terminate);
        self.relays[relay].exit_message.clear();
        let sql =
            format!("SELECT slot_name FROM pg_replication_slots WHERE slot_name ~ '^r{relay}'");
        let mut left = self.sql.rows(&sql)?.concat();
        let current = self.slots(relay);
        left.retain(|slot| !current.contains(slot));
        if left.is_empty() { Ok(()) } else { Err(format!("leaked: slots {left:?}").into()) }
    }
}

pub fn reshard(walk: &mut Walk, relay: usize) -> Result<bool> {
    let from = walk.relays[relay].shards;
    let others = Vec::from_iter((1..=MAX_SHARDS).filter(|&count| count != from));
    let Some(mut to) = walk.pick(&others).filter(|_| walk.may_shard()) else { return Ok(false) };
    let mut command = walk.start_reshard(relay, to)?;
    for _ in 0..2 {
        command.process.wait_for_exit(walk.rng.random_range(10..300));
        walk.write()?;
    }
    if walk.rng.random_bool(0.35) {
        walk.note("start the new set early");
        walk.totals.add("reshards", "new set started early", 1);
        walk.relays[relay].shards = to;
        walk.supervise(relay)?;
        walk.relays[relay].shards = from;
    }
    if walk.rng.random_bool(0.6) {
        walk.end_command(command, "reshard", 0)?;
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
