//! `resend --cancel --force`: ends a job without its relay, and records the open range as incomplete.

use std::collections::BTreeMap;

use super::ResendJob;
use super::rows::ResendTable;
use crate::config::{Config, PostgresConfig};
use crate::postgres::client::SqlSession;
use crate::postgres::store::Edit;
use crate::postgres::store::incomplete::{
    self, IncompleteCause, IncompleteEdit, IncompleteEntry, MAX_ENTRIES, MissingEvents,
};
use crate::postgres::store::resend_job::{self, TableLayout};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::routing::Router;

/// The keys are read without a lock, so the relay may reserve further ones meanwhile. After this many attempts the table is recorded.
const ATTEMPTS: usize = 3;

/// Ends the canceled job of the relay `slot`, if it is still open.
pub async fn force_cancel(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
    slot: &str,
) -> Result<(), Failure> {
    let database = incomplete::database_id(session).await?;
    let mut router = Router::new(config);
    let open_job = async || {
        Ok::<_, Failure>(
            resend_job::read(session, slot).await?.filter(|it| it.is_open() && it.is_canceled),
        )
    };
    for attempt in 1..=ATTEMPTS {
        let Some(seen) = open_job().await? else { break };
        let tables = match ResendTable::of_job(session, config, &mut router, &seen, &database).await
        {
            Err(_) if seen.current_layout().is_some_and(|it| !it.is_lagging) => Vec::new(),
            tables => tables?,
        };
        let keys = open_keys(session, &mut router, &tables, &seen, slot).await;
        let edit = Edit::begin(session, slot).await?;
        let Some(mut job) = open_job().await? else { return edit.end().await };
        let is_unchanged = job.progress.started == seen.progress.started;
        if is_unchanged || attempt == ATTEMPTS {
            let entry = |table| job.table_entry(&table, &database, slot, IncompleteCause::Canceled);
            let entries = keys
                .filter(|_| is_unchanged)
                .unwrap_or_else(|| open_tables(&tables, &job).into_iter().map(entry).collect());
            job.progress.stopped += entries.len() as u64;
            job.progress.ended_at = Some(Timestamp::now());
            resend_job::save(session, slot, &job).await?;
            let set = config.source.sharding.set.as_deref().unwrap_or(slot);
            incomplete::edit(
                session,
                set,
                &Vec::from_iter(entries.into_iter().map(IncompleteEdit::Add)),
            )
            .await?;
        }
        edit.end().await?;
    }
    Ok(())
}

fn open_tables(tables: &[ResendTable], job: &ResendJob) -> Vec<TableLayout> {
    if job.only {
        return Vec::new();
    }
    if let Some(layout) = job.current_layout().filter(|it| !it.is_lagging) {
        return layout.table.iter().filter(|_| job.has_open_range()).cloned().collect();
    }
    // An earlier release may have begun any table from its cursor on.
    let first = job.progress.cursor.as_ref().map(|it| &it.table);
    tables
        .iter()
        .filter(|it| Some(&it.table.name.sql()) >= first)
        .map(ResendTable::layout)
        .collect()
}

/// `None` if the keys cannot all be listed.
async fn open_keys(
    session: &SqlSession,
    router: &mut Router,
    tables: &[ResendTable],
    job: &ResendJob,
    slot: &str,
) -> Option<Vec<IncompleteEntry>> {
    let layout =
        job.current_layout().filter(|it| !it.is_lagging && !job.only && job.has_open_range())?;
    let known = layout.table.as_ref()?;
    let (_, started) = job.progress.started.as_ref()?;
    let cursor = job.progress.cursor.as_ref()?;
    let table = tables.iter().find(|it| it.layout() == *known)?;
    let mut keys = table.keys(session, router, cursor).await.ok()?;
    keys.retain(|it| it.key <= *started);
    let (rows, _) = table
        .rows(session, &keys)
        .await
        .ok()
        .filter(|(_, is_all)| *is_all && keys.len() <= MAX_ENTRIES)?;
    let base = job.table_entry(known, &layout.database, slot, IncompleteCause::Canceled);
    let mut missing = BTreeMap::new();
    for row in rows {
        let earlier =
            layout.missing.iter().filter(|_| row.key == cursor.key).min_by_key(|it| it.place);
        let event = earlier.map_or(row.id, |it| it.event.clone());
        missing.entry(row.key).or_insert(MissingEvents { event, ..base.missing.clone() }).place =
            row.place;
    }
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
