//! Changes to the configuration and to the set of relays.

use rand::Rng;

use crate::Result;
use crate::ledger::Exposure;
use crate::relay::{MAX_SHARDS, Relay};
use crate::table::MAX_RELAYS;
use crate::walk::Walk;

impl Walk<'_> {
    pub fn add_relay(&mut self, polls: bool, sink: usize, send: bool) -> Result {
        // Creating a slot waits for open transactions.
        self.end_all_faults()?;
        let relay = self.relays.len();
        let is_sharded = self.may_shard() && self.rng.random();
        let shards = if is_sharded { self.rng.random_range(2..=MAX_SHARDS) } else { 1 };
        self.note(format!("add r{relay} (polls: {polls}, sink {sink}, shards: {shards})"));
        self.relays.push(Relay {
            polls,
            streams: self.rng.random(),
            has_only_polled: polls,
            shards,
            sink,
            ..Relay::default()
        });
        if self.scenario.database.all_tables && shards == 1 {
            self.alter(&format!(
                "CREATE PUBLICATION r{relay} FOR ALL TABLES WITH (publish_via_partition_root)"
            ))?;
        }
        self.register(relay, &Vec::from_iter(0..self.tables.len()), send)?;
        self.write()?;
        self.supervise(relay)
    }

    /// Applies a changed configuration now, or leaves it to the next restart.
    pub fn deploy(&mut self, relay: usize) -> Result<bool> {
        match self.rng.random_range(0..7) {
            0 | 1 => self.restart(relay)?,
            2 | 3 => self.roll(relay)?,
            4 | 5 => _ = reload(self, relay)?,
            _ => self.note(format!("r{relay} keeps its old configuration")),
        }
        Ok(true)
    }

    pub fn deploy_all(&mut self) -> Result<bool> {
        for relay in self.live_relays() {
            self.deploy(relay)?;
        }
        Ok(true)
    }
}

pub fn rename_sink(walk: &mut Walk, relay: usize) -> Result<bool> {
    walk.relays[relay].sink_renames += 1;
    walk.deploy(relay)
}

pub fn move_route(walk: &mut Walk, relay: usize) -> Result<bool> {
    walk.relays[relay].sink ^= 1;
    walk.relays[relay].keeps_unused_sink = walk.rng.random();
    walk.deploy(relay)
}

pub fn switch_mode(walk: &mut Walk, relay: usize) -> Result<bool> {
    if !walk.make_pollable()? {
        return Ok(false);
    }
    walk.relays[relay].polls ^= true;
    walk.relays[relay].has_only_polled = false;
    walk.expose(relay, None, Exposure::Gap);
    if !walk.relays[relay].polls || walk.rng.random() {
        walk.init(relay, &[])?;
    }
    walk.deploy(relay)
}

pub fn rolling_restart(walk: &mut Walk, relay: usize) -> Result<bool> {
    let is_running = !walk.relays[relay].instances.is_empty();
    walk.roll(relay)?;
    Ok(is_running)
}

/// A relay may reject a reload, so the next settle point restarts it if the configuration changed.
pub fn reload(walk: &mut Walk, relay: usize) -> Result<bool> {
    let config = walk.config(relay);
    let mut signalled = false;
    for instance in &mut walk.relays[relay].instances {
        signalled |= instance.reload(&config)?;
        if instance.config != config {
            instance.config.take();
        }
    }
    walk.note(format!("reload r{relay}"));
    Ok(signalled)
}

/// Adds a standby instance to each shard, or kills the older of two.
pub fn standby(walk: &mut Walk, relay: usize) -> Result<bool> {
    let relay = &mut walk.relays[relay];
    relay.has_standby ^= true;
    let before = relay.instances.len();
    for shard in relay.set() {
        if relay.instances_of(shard).count() > 1
            && let Some(older) = relay.instances.iter().position(|it| it.shard == shard)
        {
            relay.instances.remove(older);
        }
    }
    Ok(relay.has_standby || relay.instances.len() < before)
}

pub fn second_relay(walk: &mut Walk, _: usize) -> Result<bool> {
    if walk.live_relays().len() > 1 || walk.relays.len() == MAX_RELAYS {
        return Ok(false);
    }
    let polls = walk.rng.random() && walk.make_pollable()?;
    let sink = walk.rng.random_range(0..2);
    let send = walk.rng.random();
    walk.add_relay(polls, sink, send)?;
    Ok(true)
}
