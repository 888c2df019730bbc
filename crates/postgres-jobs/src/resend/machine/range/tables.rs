//! Moves a resend job from table to table, and finds its position again after a table or its routes
//! have changed.
//!
//! A cursor is valid only while its table's *sort signature* stays the same: the SQL expressions
//! for a row's key number and place. Otherwise the job starts that table again. If keys were only
//! partly sent by then, it records the table as incomplete.

use pgoutbox_postgres_store::extra_row::incomplete::IncompleteCause;
use pgoutbox_postgres_store::resend_job::TableLayout;
use pgoutbox_primitives::sabotage::{self, Fault};

use super::super::cursor::{JobCursor, encode_last_key};
use super::super::interface::SelectedTable;
use super::super::list::IncompleteList;
use super::JobRange;

impl JobRange {
    /// The current table's OID. Returns `None` before [`Self::on_tables`] is called, and after the
    /// last table.
    pub fn table_oid(&self) -> Option<u32> {
        self.tables.front().map(|table| table.layout.oid)
    }

    /// Whether the job knows which table its cursor is in, even if that table cannot be looked up
    /// in the catalog now.
    pub fn has_stored_table(&self) -> bool {
        self.layout.table.is_some()
    }

    /// Finds the job's position among `tables`, which are sorted by name. Their OIDs are valid in
    /// `database`.
    pub fn on_tables(
        &mut self,
        database: String,
        mut tables: Vec<SelectedTable>,
        incomplete_list: &mut IncompleteList,
    ) {
        let current = self.find_cursor_table(&database, &tables).map(|index| tables.remove(index));
        if let Some(table) = &current {
            self.set_routes(&table.routes);
        }

        let has_changed = match (&self.layout.table, &current) {
            (Some(stored), Some(table)) => stored.signature != table.layout.signature,
            (Some(_), None) => true,
            (None, _) => false,
        };
        if has_changed {
            // Starting the table again also resends the rows that were rejected, which `not_sent`
            // counts. A receiver that deduplicates could accept such a row now, but
            // discard the key's later events as duplicates, and so be left with an old event.
            let has_rejections = self.job.progress.not_sent > 0 || !self.layout.rejected.is_empty();
            if current.is_some() && has_rejections {
                self.record_incomplete_table(IncompleteCause::Rejected, incomplete_list);
            } else if self.has_unfinished_keys() {
                self.record_incomplete_table(IncompleteCause::TableChanged, incomplete_list);
            }
        }

        // The stored OIDs are absent or come from another database, as after a restore. Tables are
        // resent in the order of their names, so those before the cursor's table are
        // complete.
        if self.layout.database != database {
            let cursor_table = self.stored_cursor().table;
            let earlier = tables.iter().filter(|table| table.layout.name.sql() < cursor_table);
            self.layout.completed_tables = earlier.map(|table| table.layout.oid).collect();
            self.layout.database = database;
        }
        tables.retain(|table| !self.layout.completed_tables.contains(&table.layout.oid));
        self.tables = current.iter().cloned().chain(tables).collect();

        match current {
            Some(table) if !has_changed => self.resume_table(table.layout),
            _ => self.start_table(),
        }
    }

    /// Completes the current table, which has no further keys, and starts the next one.
    pub fn finish_table(&mut self, incomplete_list: &mut IncompleteList) {
        // `incomplete_list` may have an entry for the whole table. `repairs_table` checks that this
        // job has resent all of the table's rows, which resolves that entry. Entries with another
        // slot belong to other shards, and stay.
        incomplete_list.remove(|entry| self.repairs_table(entry) && entry.slot == self.slot);
        // This sabotage records the table as incomplete, although the job has finished it.
        if sabotage::active(Fault::InventIncomplete) {
            self.record_incomplete_table(IncompleteCause::Canceled, incomplete_list);
        }
        self.set_cursor(JobCursor::TableEnd);
        if let Some(table) = self.tables.pop_front() {
            self.layout.completed_tables.insert(table.layout.oid);
        }
        self.start_table();
    }

    /// Returns the index of the cursor's table. Its OID survives a rename, and its name survives a
    /// restore.
    fn find_cursor_table(&self, database: &str, tables: &[SelectedTable]) -> Option<usize> {
        if self.layout.database == database
            && let Some(stored) = &self.layout.table
            && let Some(index) = tables.iter().position(|table| table.layout.oid == stored.oid)
        {
            return Some(index);
        }
        let name = self.stored_cursor().table;
        tables.iter().position(|table| table.layout.name.sql() == name)
    }

    /// Stores the hashes of the table's routes, and notes which keys began under different ones.
    fn set_routes(&mut self, routes: &[u32]) {
        // An event takes the first route that matches, so appending a route changes no destination.
        if !routes.starts_with(&self.layout.routes) && self.has_unfinished_keys() {
            // All keys up to this one may have been partly sent to a former destination.
            self.layout.rerouted = Some(encode_last_key(self.last_begun_key));
        }
        if self.layout.routes != routes {
            self.layout.routes = routes.to_vec();
            self.must_save = true;
        }
    }

    /// Keeps the position in the cursor's table, whose name or OID may have changed.
    fn resume_table(&mut self, table: TableLayout) {
        let old_name = self.stored_cursor().table;
        if let Some(cursor) = &mut self.job.progress.cursor {
            cursor.table = table.name.sql();
        }
        if let Some((started_table, _)) = &mut self.job.progress.started
            && *started_table == old_name
        {
            *started_table = table.name.sql();
        }
        match &mut self.layout.table {
            // The layout keeps the table's old name, because the job's filter may use that name.
            Some(stored) => stored.oid = table.oid,
            None => self.layout.table = Some(table),
        }
    }

    /// Moves the cursor to the start of the first remaining table, if there is one.
    fn start_table(&mut self) {
        let previous = self.layout.table.take();
        self.layout.routes.clear();
        self.layout.rejected.clear();
        self.layout.rerouted = None;
        // `layout.key` is the unfinished key at the cursor, and `layout.missing` lists its
        // unacknowledged events.
        self.layout.key = None;
        self.layout.missing.clear();
        self.last_begun_key = None;
        let Some(SelectedTable { layout: mut table, routes, .. }) = self.tables.front().cloned()
        else {
            self.layout.is_lagging = false;
            return;
        };

        let progress = &mut self.job.progress;
        // `progress.started` is a pair of a table name and a key, and is compared in that order.
        // `nothing_started` lies before the table's first key.
        let no_key = None;
        let nothing_started = (table.name.sql(), encode_last_key(no_key));
        progress.started = match progress.started.take() {
            // An earlier release has run this job, and its `started` may already lie in this table
            // or a later one.
            Some(started) if self.layout.is_lagging => Some(started.max(nothing_started)),
            _ => Some(nothing_started),
        };
        progress.cursor = Some(JobCursor::TableStart.encode(table.name.sql()));

        // If the same table starts again after a rename, the layout keeps its old name, because the
        // job's filter may use that name.
        if let Some(previous) = previous
            && previous.oid == table.oid
        {
            table.name = previous.name;
        }
        self.layout.table = Some(table);
        self.layout.routes = routes;
    }
}
