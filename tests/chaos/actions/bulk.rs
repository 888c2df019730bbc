//! Transactions that exceed `logical_decoding_work_mem`, and the two settings that decide how they are read.

use rand::Rng;

use super::writes::leave_open;
use crate::Result;
use crate::walk::Walk;
use crate::writer::Batch;

const BULK: &str = "INSERT INTO bulk SELECT generate_series(1, 1500);";

pub fn bulk_job(walk: &mut Walk, _: usize) -> Result<bool> {
    if !walk.alter("CREATE TABLE IF NOT EXISTS bulk (n int)")? {
        return Ok(false);
    }
    let mut batch =
        || if walk.rng.random_bool(0.3) { walk.random_batch() } else { Batch::default() };
    let undone = batch().sql;
    let Batch { sql, events } = batch();
    let rollback =
        (!undone.is_empty()).then(|| format!("SAVEPOINT a; {undone} {BULK} ROLLBACK TO a;"));
    leave_open(
        walk,
        Batch { sql: format!("{BULK} {} {sql}", rollback.unwrap_or_default()), events },
    )
}

pub fn decoding_memory(walk: &mut Walk, _: usize) -> Result<bool> {
    let size = ["64kB", "256kB", "64MB"][walk.rng.random_range(0..3)];
    walk.alter(&format!("ALTER SYSTEM SET logical_decoding_work_mem = '{size}'"))?;
    walk.alter("SELECT pg_reload_conf()")
}

pub fn switch_protocol(walk: &mut Walk, relay: usize) -> Result<bool> {
    walk.relays[relay].streams ^= true;
    walk.deploy(relay)
}
