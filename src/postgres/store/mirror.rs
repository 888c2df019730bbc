//! The format 1 view of the state, from which an earlier release resumes after a rollback. Pure.

use std::collections::BTreeMap;

use serde_json::json;

use super::state::{Checkpoint, Source, State};
use crate::postgres::table::PgSnapshot;

/// No later than the progress of any streamed table; polling lists its pins separately.
pub(super) fn mirrored_snapshot(state: &State) -> Option<&PgSnapshot> {
    let shared = &state.checkpoint.progress.snapshot;
    if state.checkpoint.source == Source::Tables {
        return Some(shared);
    }
    let pins = state.registry.tables.values().filter(|entry| entry.pin.is_some());
    let known = Some(shared).filter(|it| !it.is_empty());
    let all = pins.map(|entry| &entry.progress.snapshot).chain(known);
    all.reduce(|oldest, next| if next.covers(oldest) { oldest } else { next })
}

/// A doubtful fingerprint keeps a format 1 binary from advancing its snapshot.
pub(super) fn mirrored_fingerprints(state: &State) -> BTreeMap<String, String> {
    let mirrored = state.registry.tables.values().filter_map(|entry| {
        let doubt = if entry.pin.is_some() { "/?" } else { "" };
        Some((
            entry.name.to_string(),
            format!("{}{doubt}", entry.fingerprint.as_ref()?.split('#').next()?),
        ))
    });
    mirrored.collect()
}

pub(super) fn mirrored_polling(state: &State) -> Option<String> {
    let Checkpoint { source: Source::Tables, position, progress, .. } = &state.checkpoint else {
        return None;
    };
    let entries = || state.registry.tables.values();
    let pinned = entries().filter(|entry| entry.pin.is_some());
    let held: BTreeMap<_, _> =
        pinned.map(|entry| (entry.name.sql(), &entry.progress.snapshot)).collect();
    let is_backfill = !held.is_empty() && entries().all(|entry| entry.mark.is_none());
    let once = is_backfill.then(
        || json!({"is_copy": progress.snapshot.is_empty(), "from": progress.snapshot, "only": {}}),
    );
    Some(json!({"lsn": position.plus(1), "rows": 0, "held": held, "once": once}).to_string())
}
