//! New versions of an Avro schema, and outages of its registry.

use rand::Rng;
use serde_json::json;

use super::processes;
use crate::Result;
use crate::common::blocking::pause;
use crate::common::mock_registry::MockRegistry;
use crate::ledger::Kind;
use crate::walk::Walk;

pub const SUBJECT: &str = "evolving";
/// A relay tries no more versions.
const MAX_VERSIONS: u32 = 6;

/// Each version replaces the only field. Its ID is its number.
pub fn register_version(registry: &MockRegistry, number: u32) -> u32 {
    let field = json!({"name": format!("f{number}"), "type": "string", "default": ""});
    registry.register(SUBJECT, "AVRO", &json!({"type": "record", "name": "R", "fields": [field]}))
}

/// A rolling deployment: events of the new version and of an earlier one.
pub fn evolve(walk: &mut Walk, _: usize) -> Result<bool> {
    let table = walk.pick_table(|_| true).filter(|_| walk.options.old_binary.is_none());
    if table.is_none() {
        return Ok(false);
    } else if walk.schema_versions < MAX_VERSIONS {
        walk.schema_versions = register_version(&walk.registry, walk.schema_versions + 1);
    }
    let newest = walk.schema_versions;
    let earlier = walk.rng.random_range(1..walk.schema_versions);
    walk.note(format!("versions {newest} and {earlier}"));
    for kind in [Kind::Versioned(newest), Kind::Versioned(earlier), Kind::Plain] {
        walk.write_to(table, kind, 2)?;
    }
    Ok(true)
}

/// The same while the registry is down. The longer outage outlasts the events' wait.
pub fn registry_outage(walk: &mut Walk, relay: usize) -> Result<bool> {
    walk.registry.set_down(true);
    let has_written = evolve(walk, relay)?;
    if has_written {
        pause(if walk.rng.random() { 500 } else { 6000 });
        match walk.rng.random_range(0..3) {
            0 => _ = processes::kill(walk, relay)?,
            1 => _ = processes::freeze(walk, relay)?,
            _ => {}
        }
        walk.let_relays_work()?;
    }
    walk.registry.set_down(false);
    Ok(has_written)
}
