//! A job's position: its table, and the *open range* of keys between `cursor` and `started`.
//!
//! A key is stored as started before its first event is sent. The cursor passes it only once it is complete, certainly
//! untouched, or recorded as incomplete.

use std::collections::VecDeque;

use super::interface::{ResendKey, SelectedTable};
use super::key::KeyReplay;
use super::list::IncompleteList;
use crate::postgres::store::incomplete::{IncompleteCause, IncompleteEntry, MissingEvents};
use crate::postgres::store::resend_job::{ResendJob, ResendLayout};
use crate::primitives::sabotage::{self, Fault};
use crate::report::resend::ResendCursor;

#[derive(Debug)]
pub(super) struct JobRange {
    pub(super) job: ResendJob,
    pub(super) layout: ResendLayout,
    /// The last key of the table that may have been sent. `started` runs ahead of it.
    pub(super) begun: i64,
    /// Nothing may be sent before the job is stored.
    pub(super) must_save: bool,
    /// Why a canceled job has not completed all of its keys.
    pub(super) gave_up: Option<String>,
    slot: String,
    /// The current table, and those that follow it.
    tables: VecDeque<SelectedTable>,
}

impl JobRange {
    /// `is_inherited` if the job precedes this session, so that an earlier release may have run it.
    pub(super) fn new(job: ResendJob, slot: String, is_inherited: bool) -> Self {
        let layout = job.current_layout().cloned().unwrap_or_else(|| ResendLayout {
            is_lagging: is_inherited,
            ..ResendLayout::default()
        });
        let begun = job.progress.started.as_ref().map_or(i64::MIN, |(_, key)| *key);
        Self { job, layout, begun, must_save: false, gave_up: None, slot, tables: VecDeque::new() }
    }

    pub(super) fn stored_form(&self) -> ResendJob {
        let (cursor, started) =
            (self.job.progress.cursor.clone(), self.job.progress.started.clone());
        ResendJob {
            layout: Some(ResendLayout { cursor, started, ..self.layout.clone() }),
            ..self.job.clone()
        }
    }

    pub(super) fn oid(&self) -> Option<u32> {
        self.tables.front().map(|it| it.layout.oid)
    }

    pub(super) fn cursor(&self) -> ResendCursor {
        self.job.progress.cursor.clone().unwrap_or_default()
    }

    pub(super) fn has_begun_keys(&self) -> bool {
        let cursor = self.job.progress.cursor.as_ref();
        self.layout.is_lagging
            || cursor.is_some_and(|it| it.place < i64::MAX || it.key < self.begun)
    }

    /// Finds the position among `tables`, which are sorted by name.
    pub(super) fn on_tables(
        &mut self,
        database: String,
        mut tables: Vec<SelectedTable>,
        list: &mut IncompleteList,
    ) {
        let (name, has_oids) = (self.cursor().table, self.layout.database == database);
        let oid = self.layout.table.as_ref().filter(|_| has_oids).map(|it| it.oid);
        let by_name = || tables.iter().position(|it| it.layout.name.sql() == name);
        let current = tables
            .iter()
            .position(|it| Some(it.layout.oid) == oid)
            .or_else(by_name)
            .map(|index| tables.remove(index));
        let signature = current.as_ref().map(|it| &it.layout.signature);
        let has_changed =
            self.layout.table.as_ref().is_some_and(|it| Some(&it.signature) != signature);
        if let Some(SelectedTable { routes, .. }) = &current {
            self.set_routes(routes);
        }
        if has_changed {
            // A deduplicating receiver could accept a rejected row in the second pass, and discard its successors.
            let has_rejections = current.is_some()
                && (self.job.progress.not_sent > 0 || !self.layout.rejected.is_empty());
            if has_rejections || self.has_begun_keys() {
                self.abandon(
                    if has_rejections {
                        IncompleteCause::Rejected
                    } else {
                        IncompleteCause::TableChanged
                    },
                    list,
                );
            }
        }
        if !has_oids {
            let earlier = tables.iter().filter(|it| it.layout.name.sql() < name);
            (self.layout.completed_tables, self.layout.database) =
                (earlier.map(|it| it.layout.oid).collect(), database);
        }
        tables.retain(|it| !self.layout.completed_tables.contains(&it.layout.oid));
        self.tables = current.iter().cloned().chain(tables).collect();
        let Some(SelectedTable { layout, .. }) = current.filter(|_| !has_changed) else {
            return self.start_table();
        };
        let progress = &mut self.job.progress;
        let names = progress
            .cursor
            .iter_mut()
            .map(|it| &mut it.table)
            .chain(progress.started.iter_mut().map(|it| &mut it.0));
        names.filter(|it| **it == name).for_each(|it| *it = layout.name.sql());
        let oid = layout.oid;
        self.layout.table.get_or_insert(layout).oid = oid;
    }

    /// An appended route takes no event from the others.
    fn set_routes(&mut self, routes: &[u32]) {
        if !routes.starts_with(&self.layout.routes) && self.has_begun_keys() {
            self.layout.rerouted = Some(self.begun);
        }
        self.must_save |= self.layout.routes != routes;
        self.layout.routes = routes.to_vec();
    }

    fn start_table(&mut self) {
        let mut next = self.tables.front().map(|it| it.layout.clone());
        let (progress, layout) = (&mut self.job.progress, &mut self.layout);
        if let Some(table) = next.as_ref().map(|it| it.name.sql()) {
            let start = Some((table.clone(), i64::MIN));
            progress.started = progress.started.take().filter(|_| layout.is_lagging).max(start);
            progress.cursor = Some(ResendCursor { table, key: i64::MIN, place: i64::MAX });
        }
        if let Some((new, old)) =
            next.as_mut().zip(layout.table.take()).filter(|(new, old)| new.oid == old.oid)
        {
            new.name = old.name;
        }
        layout.is_lagging &= next.is_some();
        layout.rejected.clear();
        layout.routes = self.tables.front().map(|it| it.routes.clone()).unwrap_or_default();
        (layout.rerouted, layout.key) = (None, None);
        (layout.table, layout.missing, self.begun) = (next, Vec::new(), i64::MIN);
    }

    /// The table has no further keys.
    pub(super) fn finish_table(&mut self, list: &mut IncompleteList) {
        list.remove(|it| self.repairs_table(it) && it.slot == self.slot);
        if sabotage::active(Fault::InventIncomplete) {
            self.abandon(IncompleteCause::Canceled, list);
        }
        self.set_cursor(i64::MAX, i64::MAX);
        self.layout.completed_tables.extend(self.tables.pop_front().map(|it| it.layout.oid));
        self.start_table();
    }

    /// Whether `entry` stands for the whole current table, which this job resends completely.
    pub(super) fn repairs_table(&self, entry: &IncompleteEntry) -> bool {
        let is_own = entry.asked_at == self.job.asked_at
            && entry.missing.cause != IncompleteCause::TableChanged;
        entry.key.is_none()
            && !is_own
            && self.concerns(entry)
            && self.tables.front().is_some_and(|it| it.has_all_rows)
    }

    fn concerns(&self, entry: &IncompleteEntry) -> bool {
        let is_same = |it: &SelectedTable| {
            it.layout.name == entry.table
                || it.layout.oid == entry.oid && self.layout.database == entry.database
        };
        !self.job.only
            && !entry.is_rerouted()
            && entry.to == self.job.to
            && self.tables.front().is_some_and(is_same)
    }

    /// The begun keys cannot be completed or listed, so their table is recorded.
    pub(super) fn abandon(&self, cause: IncompleteCause, list: &mut IncompleteList) {
        if let Some(table) = self.layout.table.as_ref().filter(|_| !self.job.only) {
            for cause in
                self.layout.rerouted.map(|_| IncompleteCause::Rerouted).into_iter().chain([cause])
            {
                list.add(self.job.table_entry(table, &self.layout.database, &self.slot, cause));
            }
        }
    }

    /// An earlier release stores `started` late, so its range extends to the end of the next batch.
    pub(super) fn on_keys(&mut self, last: &ResendKey) {
        if self.layout.is_lagging {
            self.layout.is_lagging = self.is_reserved(last.key);
            self.begun = last.key;
            self.reserve(last.key);
        }
    }

    pub(super) fn is_reserved(&self, key: i64) -> bool {
        self.job.progress.started >= Some((self.cursor().table, key))
    }

    pub(super) fn reserve(&mut self, key: i64) {
        if !self.is_reserved(key) {
            (self.job.progress.started, self.must_save) = (Some((self.cursor().table, key)), true);
        }
    }

    /// Moves the cursor within an unfinished key.
    pub(super) fn checkpoint(&mut self, replay: &KeyReplay, place: i64) {
        self.set_cursor(replay.key.key, place);
        self.layout.key = replay.key.ordering_key.map(|_| replay.key.identity());
        self.layout.missing = replay.completeness.incomplete().cloned().collect();
    }

    /// Records the cursor's key if it is unfinished and the table continues with another: its remaining rows were deleted.
    pub(super) fn require_continuation(&mut self, next: Option<i64>, list: &mut IncompleteList) {
        let key = self.layout.key.take_if(|it| Some(it.number) != next && !self.job.only);
        let Some((key, table)) = key.zip(self.tables.front()) else { return };
        let (number, cause) = (key.number, IncompleteCause::Deleted);
        let entry = self.job.table_entry(&table.layout, &self.layout.database, &self.slot, cause);
        let missing = MissingEvents {
            place: self.cursor().place.saturating_add(1),
            ..MissingEvents::unknown(cause)
        };
        list.add(IncompleteEntry { key: Some(key), missing, ..entry });
        self.job.progress.stopped += 1;
        self.set_cursor(number, i64::MAX);
    }

    /// Moves the cursor past a finished key, and records what became of it.
    pub(super) fn pass(&mut self, replay: &KeyReplay, list: &mut IncompleteList) {
        list.remove(|it| replay.repairs(it) && self.concerns(it));
        let table =
            self.tables.front().filter(|_| !self.job.only && replay.key.ordering_key.is_some());
        let mut is_stopped = replay.stopped == Some(IncompleteCause::Failed);
        let rerouted = replay.rows.first().filter(|_| Some(replay.key.key) <= self.layout.rerouted);
        let rerouted = rerouted.map(|row| MissingEvents {
            event: row.id.clone(),
            ..MissingEvents::unknown(IncompleteCause::Rerouted)
        });
        for (table, missing) in
            table.into_iter().cycle().zip(replay.completeness.incomplete().chain(&rerouted))
        {
            let entry = self.job.table_entry(
                &table.layout,
                &self.layout.database,
                &self.slot,
                missing.cause,
            );
            list.add(IncompleteEntry {
                key: Some(replay.key.identity()),
                missing: missing.clone(),
                ..entry
            });
            is_stopped = true;
        }
        if sabotage::active(Fault::InventIncompleteKey)
            && let Some(table) = table
        {
            let cause = IncompleteCause::Failed;
            let entry =
                self.job.table_entry(&table.layout, &self.layout.database, &self.slot, cause);
            list.add(IncompleteEntry { key: Some(replay.key.identity()), ..entry });
        }
        self.job.progress.stopped += u64::from(is_stopped && !replay.is_counted);
        self.job.progress.left_out += u64::from(replay.stopped == Some(IncompleteCause::Parked));
        self.set_cursor(replay.key.key, i64::MAX);
    }

    pub(super) fn set_cursor(&mut self, key: i64, place: i64) {
        self.job.progress.cursor.iter_mut().for_each(|it| (it.key, it.place) = (key, place));
        (self.layout.key, self.layout.missing) = (None, Vec::new());
        self.layout.rerouted.take_if(|last| (*last, i64::MAX) <= (key, place));
        while self.layout.rejected.first().is_some_and(|it| (it.key, it.place) <= (key, place)) {
            self.layout.rejected.pop_first();
        }
    }

    pub(super) fn has_entries(&self, list: &IncompleteList) -> bool {
        list.entries.iter().any(|it| it.asked_at == self.job.asked_at && it.slot == self.slot)
    }
}
