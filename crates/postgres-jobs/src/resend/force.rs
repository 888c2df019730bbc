//! Implements `resend --cancel --force`, which ends a canceled resend job without waiting for its
//! relay.
//!
//! The keys of the job's open range are recorded as incomplete: individually if possible, and
//! otherwise as a whole table.

use std::collections::BTreeMap;

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_store::StateTransaction;
use pgoutbox_postgres_store::extra_row::incomplete;
use pgoutbox_postgres_store::extra_row::incomplete::{
    IncompleteCause, IncompleteEdit, IncompleteEntry, MAX_ENTRIES, MissingEvents,
};
use pgoutbox_postgres_store::resend_job::{self, TableLayout};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::Router;

use super::ResendJob;
use super::rows::ResendTable;

/// How many times to list the keys of the open range. They are read without a lock, so the relay
/// may meanwhile *reserve* further keys, which extends that range. If that happens every time, the
/// whole table is recorded as incomplete.
const MAX_LISTING_ATTEMPTS: usize = 3;

/// Ends the canceled job of the relay that has this `slot`, unless the job has already ended.
#[boxed]
pub async fn force_cancel(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
    slot: &str,
) -> Result<(), Failure> {
    // The list of incomplete keys names tables by OID. It also stores this identifier, because a
    // restore into another database changes the OIDs.
    let database = incomplete::database_id(session).await?;
    let mut router = Router::new(config);
    let read_canceled_job = async || {
        Ok::<_, Failure>(
            resend_job::read(session, slot).await?.filter(|it| it.is_open() && it.is_canceled),
        )
    };

    // After an attempt has ended the job, the next one finds no open job, and leaves the loop.
    for attempt in 1..=MAX_LISTING_ATTEMPTS {
        let Some(job_before_lock) = read_canceled_job().await? else { break };
        let tables =
            match ResendTable::of_job(session, config, &mut router, &job_before_lock, &database)
                .await
            {
                // A failure to describe the tables is tolerated if the job has an accurate layout,
                // which is enough to record the whole table as incomplete.
                Err(_) if job_before_lock.current_layout().is_some_and(|it| !it.is_lagging) => {
                    Vec::new()
                }
                tables => tables?,
            };
        let key_entries =
            incomplete_key_entries(session, &mut router, &tables, &job_before_lock, slot).await;

        // This transaction locks the relay's stored state, so that the relay cannot reserve more
        // keys.
        let transaction = StateTransaction::begin(session, slot).await?;
        let Some(mut job) = read_canceled_job().await? else {
            return transaction.commit_without_saving().await;
        };
        let is_unchanged = job.progress.started == job_before_lock.progress.started;
        if is_unchanged || attempt == MAX_LISTING_ATTEMPTS {
            let entry = |table| {
                job.incomplete_table_entry(&table, &database, slot, IncompleteCause::Canceled)
            };
            let entries = match key_entries {
                Some(entries) if is_unchanged => entries,
                _ => incomplete_tables(&tables, &job).into_iter().map(entry).collect(),
            };
            // `stopped` counts the keys whose resend has stopped early.
            job.progress.stopped += entries.len() as u64;
            job.progress.ended_at = Some(Timestamp::now());
            resend_job::save(session, slot, &job).await?;
            // All shards of a set share one list of incomplete keys.
            let set = config.source.sharding.set_name.as_deref().unwrap_or(slot);
            let additions = Vec::from_iter(entries.into_iter().map(IncompleteEdit::Add));
            incomplete::apply_edits(session, set, &additions).await?;
        }
        // The relay's `State` is unchanged, so only the writes above need to be committed.
        transaction.commit_without_saving().await?;
    }
    Ok(())
}

/// Returns the tables that may have partly sent keys.
fn incomplete_tables(tables: &[ResendTable], job: &ResendJob) -> Vec<TableLayout> {
    // A job with `--only` resends just the selected events, without the later ones of their keys,
    // so no key counts as incomplete.
    if job.only {
        return Vec::new();
    }
    if let Some(layout) = job.current_layout().filter(|it| !it.is_lagging) {
        return match &layout.table {
            Some(table) if job.may_have_partial_keys() => vec![table.clone()],
            _ => Vec::new(),
        };
    }

    // An earlier release has run the job. Tables are resent in the order of their names, so that
    // release may have begun the cursor's table and any later one.
    let cursor = job.progress.cursor.as_ref();
    tables
        .iter()
        .filter(|candidate| cursor.is_none_or(|cursor| candidate.table.name.sql() >= cursor.table))
        .map(ResendTable::layout)
        .collect()
}

/// Returns an entry for each ordering key in the open range, or `None` if there is no such range or
/// its keys cannot all be listed.
async fn incomplete_key_entries(
    session: &SqlSession,
    router: &mut Router,
    tables: &[ResendTable],
    job: &ResendJob,
    slot: &str,
) -> Option<Vec<IncompleteEntry>> {
    let layout = job.current_layout()?;
    if layout.is_lagging || job.only || !job.may_have_partial_keys() {
        return None;
    }
    let stored_table = layout.table.as_ref()?;
    let (_table_name, last_reserved_key) = job.progress.started.as_ref()?;
    let cursor = job.progress.cursor.as_ref()?;
    let table = tables.iter().find(|it| it.layout() == *stored_table)?;

    let list = table.list_rows_through(session, router, cursor, *last_reserved_key).await.ok()?;
    // Both the listing of rows and the stored list of incomplete keys have a size limit.
    let (keys, rows) = list.as_one_batch()?;
    if keys.len() > MAX_ENTRIES {
        return None;
    }

    // Each key's entry is a copy of this entry for the whole table, with the key and its missing
    // events filled in.
    let base =
        job.incomplete_table_entry(stored_table, &layout.database, slot, IncompleteCause::Canceled);
    // For each key, find the ID of its first missing event and the place of its last one. The rows
    // are sorted by key and place.
    let mut missing = BTreeMap::new();
    for row in rows {
        // The key at the cursor may also have undelivered events before the cursor, which
        // `layout.missing` lists for each destination.
        let earlier = if row.key == cursor.key {
            layout.missing.iter().min_by_key(|events| events.place)
        } else {
            None
        };
        let event = earlier.map_or(row.id, |events| events.event.clone());
        let events =
            missing.entry(row.key).or_insert(MissingEvents { event, ..base.missing.clone() });
        events.place = row.place;
    }

    // An event without an ordering key has no order to restore, so it gets no entry.
    let ordered = keys.iter().filter(|it| it.ordering_key.is_some());
    ordered
        .map(|key| {
            Some(IncompleteEntry {
                key: Some(key.identity()),
                missing: missing.remove(&key.key)?,
                ..base.clone()
            })
        })
        .collect()
}
