//! Handles each decoded pgoutput message for the WAL reader.
//!
//! Inserts into outbox tables and transactional logical messages become events, which are queued
//! for the relay. Updates, deletes and truncations are ignored or halt the relay, as configured. If
//! an unknown table could be an outbox, the reader checks the catalog before it skips a row.
//!
//! The reader's `subscription` holds the session's settings and tables. Once the reader's `halted`
//! is set, the session reads nothing more. An open transaction is `announced` once its `Begin` is
//! queued for the relay, and its `ordinal` is the number of its next event.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pgoutbox_config::{OnOperation, Operation, TableConfig};
use pgoutbox_outbox::{Column, LogicalMessage, OutboxEvent, Position, Shape, Transaction, Tuple};
use pgoutbox_postgres_replication::pgoutput::{Message, Relation};
use pgoutbox_postgres_replication::publication::{self, StreamedTable, UnconfiguredTable};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_store::StoredState;
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::log_limit::LogLimit;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_relay::source::{Change, ReadFrom};
use tokio::time::{Instant, timeout};

use super::super::relation::{TableKind, table_name};
use super::{OpenTransaction, Reader, TICK};
use crate::progress::{Protocol, Urgency};

/// How long a catalog lookup may block the reader.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The least time between two warnings about the same operation on the same table.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Stands in for the relation OID in the rate limit of warnings about logical messages.
const NO_RELATION: u32 = 0;

impl Reader {
    pub(super) fn handle_message(&mut self, message: Message) -> Result<(), Failure> {
        match message {
            Message::Insert { relation_id, columns, row } => {
                self.on_insert(relation_id, columns, row)?;
            }
            Message::Begin(transaction) => {
                self.on_begin(transaction);
            }
            Message::Commit { end_lsn } => self.on_commit(end_lsn),
            Message::Relation(relation) => {
                // The table or its publication may have changed, so this asks the tracker to check
                // the catalog.
                self.progress.on_relation(relation.id);
                let checked = self.progress.permit().catalog.as_deref();
                self.relations.on_relation_message(relation, checked);
            }
            Message::Type { id, schema, name } => {
                self.relations.on_type_message(id, &schema, &name);
            }
            Message::Update { relation_id } => self.on_non_insert(Operation::Update, relation_id),
            Message::Delete { relation_id } => self.on_non_insert(Operation::Delete, relation_id),
            Message::Truncate { relation_ids } => {
                for relation_id in relation_ids {
                    self.on_non_insert(Operation::Truncate, relation_id);
                }
            }
            Message::Logical(message) => self.on_logical_message(&message)?,
            // A message about an uncommitted transaction is valid only in protocol 2, and never
            // between a `Begin` and its `Commit`.
            Message::Streamed(_)
                if self.transaction.is_some() || self.progress.protocol() == Protocol::V1 =>
            {
                return Err(Failure::transient(
                    "received an unexpected message of pgoutput protocol 2",
                ));
            }
            Message::Streamed(message) => {
                // `on_streamed` returns false while it needs a newer permit to judge the message,
                // and is then called again.
                self.wait_for_permit(|progress, now| progress.on_streamed(now, message))?;
            }
            Message::Other => {}
        }
        Ok(())
    }

    /// Opens the transaction, or stops reading if the relay switches to polling before it.
    fn on_begin(&mut self, transaction: Transaction) {
        self.halted = !self.progress.admit_transaction(transaction.commit_lsn, Instant::now);
        if !self.halted {
            self.last_commit_micros = Some(transaction.commit_time_micros);
            self.transaction = Some(OpenTransaction {
                transaction,
                announced: false,
                ordinal: 0,
                has_skipped: false,
            });
        }
    }

    /// Queues an outbox row as an event, once the tracker's permit admits it.
    fn on_insert(
        &mut self,
        relation_id: u32,
        column_count: u16,
        row: Bytes,
    ) -> Result<(), Failure> {
        // The wait precedes the catalog lookups, because the transaction may have created or
        // altered the table.
        if !matches!(self.relations.get(relation_id), Some(TableKind::Ignored)) {
            self.wait_for_standbys()?;
            if self.halted {
                return Ok(());
            }
        }

        let shape = match self.relations.get(relation_id) {
            Some(TableKind::Outbox(shape)) => Arc::clone(shape),
            Some(TableKind::Unresolved(config, columns)) => {
                let config = config.clone();
                let columns = columns.clone();
                let shape = self.resolve_shape(&config, &columns)?;
                self.relations.set_shape(relation_id, &config, shape);
                return self.on_insert(relation_id, column_count, row);
            }
            Some(TableKind::Ignored) => return Ok(()),
            // The name is not configured, but this could be a new partition or a renamed outbox.
            // Look it up, and then start over.
            Some(TableKind::Unidentified(relation)) => {
                let relation = relation.clone();
                let lookup_result = self.identify_relation(&relation)?;
                self.relations.apply_lookup(relation, lookup_result);
                return self.on_insert(relation_id, column_count, row);
            }
            Some(TableKind::Unusable(failure)) => {
                self.changes.push(Change::Halt(failure.clone()));
                self.halted = true;
                return Ok(());
            }
            None => return Err(Failure::transient("received a row before its Relation message")),
        };

        let tuple = Tuple::parse(row, usize::from(column_count)).map_err(|error| {
            Failure::transient("cannot decode a row from the server").cause(error)
        })?;
        if usize::from(column_count) != shape.columns.len() {
            return Err(Failure::transient(
                "a row's column count does not match its Relation message",
            ));
        }
        let event = OutboxEvent { shape, tuple };

        let transaction = self.transaction.ok_or_else(outside_transaction)?.transaction;
        // A row may have to wait for a catalog check or a backfill, so that it cannot overtake rows
        // that the slot has missed.
        if self.progress.needs_admission(relation_id, &event, &transaction) {
            self.wait_for_permit(|progress, now| {
                progress.admit(now, relation_id, &event, &transaction)
            })?;
            if self.halted {
                return Ok(());
            }
            // The table name is part of the ordering key, so a row that was written before a rename
            // must get the current name. The reader can substitute that name only for
            // the tables that existed when the session started. For a newer table, it
            // ends the session, and the next one reads the row again.
            let is_new = !self.subscription.table_names.contains_key(&relation_id);
            if is_new && self.progress.has_stale_name(relation_id, &event.shape) {
                return Err(Failure::transient(
                    "a table was created and renamed during the session",
                ));
            }
        }

        self.subscription.copied_rows.note(&event, &transaction, || {
            let catalog =
                self.progress.permit().catalog.as_ref().unwrap_or(&self.relations.catalog);
            catalog.find(self.relations.table(relation_id)?)
        });

        let open = self.transaction.ok_or_else(outside_transaction)?;
        match self.progress.on_insert(relation_id, event, &open.transaction) {
            Some(change) => self.queue_event(change)?,
            None => {
                // The store already has this event as skipped or as a dead letter, so it is left
                // out. It still uses up an ordinal, so that the transaction's later
                // events keep their places.
                self.transaction =
                    Some(OpenTransaction { ordinal: open.ordinal + 1, has_skipped: true, ..open });
            }
        }
        Ok(())
    }

    /// Queues a logical message as an event. The server also sends those with unconfigured
    /// prefixes, which are ignored.
    fn on_logical_message(&mut self, message: &LogicalMessage) -> Result<(), Failure> {
        let transaction = self.transaction.map_or_default(|open| open.transaction);
        let Some(event) = self.logical_messages.decode(message, &transaction) else {
            return Ok(());
        };
        if message.is_transactional {
            self.progress.on_logical_message();
            self.wait_for_standbys()?;
            return if self.halted { Ok(()) } else { self.queue_event(Change::Event(event)) };
        }

        // A non-transactional message arrives even if its transaction is rolled back, and no commit
        // could confirm it.
        self.metrics.changes_ignored.with_label_values(&["message"]).inc();
        // `suppressed` counts the warnings that the rate limit has left out.
        if let Some(suppressed) = self.warn_limit(NO_RELATION, "message").admit(Instant::now()) {
            let prefix = &event.shape.table;
            warn!(
                prefix,
                suppressed,
                "ignoring a non-transactional logical message; write events with \
                 `pg_logical_emit_message(true, …)`"
            );
        }
        Ok(())
    }

    /// Queues an event. The relay numbers events by counting from the last `Begin`. A `Begin` with
    /// the event's number is therefore queued before the transaction's first event, and again
    /// whenever the previous event was left out (`has_skipped`).
    fn queue_event(&mut self, event: Change) -> Result<(), Failure> {
        let open = self.transaction.as_mut().ok_or_else(outside_transaction)?;
        if !open.announced || open.has_skipped {
            self.changes.push(Change::Begin(open.transaction, open.ordinal, ReadFrom::Stream));
        }
        open.announced = true;
        open.has_skipped = false;
        open.ordinal += 1;
        self.changes.push(event);
        Ok(())
    }

    /// Looks up whether an unconfigured relation belongs to an outbox table, because a partition
    /// that was created after the stream started must not be skipped.
    fn identify_relation(&mut self, relation: &Relation) -> Result<UnconfiguredTable, Failure> {
        let name = table_name(relation);
        let subscription = Arc::clone(&self.subscription);
        let xid = self.transaction.map_or(0, |open| open.transaction.xid);
        let lookup = async {
            let session = subscription.connect().await?;
            let source = &subscription.source;
            let stored = match source.slot.as_deref() {
                Some(slot) => StoredState::read(&session, slot).await?,
                None => None,
            };

            let stored_table =
                stored.iter().flat_map(StoredState::tables).find(|(oid, _)| *oid == relation.id);
            let state = stored.as_ref().and_then(StoredState::current_state);
            let table = StreamedTable {
                oid: relation.id,
                name: name.clone(),
                xid,
                // The relation was renamed if the stored state has it under a configured name.
                former_name: stored_table
                    .as_ref()
                    .map(|(_, stored_name)| TableName::clone(stored_name))
                    .filter(|it| source.table_config(&it.schema, &it.table).is_some()),
                // The relation is known if its OID is stored or was configured at the start, or if
                // its name matches one of the stored table names and patterns.
                is_known: stored_table.is_some()
                    || subscription.table_names.contains_key(&relation.id)
                    || state.is_some_and(|state| state.registry.matches(&name)),
            };

            let lookup_result =
                publication::identify_unconfigured_table(&session, source, &table).await?;
            if stored_table.is_some() && matches!(lookup_result, UnconfiguredTable::Unrelated) {
                warn!(table = %name, "a table of this relay is not in this configuration; its rows stay unprocessed");
            }
            Ok(lookup_result)
        };
        self.look_up(&name, lookup)
    }

    /// Returns the shape of the rows that a Relation message has announced with these `columns`. If
    /// they differ from the table's last description, this blocks to describe it again, because
    /// only the catalog can tell a rename from a replacement.
    fn resolve_shape(
        &mut self,
        config: &TableConfig,
        columns: &[Column],
    ) -> Result<Arc<Shape>, Failure> {
        let subscription = Arc::clone(&self.subscription);
        let source = &subscription.source;
        // A session without stored state has no tracker that reads the catalog, so it relies on the
        // reader's own lookups.
        let mut catalog =
            self.progress.permit().catalog.as_ref().unwrap_or(&self.relations.catalog);
        // The tracker's catalog lacks a table that was renamed or dropped during the session. Its
        // rows can still arrive, and need its column history like any others.
        if catalog.find(config).is_none() && subscription.catalog.find(config).is_some() {
            catalog = &subscription.catalog;
        }
        if !catalog.is_current_for(config, columns) {
            let mut refreshed = Catalog::clone(catalog);
            self.look_up(&TableName::from(config), async {
                let session = subscription.connect().await?;
                refreshed.refresh_table(&session, source, config).await
            })?;
            self.relations.catalog = Arc::new(refreshed);
            catalog = &self.relations.catalog;
        }
        let shape = catalog.shape_of(source, config, columns);
        if source.needs_declarations { self.load_declarations(&shape) } else { Ok(Arc::new(shape)) }
    }

    /// Returns `shape` with its columns' *declarations*: details from the catalog, such as the
    /// precision and `NOT NULL`, which Kafka Connect's encodings need. This blocks once for
    /// each Relation message.
    fn load_declarations(&mut self, shape: &Shape) -> Result<Arc<Shape>, Failure> {
        let name = TableName { schema: shape.schema.clone(), table: shape.table.clone() };
        let subscription = Arc::clone(&self.subscription);
        self.look_up(&name, async {
            let session = subscription.connect().await?;
            Catalog::add_declarations(&session, &subscription.source, shape).await
        })
    }

    /// Blocks on `lookup` for at most [`LOOKUP_TIMEOUT`], and keeps the replication connection
    /// alive meanwhile. `name` is the table for the error message.
    fn look_up<T>(
        &mut self,
        name: &TableName,
        lookup: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        let mut lookup = pin!(lookup);
        while Instant::now() < deadline {
            self.keep_alive_while_blocked()?;
            let tick = async { timeout(TICK, &mut lookup).await };
            if let Ok(result) = self.channels.runtime.block_on(tick) {
                return result;
            }
        }
        Err(Failure::transient(format!("timed out looking up table `{name}`")))
    }

    fn on_commit(&mut self, end: Lsn) {
        let has_events = self.transaction.is_some_and(|open| open.announced);
        self.progress.on_commit(end, has_events);
        if let Some(open) = self.transaction.take() {
            self.commit_rate.record(open.transaction.commit_time_micros);
        }
        self.changes.push(Change::Commit(Position::from(end)));
    }

    /// Applies the configured policy to an update, delete or truncation of an outbox table. Changes
    /// of the publication's other tables are ignored silently.
    fn on_non_insert(&mut self, operation: Operation, relation_id: u32) {
        let Some(config) = self.relations.table(relation_id) else { return };
        let table = TableName::from(config);
        let policy = config.policy_for(operation);
        let operation = operation.name();
        if policy == OnOperation::Halt {
            self.changes.push(Change::Halt(halt_failure(operation, &table)));
            self.halted = true;
            return;
        }

        let counter = self.metrics.changes_ignored.with_label_values(&[operation]);
        counter.inc();
        // Deleting old rows is normal, but an update suggests a mistake, so the first one is logged
        // even under `ignore`.
        let is_first_update = operation == "update" && counter.get() == 1;
        if policy == OnOperation::Ignore && !is_first_update {
            return;
        }
        if let Some(suppressed) = self.warn_limit(relation_id, operation).admit(Instant::now()) {
            warn!(%table, operation, suppressed, "only inserts are events; this change is ignored");
        }
    }

    fn warn_limit(&mut self, relation_id: u32, operation: &'static str) -> &mut LogLimit {
        self.warnings.entry((relation_id, operation)).or_insert(LogLimit::new(WARNING_INTERVAL))
    }

    pub(super) fn on_keepalive(&mut self, wal_end: Lsn, reply_requested: bool) {
        self.progress.on_keepalive(wal_end, self.transaction.is_some());
        if self.transaction.is_none() {
            // The reader takes an old last commit as a sign that the walsender is behind. Forget
            // the commit, or an idle stream would seem to be lagging.
            self.last_commit_micros = None;
        }
        // Only note the request, and let the rate-limited status updates answer it. A server that
        // is shutting down asks again as soon as it is answered, so an immediate reply
        // would cause a busy loop.
        if reply_requested {
            self.is_status_requested = true;
        }
    }

    /// Logs a warning from the server. PostgreSQL 18 only warns when it skips a publication, where
    /// older servers fail. That warning ends the stream, so that nothing after it is read or
    /// confirmed.
    pub(super) fn on_notice(&mut self, failure: Failure) -> Result<(), Failure> {
        warn!(%failure, "warning from PostgreSQL");
        // Ask the tracker to check that the publication still covers the tables.
        self.progress.request_check(Urgency::Routine);
        if failure.error_code() == Some(publication::SKIPPED_PUBLICATION_WARNING) {
            Err(failure)
        } else {
            Ok(())
        }
    }
}

/// Builds the failure for an operation whose policy is `halt`. Nothing after that change is read
/// until an operator decides.
fn halt_failure(operation: &str, table: &TableName) -> Failure {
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
