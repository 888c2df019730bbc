//! Models a PostgreSQL server for the simulation: transactions, snapshots, a WAL and one
//! replication slot.
//!
//! A committed transaction is one WAL record, and the data is the result of applying all records. A
//! failover therefore truncates the WAL and replays it. Arrays of three have one element per outbox
//! table, indexed by `TableId`.
//!
//! A table's `Definition` has a `published_by` while the table is in the publication, and
//! `lacks_column` if a required column is missing.

use std::rc::Rc;

use pgoutbox_outbox::OutboxEvent;
use pgoutbox_postgres_replication::Identity;
use pgoutbox_postgres_replication::slot::untagged;
use pgoutbox_postgres_source::progress::Writer;
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_table::{PgSnapshot, Progress, ServerRun, Table};
use pgoutbox_primitives::lsn::Lsn;

use super::actions::{CONNECTION_COUNT, Connection, RowKind, TableId};
use super::schema::Definition;
use crate::actions::{Key, Kind};
use crate::fixtures;
use crate::store::MemoryStore;

/// The length of every WAL record. It is a multiple of 8, which is PostgreSQL's alignment.
const RECORD_BYTES: u64 = 16;
const FIRST_XID: u64 = 1000;

/// An index into [`Server::rows`]. It is also the event's ID, and the value of the order column
/// `seq`.
pub type RowId = usize;

#[derive(Clone, Copy, Debug)]
pub struct Row {
    pub table: TableId,
    pub key: Key,
    pub kind: RowKind,
    pub writer_xid: u64,
    /// The table at the time of the insert, by which the walsender decodes the row.
    pub definition: Definition,
    /// Whether DDL changed the table between the start of the transaction and this insert. If
    /// pgoutput streams the transaction before its commit (protocol 2), it omits such a row.
    pub follows_ddl: bool,
}

/// The content of one WAL record.
#[derive(Clone)]
#[expect(clippy::large_enum_variant, reason = "most records are state writes")]
pub enum Change {
    Inserts(Vec<RowId>),
    /// An open transaction has exceeded the decoder's memory, with these rows so far.
    Bulk(Vec<RowId>),
    Delete(RowId),
    Ddl(TableId, Definition),
    /// Every row of the table gets a new `xmin`.
    Rewrite(TableId),
    /// The relay writes its state, with this fencing epoch.
    State(State, u32),
    /// The relay's parked events and receipts are replaced with these.
    Parked(Rc<MemoryStore>),
    /// The database is restored from a dump.
    Restore,
    /// A transaction is rolled back, or changes only unrelated tables.
    Other,
}

pub struct Record {
    pub xid: u64,
    pub change: Change,
}

/// The committed data, which is a function of the WAL.
#[derive(Default)]
pub struct Data {
    /// The existing rows, each with its `xmin`.
    pub rows: Vec<(RowId, u64)>,
    pub deleted: Vec<RowId>,
    pub tables: [Definition; 3],
    pub state: State,
    /// The fencing epoch of the session that owns `state`.
    pub epoch: u32,
    /// The state was restored from a dump, and has not been written since.
    pub is_restored: bool,
    pub parked: Rc<MemoryStore>,
}

struct Transaction {
    xid: u64,
    rows: Vec<RowId>,
    /// The commit is in the WAL, but is not visible to queries yet.
    has_commit_record: bool,
    /// The commit record was written while `synchronous_standby_names` was set.
    awaits_standby: bool,
    /// The number of DDL statements when it began.
    catalog_version: u64,
}

#[derive(Default)]
pub struct Server {
    /// Every row that was ever inserted.
    pub rows: Vec<Row>,
    pub wal: Vec<Record>,
    pub data: Data,
    /// Every position that the slot has had; empty if it does not exist.
    pub slot_positions: Vec<Lsn>,
    /// The number of records that every standby has.
    pub replicated_records: usize,
    pub restarts: u32,
    pub timeline: u32,
    /// How often a dump was restored, which gives the server a new system identifier.
    restores: u32,
    /// The length of the WAL and the slot's positions in the snapshot of the file system.
    snapshot: Option<(usize, Vec<Lsn>)>,
    /// Whether `synchronous_standby_names` is set.
    pub has_synchronous_standbys: bool,
    /// The statistics' count of inserts, by table.
    pub inserts: [i64; 3],
    /// The open transaction of each of the application's connections.
    open: [Option<Transaction>; CONNECTION_COUNT],
    ddl_statements: u64,
    pub next_xid: u64,
    /// One more than the highest ID of a transaction that has ended.
    xmax: u64,
}

/// Returns the LSN at which the record with this index starts.
pub fn record_lsn(index: usize) -> Lsn {
    Lsn::new((index as u64 + 1) * RECORD_BYTES)
}

/// Returns the index of the first record that starts at or after `position`.
pub fn record_at(position: Lsn) -> usize {
    position.as_u64().div_ceil(RECORD_BYTES).saturating_sub(1) as usize
}

impl Row {
    /// Returns whether the publication included the row when it was inserted.
    pub fn is_streamed(&self) -> bool {
        self.definition.published_by.is_some() && self.kind != RowKind::Filtered
    }
}

impl Server {
    pub fn new() -> Self {
        Self { next_xid: FIRST_XID, xmax: FIRST_XID, ..Self::default() }
    }

    pub fn wal_end(&self) -> Lsn {
        record_lsn(self.wal.len())
    }

    /// Returns what the server tells a new replication connection about itself.
    pub fn identity(&self) -> Identity {
        Identity {
            system_identifier: self.restores.to_string(),
            timeline: self.timeline,
            xlogpos: self.wal_end(),
            ..Identity::default()
        }
    }

    /// Identifies the current run of the server, which changes with every restart.
    pub fn server_run(&self) -> ServerRun {
        // Runs are only compared with each other, so a constant and the number of restarts can
        // stand in for the real identifiers.
        ServerRun::new("started", &self.restarts.to_string())
    }

    /// Returns the progress of a relay that has processed every row that is visible now.
    pub fn current_progress(&self) -> Progress {
        let mut running: Vec<_> = self
            .open
            .iter()
            .flatten()
            .map(|transaction| transaction.xid)
            .filter(|xid| *xid < self.xmax)
            .collect();
        running.sort_unstable();
        let list: Vec<_> = running.iter().map(u64::to_string).collect();
        // The text of a snapshot is `xmin:xmax:running`. `xmin` can be 0, because `xmax` and the
        // list alone determine what is visible.
        Progress::from_snapshot(
            format!("0:{}:{}", self.xmax, list.join(",")).parse::<PgSnapshot>().unwrap(),
        )
    }

    /// Lists the open transactions and the tables that they write to, with one entry per row.
    pub fn writers(&self) -> Vec<Writer> {
        let of_transaction = |transaction: &Transaction| {
            let writer = |id: &RowId| Writer {
                relation: self.rows[*id].table.oid(),
                transaction: transaction.xid.to_string(),
                // Any process ID will do. `None` would stand for a prepared transaction.
                pid: Some(1),
            };
            transaction.rows.iter().map(writer).collect::<Vec<_>>()
        };
        self.open.iter().flatten().flat_map(of_transaction).collect()
    }

    /// The rows of a table that a query sees, each with its `xmin`.
    pub fn visible(&self, table: TableId) -> impl Iterator<Item = (RowId, u64)> {
        let is_visible = move |(id, xmin): &(RowId, u64)| {
            self.rows[*id].table == table
                && self.open.iter().flatten().all(|transaction| transaction.xid != *xmin)
        };
        self.data.rows.iter().copied().filter(is_visible)
    }

    /// Whether a query can sort the table's rows, by an order column or a creation time.
    pub fn has_order(&self, table: TableId) -> bool {
        table.has_order_column() || !self.data.tables[table as usize].lacks_time
    }

    /// Returns whether `progress` counts the row as processed, which production decides in SQL.
    ///
    /// Progress consists of a snapshot and a *horizon*, a transaction ID before which all rows are
    /// processed. A row is processed if the snapshot sees the transaction in its `xid` column,
    /// or if its `xmin` precedes the horizon. A horizon of 0 covers no row.
    pub fn is_processed(&self, progress: &Progress, (id, xmin): (RowId, u64)) -> bool {
        let row = &self.rows[id];
        let horizon = progress.effective_horizon();
        // In the model, exactly the tables with an order column also have an `xid` column.
        let has_xid = row.table.has_order_column() && row.kind != RowKind::WithoutXid;
        // As in the SQL condition, a row counts as old if `xmin >= xmax`, as if it were written
        // before a wraparound.
        let is_recent = horizon == 0 || (horizon..self.xmax).contains(&xmin);
        (has_xid && progress.snapshot.sees(row.writer_xid)) || !is_recent
    }

    /// The visible events that `progress` does not cover, in the order of `seq`.
    pub fn unprocessed_rows(&self, table: TableId, progress: &Progress) -> Vec<RowId> {
        let unprocessed = self.visible(table).filter(|it| !self.is_processed(progress, *it));
        let mut ids: Vec<_> = unprocessed
            .map(|(id, _)| id)
            .filter(|id| self.rows[*id].kind != RowKind::Filtered)
            .collect();
        ids.sort_unstable();
        ids
    }

    /// Returns the row as the relay decodes it, with the column layout of `table`.
    pub fn event(&self, id: RowId, table: &Table) -> OutboxEvent {
        let Row { key, kind, .. } = self.rows[id];
        let kind = if kind == RowKind::Poison { Kind::Poison } else { Kind::Valid };
        let topic = 0;
        OutboxEvent {
            shape: std::sync::Arc::clone(&table.shape),
            ..fixtures::row(id, key, topic, kind)
        }
    }

    /// Commits `change` in a transaction of its own, and returns the transaction's ID.
    pub fn execute(&mut self, change: Change) -> u64 {
        let xid = self.assign_xid();
        self.append(xid, change);
        self.advance_xmax_past(xid);
        xid
    }

    /// Runs a DDL statement, and returns whether it changed the table. `change` gets the definition
    /// and the statement's number.
    ///
    /// `is_exclusive` says that the statement needs an exclusive lock, so it does nothing while the
    /// table has writers.
    pub fn alter(
        &mut self,
        table: TableId,
        is_exclusive: bool,
        change: impl FnOnce(&mut Definition, u64),
    ) -> bool {
        let before = self.data.tables[table as usize];
        if is_exclusive && self.writers().iter().any(|it| it.relation == table.oid()) {
            return false;
        }

        let mut after = before;
        change(&mut after, self.ddl_statements + 1);
        let has_changed = after.exists && after != before;
        if has_changed {
            self.ddl_statements += 1;
            let xid = self.assign_xid();
            // `published_by` is the number of the DDL statement that added the table to the
            // publication, so it differs if this statement adds or removes the table.
            // `publication_xid` is the transaction that last did either.
            let publication_xid = if after.published_by == before.published_by {
                before.publication_xid
            } else {
                xid
            };
            self.append(
                xid,
                Change::Ddl(
                    table,
                    Definition { version: self.ddl_statements, publication_xid, ..after },
                ),
            );
            self.advance_xmax_past(xid);
        }
        has_changed
    }

    /// Inserts a row in the connection's transaction, or commits it immediately if `connection` is
    /// `None`. Does nothing if the table is unusable, the connection is committing, or another
    /// transaction has written the same key.
    pub fn insert(
        &mut self,
        connection: Option<Connection>,
        table: TableId,
        key: Key,
        kind: RowKind,
    ) {
        let definition = self.data.tables[table as usize];
        let locks_key = |transaction: &Transaction| {
            transaction
                .rows
                .iter()
                .any(|id| (self.rows[*id].table, self.rows[*id].key) == (table, key))
        };
        let is_blocked = self.open.iter().enumerate().any(|(index, transaction)| {
            transaction.as_ref().is_some_and(|transaction| {
                if Some(index) == connection {
                    transaction.has_commit_record
                } else {
                    locks_key(transaction)
                }
            })
        });
        if is_blocked || !definition.exists || definition.lacks_column {
            return;
        }

        let mut transaction = self.take_or_begin(connection);
        let follows_ddl = definition.version > transaction.catalog_version;
        transaction.rows.push(self.rows.len());
        self.rows.push(Row {
            table,
            key,
            kind,
            writer_xid: transaction.xid,
            definition,
            follows_ddl,
        });
        match connection {
            Some(connection) => self.open[connection] = Some(transaction),
            None => {
                let commits = true;
                self.finish(transaction, commits);
            }
        }
    }

    /// Makes the connection's transaction so large that the walsender streams it before its commit.
    pub fn write_bulk(&mut self, connection: Connection) {
        let transaction = self.take_or_begin(Some(connection));
        if !transaction.has_commit_record {
            self.append(transaction.xid, Change::Bulk(transaction.rows.clone()));
        }
        self.open[connection] = Some(transaction);
    }

    fn take_or_begin(&mut self, connection: Option<Connection>) -> Transaction {
        connection.and_then(|it| self.open[it].take()).unwrap_or_else(|| Transaction {
            xid: self.assign_xid(),
            rows: Vec::new(),
            has_commit_record: false,
            awaits_standby: false,
            catalog_version: self.ddl_statements,
        })
    }

    /// Writes the commit record, but leaves the transaction invisible, as while it waits for a
    /// synchronous standby.
    pub fn start_commit(&mut self, connection: Connection) {
        if let Some(open) = self.open[connection].as_mut().filter(|it| !it.has_commit_record) {
            open.has_commit_record = true;
            open.awaits_standby = self.has_synchronous_standbys;
            let xid = open.xid;
            let rows = open.rows.clone();
            self.append(xid, Change::Inserts(rows));
        }
    }

    /// Sets or clears `synchronous_standby_names`. Clearing it completes the waiting commits.
    pub fn set_synchronous_standbys(&mut self, is_set: bool) {
        self.has_synchronous_standbys = is_set;
        for connection in 0..CONNECTION_COUNT {
            if !is_set && self.open[connection].as_ref().is_some_and(|it| it.awaits_standby) {
                let commits = true;
                self.end_transaction(connection, commits);
            }
        }
    }

    /// Returns whether the row's commit is waiting for a synchronous standby.
    pub fn awaits_standby(&self, id: RowId) -> bool {
        self.open.iter().flatten().any(|it| it.awaits_standby && it.rows.contains(&id))
    }

    pub fn end_transaction(&mut self, connection: Connection, commits: bool) {
        if let Some(transaction) = self.open[connection].take() {
            self.finish(transaction, commits);
        }
    }

    pub fn commit_all(&mut self) {
        let commits = true;
        for connection in 0..CONNECTION_COUNT {
            self.end_transaction(connection, commits);
        }
    }

    /// Creates or replaces the slot, and returns its position. Open transactions commit first, as
    /// PostgreSQL waits for them.
    pub fn create_slot(&mut self) -> Lsn {
        self.commit_all();
        // An unrelated record puts the new slot beyond every earlier position.
        self.execute(Change::Other);
        self.slot_positions = vec![self.wal_end()];
        self.wal_end()
    }

    /// Restarts the server with only the first `records` records of its WAL. Losing records stands
    /// for a failover, and begins a new timeline. Transaction IDs above the highest surviving
    /// one will be assigned again.
    pub fn restart(&mut self, records: usize) {
        if records < self.wal.len() {
            self.timeline += 1;
            self.snapshot = None;
        }
        self.wal.truncate(records);
        let end = self.wal_end();
        // The slot forgets its positions in the lost WAL.
        self.slot_positions.retain(|position| untagged(*position) <= end);

        self.data = Data::default();
        self.open = Default::default();
        self.inserts = Default::default();
        for record in &self.wal {
            self.data.apply(record, &self.rows);
        }

        // Transaction IDs from before the last restore belong to another server.
        let restored = self.wal.iter().rposition(|it| matches!(it.change, Change::Restore));
        self.next_xid =
            self.wal[restored.unwrap_or(0)..].iter().map(|it| it.xid + 1).max().unwrap();
        self.xmax = self.next_xid;
        self.restarts += 1;
    }

    /// Restores a dump into a new server, which has lower transaction IDs and no slot.
    pub fn restore(&mut self) {
        self.restart(self.wal.len());
        self.next_xid = FIRST_XID / 2;
        self.xmax = self.next_xid;
        self.execute(Change::Restore);
        self.slot_positions = Vec::new();
        self.replicated_records = self.wal.len();
        self.timeline += 1;
        self.restores += 1;
        self.snapshot = None;
    }

    pub fn take_snapshot(&mut self) {
        self.snapshot = Some((self.wal.len(), self.slot_positions.clone()));
    }

    /// Returns to the snapshot on the same timeline, and rebuilds the standby from it. Returns
    /// whether there was a snapshot.
    pub fn restore_snapshot(&mut self, has_slot: bool) -> bool {
        let Some((records, slot_positions)) = self.snapshot.clone() else { return false };
        self.wal.truncate(records);
        self.slot_positions = if has_slot { slot_positions } else { Vec::new() };
        self.replicated_records = records;
        self.restart(records);
        true
    }

    fn assign_xid(&mut self) -> u64 {
        self.next_xid += 1;
        self.next_xid - 1
    }

    fn finish(
        &mut self,
        Transaction { xid, rows, has_commit_record, .. }: Transaction,
        commits: bool,
    ) {
        // The statistics also count inserts that are rolled back.
        for id in &rows {
            self.inserts[self.rows[*id].table as usize] += 1;
        }
        if !has_commit_record {
            self.append(xid, if commits { Change::Inserts(rows) } else { Change::Other });
        }
        self.advance_xmax_past(xid);
    }

    fn advance_xmax_past(&mut self, xid: u64) {
        self.xmax = self.xmax.max(xid + 1);
    }

    fn append(&mut self, xid: u64, change: Change) {
        let record = Record { xid, change };
        self.data.apply(&record, &self.rows);
        self.wal.push(record);
    }
}

impl Data {
    fn apply(&mut self, Record { xid, change }: &Record, rows: &[Row]) {
        match change {
            Change::Inserts(ids) => self.rows.extend(ids.iter().map(|id| (*id, *xid))),
            Change::Delete(id) => {
                self.rows.retain(|(other, _)| other != id);
                self.deleted.push(*id);
            }
            Change::Ddl(table, definition) => self.tables[*table as usize] = *definition,
            Change::Rewrite(table) => {
                for (id, xmin) in &mut self.rows {
                    if rows[*id].table == *table {
                        *xmin = *xid;
                    }
                }
            }
            Change::State(state, epoch) => {
                self.state = state.clone();
                self.epoch = *epoch;
                self.is_restored = false;
            }
            Change::Parked(store) => self.parked = Rc::clone(store),
            Change::Restore => {
                for (_, xmin) in &mut self.rows {
                    *xmin = *xid;
                }
                self.is_restored = true;
            }
            Change::Bulk(_) | Change::Other => {}
        }
    }
}
