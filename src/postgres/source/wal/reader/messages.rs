//! What the server's messages do.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tracing::warn;

use super::super::relation::{TableKind, table_name};
use super::{Open, Reader};
use crate::config::{OnOperation, Operation};
use crate::outbox::{LogicalMessage, OutboxEvent, Position, Shape, Transaction, Tuple};
use crate::postgres::replication::pgoutput::{Message, Relation};
use crate::postgres::replication::publication::{self, Stranger, StreamedTable};
use crate::postgres::replication::quote::TableName;
use crate::postgres::source::progress::{Protocol, Urgency};
use crate::postgres::store::Stored;
use crate::postgres::table::Catalog;
use crate::primitives::failure::Failure;
use crate::primitives::log_limit::LogLimit;
use crate::primitives::lsn::Lsn;
use crate::relay::source::{Change, ReadFrom};

/// For a question about an unknown table.
const ASKING: Duration = Duration::from_secs(5);
/// Between two warnings about the same kind of change of the same table.
const WARNING_EVERY: Duration = Duration::from_secs(60);

impl Reader {
    pub(super) fn message(&mut self, message: Message) -> Result<(), Failure> {
        match message {
            Message::Insert { relation_id, columns, row } => {
                self.insert(relation_id, columns, row)?;
            }
            Message::Begin(transaction) => {
                self.begin(transaction);
            }
            Message::Commit { end_lsn } => self.commit(end_lsn),
            Message::Relation(relation) => {
                self.progress.relation(relation.id);
                self.relations.set(relation);
            }
            Message::Type { id, schema, name } => self.relations.set_type(id, &schema, &name),
            Message::Update { relation_id } => self.no_event(Operation::Update, relation_id),
            Message::Delete { relation_id } => self.no_event(Operation::Delete, relation_id),
            Message::Truncate { relation_ids } => {
                relation_ids.into_iter().for_each(|id| self.no_event(Operation::Truncate, id));
            }
            Message::Logical(message) => self.logical(&message)?,
            Message::Streamed(_)
                if self.transaction.is_some() || self.progress.protocol() == Protocol::V1 =>
            {
                return Err(Failure::transient(
                    "received an unexpected message of pgoutput protocol 2",
                ));
            }
            Message::Streamed(message) => {
                self.wait_for_permit(|progress, now| progress.on_streamed(now, message))?;
            }
            Message::Other => {}
        }
        Ok(())
    }

    fn begin(&mut self, transaction: Transaction) {
        self.halted = !self.progress.begin(transaction.commit_lsn, Instant::now);
        if !self.halted {
            self.last_commit_micros = Some(transaction.commit_time_micros);
            self.transaction =
                Some(Open { transaction, announced: false, ordinal: 0, has_skipped: false });
        }
    }

    fn insert(&mut self, relation_id: u32, columns: u16, row: Bytes) -> Result<(), Failure> {
        let shape = match self.relations.get(relation_id) {
            Some(TableKind::Outbox(shape)) => Arc::clone(shape),
            Some(TableKind::Undeclared(shape)) => {
                let shape = self.declare(shape)?;
                self.relations.declare(relation_id, Arc::clone(&shape));
                shape
            }
            Some(TableKind::Other) => return Ok(()),
            Some(TableKind::Stranger(relation)) => {
                let relation = relation.clone();
                let stranger = self.ask_about(&relation)?;
                self.relations.settle(relation, stranger);
                return self.insert(relation_id, columns, row);
            }
            Some(TableKind::Unusable(failure)) => {
                self.changes.push(Change::Halt(failure.clone()));
                self.halted = true;
                return Ok(());
            }
            None => return Err(Failure::transient("received a row before its Relation message")),
        };
        let tuple = Tuple::parse(row, usize::from(columns)).map_err(|error| {
            Failure::transient("cannot decode a row from the server").cause(error)
        })?;
        if usize::from(columns) != shape.columns.len() {
            return Err(Failure::transient(
                "a row's column count does not match its Relation message",
            ));
        }
        let event = OutboxEvent { shape, tuple };
        let transaction = self.transaction.ok_or_else(outside_transaction)?.transaction;
        if self.progress.is_gated(relation_id, &event, &transaction) {
            self.wait_for_permit(|progress, now| {
                progress.admit(now, relation_id, &event, &transaction)
            })?;
            if self.halted {
                return Ok(());
            }
            // Only the tables that a session starts with are read under their current names.
            let is_new = !self.subscription.names.contains_key(&relation_id);
            if is_new && self.progress.has_stale_name(relation_id, &event.shape) {
                return Err(Failure::transient(
                    "a table was created and renamed during the session",
                ));
            }
        }
        let open = self.transaction.ok_or_else(outside_transaction)?;
        match self.progress.insert(relation_id, event, open.transaction.commit_lsn) {
            Some(change) => self.event(change)?,
            None => {
                self.transaction =
                    Some(Open { ordinal: open.ordinal + 1, has_skipped: true, ..open });
            }
        }
        Ok(())
    }

    /// Messages of other prefixes come too, and are nobody's concern.
    fn logical(&mut self, message: &LogicalMessage) -> Result<(), Failure> {
        let transaction = self.transaction.map(|open| open.transaction).unwrap_or_default();
        let Some(event) = self.logical.event(message, &transaction) else { return Ok(()) };
        if message.is_transactional {
            return self.event(Change::Event(event));
        }
        // It comes even if its transaction is rolled back, and no commit could confirm it.
        self.metrics.changes_ignored.with_label_values(&["message"]).inc();
        if let Some(held_back) = self.warn_limit(0, "message").admit(Instant::now()) {
            let prefix = &event.shape.table;
            warn!(
                prefix,
                held_back,
                "ignoring a non-transactional logical message; write events with \
                 `pg_logical_emit_message(true, …)`"
            );
        }
        Ok(())
    }

    fn event(&mut self, event: Change) -> Result<(), Failure> {
        let open = self.transaction.as_mut().ok_or_else(outside_transaction)?;
        if !open.announced || open.has_skipped {
            self.changes.push(Change::Begin(open.transaction, open.ordinal, ReadFrom::Stream));
        }
        (open.announced, open.has_skipped, open.ordinal) = (true, false, open.ordinal + 1);
        self.changes.push(event);
        Ok(())
    }

    /// Waits for the catalogue's answer: a partition that is newer than the stream must not be skipped.
    /// This happens once for a table, and the server waits longer than that.
    fn ask_about(&self, relation: &Relation) -> Result<Stranger, Failure> {
        let name = table_name(relation);
        let asked = async {
            let session = self.subscription.connect().await?;
            let source = &self.subscription.source;
            let stored = match self.subscription.checkpointed_slot() {
                Some(slot) => Stored::read(&session, slot).await?,
                None => None,
            };
            let known = stored.iter().flat_map(Stored::tables).find(|(oid, _)| *oid == relation.id);
            let state = stored.as_ref().and_then(Stored::current);
            let table = StreamedTable {
                oid: relation.id,
                name: name.clone(),
                xid: self.transaction.map_or(0, |open| open.transaction.xid),
                is_renamed: known
                    .as_ref()
                    .is_some_and(|(_, it)| source.kind(&it.schema, &it.table).is_some()),
                is_known: known.is_some()
                    || self.subscription.names.contains_key(&relation.id)
                    || state.is_some_and(|state| state.registry.matches(&name)),
            };
            let stranger = publication::stranger(&session, source, &table).await?;
            if known.is_some() && matches!(stranger, Stranger::Unrelated) {
                warn!(table = %name, "a table of this relay is not in this configuration; its rows stay unpublished");
            }
            Ok(stranger)
        };
        self.look_up(&name, asked)
    }

    /// Waits for the declarations of the table's columns. This happens once for each Relation message.
    fn declare(&self, shape: &Shape) -> Result<Arc<Shape>, Failure> {
        let name = TableName { schema: shape.schema.clone(), table: shape.table.clone() };
        self.look_up(&name, async {
            let session = self.subscription.connect().await?;
            Catalog::declare(&session, &self.subscription.source, shape).await
        })
    }

    fn look_up<T>(
        &self,
        name: &TableName,
        asked: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let asked = async { tokio::time::timeout(ASKING, asked).await };
        self.channels.runtime.block_on(asked).unwrap_or_else(|_| {
            Err(Failure::transient(format!("timed out looking up table `{name}`")))
        })
    }

    fn commit(&mut self, end: Lsn) {
        self.progress.commit(end, self.transaction.is_some_and(|open| open.announced));
        if let Some(open) = self.transaction.take() {
            self.commit_rate.record(open.transaction.commit_time_micros);
        }
        self.changes.push(Change::Commit(Position::from(end)));
    }

    /// A change of an outbox table that is no insert. A publication may have other tables too, of which nothing is
    /// expected.
    fn no_event(&mut self, operation: Operation, relation_id: u32) {
        let Some(config) = self.relations.table(relation_id) else { return };
        let table = TableName::from(config);
        let on = config.on(operation);
        let operation = operation.name();
        if on == OnOperation::Halt {
            self.changes.push(Change::Halt(halted_by(operation, &table)));
            self.halted = true;
            return;
        }
        let counter = self.metrics.changes_ignored.with_label_values(&[operation]);
        counter.inc();
        // Rows that are deleted once they are old are as they should be; updates are a mistake.
        let is_first_update = operation == "update" && counter.get() == 1;
        if on == OnOperation::Ignore && !is_first_update {
            return;
        }
        if let Some(held_back) = self.warn_limit(relation_id, operation).admit(Instant::now()) {
            warn!(%table, operation, held_back, "only inserts are events; this change is ignored");
        }
    }

    fn warn_limit(&mut self, relation_id: u32, what: &'static str) -> &mut LogLimit {
        self.warnings.entry((relation_id, what)).or_insert(LogLimit::new(WARNING_EVERY))
    }

    pub(super) fn keepalive(&mut self, wal_end: Lsn, reply_requested: bool) {
        self.progress.keepalive(wal_end, self.transaction.is_some());
        if self.transaction.is_none() {
            self.last_commit_micros = None;
        }
        // Left to the timer's pace: a server that shuts down asks again as soon as it is answered.
        self.asked |= reply_requested;
    }

    /// PostgreSQL 18's warning that it skips a publication ends the stream, as an error does on older servers:
    /// nothing that comes after it is read, and so nothing confirmed.
    pub(super) fn notice(&mut self, failure: Failure) -> Result<(), Failure> {
        warn!(%failure, "warning from PostgreSQL");
        self.progress.request_check(Urgency::Routine);
        if failure.peer_code() == Some(publication::SKIPPED) { Err(failure) } else { Ok(()) }
    }
}

/// Nothing that comes after the change is read before an operator has decided.
fn halted_by(operation: &str, table: &TableName) -> Failure {
    Failure::fixable(format!(
        "unexpected {operation} on table `{table}`, and `on_{operation}` is `halt`"
    ))
    .fix(format!(
        "set `on_{operation}: warn` for `{table}` and reload the relay; restore `halt` after the \
         relay has passed this change"
    ))
}

fn outside_transaction() -> Failure {
    Failure::transient("received a row outside a transaction")
}
