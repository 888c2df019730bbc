//! Defines chaos actions that register new versions of an Avro schema, and that take its registry
//! down.

use rand::RngExt;
use serde_json::{Value, json};

use super::processes;
use crate::Result;
use crate::common::blocking::pause_ms;
use crate::common::mock_registry::MockRegistry;
use crate::ledger::Kind;
use crate::walk::Walk;

pub const SUBJECT: &str = "evolving";
/// A relay tries at most this many versions of a subject to encode an event.
const MAX_VERSIONS: u32 = 6;
/// This version has an encryption rule. The next one has the same schema without the rule.
const ENCRYPTED_VERSION: u32 = 3;

/// Registers a version whose only field is `f<number>`. Returns its schema ID, which equals
/// `number`.
pub fn register_version(registry: &MockRegistry, number: u32) -> u32 {
    registry.register(SUBJECT, "AVRO", &schema_of_version(number))
}

fn schema_of_version(number: u32) -> Value {
    let field = json!({"name": format!("f{number}"), "type": "string", "default": ""});
    json!({"type": "record", "name": "R", "fields": [field]})
}

/// Imitates a rolling deployment of the application, which writes events of a new version and of an
/// earlier one. One deployment also adds an encryption rule, and removes it again.
pub fn evolve(walk: &mut Walk, _: usize) -> Result<bool> {
    let table = walk.pick_any_table();
    if table.is_none() {
        return Ok(false);
    }

    let events_per_kind = 2;
    if walk.schema_versions + 1 == ENCRYPTED_VERSION {
        // So far, only the encrypted version accepts these events, so the relays must hold them.
        // The ledger expects them with the ID of the next version, which has the same schema
        // without the rule.
        let next = ENCRYPTED_VERSION + 1;
        walk.schema_versions =
            walk.schema_registry.register_encrypted(SUBJECT, &schema_of_version(next));
        walk.log_detail(format!("version {ENCRYPTED_VERSION} is encrypted"));
        let written = walk.write_to(table, Kind::Versioned(next), events_per_kind);
        // The relays usually notice the rule in this time. No check depends on that.
        pause_ms(1500);
        // Register the version without the rule, even if the write has failed.
        walk.schema_versions = register_version(&walk.schema_registry, next);
        written?;
    } else if walk.schema_versions < MAX_VERSIONS {
        walk.schema_versions = register_version(&walk.schema_registry, walk.schema_versions + 1);
    }
    let newest = walk.schema_versions;
    // Draw an earlier version. They are numbered from 1. A relay cannot encode events with the
    // encrypted version, so use version 1 if that one is drawn.
    let earlier = match walk.rng.random_range(1..walk.schema_versions) {
        ENCRYPTED_VERSION => 1,
        version => version,
    };
    walk.log_detail(format!("versions {newest} and {earlier}"));
    // A `Versioned` event matches only the given version of the schema. A `Plain` event takes a
    // route without a schema.
    for kind in [Kind::Versioned(newest), Kind::Versioned(earlier), Kind::Plain] {
        walk.write_to(table, kind, events_per_kind)?;
    }
    Ok(true)
}

/// Runs [`evolve`] while the registry is down, and sometimes kills or freezes the relay too. The
/// outage lasts either 0.5 s or 6 s. An event waits at most 5 s for the registry to answer, so the
/// longer outage exceeds that limit.
pub fn registry_outage(walk: &mut Walk, relay: usize) -> Result<bool> {
    walk.schema_registry.set_down(true);
    let has_written = evolve(walk, relay)?;
    if has_written {
        pause_ms(if walk.rng.random() { 500 } else { 6000 });
        match walk.rng.random_range(0..3) {
            0 => _ = processes::kill(walk, relay)?,
            1 => _ = processes::freeze(walk, relay)?,
            _ => {}
        }
        // While the registry is still down, restart missing instances, and undo the earlier faults
        // whose time is up.
        walk.let_relays_work()?;
    }
    walk.schema_registry.set_down(false);
    Ok(has_written)
}
