//! Finds the keys and rows of an outbox table that a resend must send.
//!
//! An outbox table has no index on the ordering key, so each query scans the whole table, and
//! returns many keys or row IDs at once, without payloads. Keys are sorted by a hash, so that a
//! single number in the job's cursor says which are finished. The rows of a key are sorted by the
//! table's order column, or else by their creation time.

mod count;
mod listing;

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_outbox::{Role, RoleSource};
use pgoutbox_postgres_client::{Limits, QuerySetting, SqlSession};
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_store::RelayView;
use pgoutbox_postgres_store::resend_job::TableLayout;
use pgoutbox_postgres_table::{Catalog, Table, key_part_sql};
use pgoutbox_primitives::advice::RESEND;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_routing::{KeyColumns, Router};

pub use self::count::ResendTotals;
use super::filter::{filter_condition, includes_table};
use super::machine::SelectedTable;
use super::routes::route_hashes;
use super::{ResendFilter, ResendJob};

/// The timeout is long enough to scan a large table. No lock or snapshot is held for longer than
/// one statement.
const SEARCH_LIMITS: Limits = Limits::INHERITED
    .with(QuerySetting::NoRowSecurity)
    .with_statement(Duration::from_secs(60 * 60))
    .with_lock(Duration::from_secs(10));

/// An outbox table, with the SQL that selects and sorts the rows to resend.
#[derive(Clone, Debug)]
pub struct ResendTable {
    pub table: Arc<Table>,
    /// The SQL condition for the rows that are this relay's events, regardless of the operator's
    /// filter.
    are_events: String,
    /// Whether it is known in which order the rows of a key were written.
    pub has_order: bool,
    /// Whether it is known when a row was written.
    pub has_time: bool,
    /// Whether only the matching rows are resent (`--only`), without the later rows of their keys.
    only: bool,
    /// The *parts* of the ordering key, each of which is a column or a member of a JSON column.
    key_columns: KeyColumns,
    /// The SQL expression for the number of a row's key. A row without an ordering key has a
    /// number of its own.
    pub key: String,
    /// The SQL expression for a row's place.
    pub(super) place: String,
    /// The SQL expression for a row's ID as text.
    id: String,
    /// The SQL condition for the events that match the operator's filter.
    condition: String,
}

impl ResendTable {
    /// Describes all outbox tables, sorted by name. `only` is the option `--only`. A table whose
    /// events wait for a missing column is an error if `filter` includes it, and is otherwise
    /// omitted.
    #[boxed]
    pub async fn all(
        session: &SqlSession,
        config: &Config<PostgresConfig>,
        router: &mut Router,
        filter: &ResendFilter,
        only: bool,
    ) -> Result<Vec<Self>, Failure> {
        let is_selected = |table: &Table| includes_table(filter, &table.name);
        let advice = "until then, select another table (`--table NAME` on the command line)";
        let select_tables = |catalog: &Catalog| {
            catalog.readable_tables_for_selection(&config.source, is_selected, advice)
        };
        Self::describe(session, config, router, filter, only, select_tables).await
    }

    /// Reads the stored state and the catalog, and describes the tables that `select_tables` picks.
    async fn describe(
        session: &SqlSession,
        config: &Config<PostgresConfig>,
        router: &mut Router,
        filter: &ResendFilter,
        only: bool,
        select_tables: impl FnOnce(&Catalog) -> Result<Vec<Arc<Table>>, Failure>,
    ) -> Result<Vec<Self>, Failure> {
        let (state, catalog) = match RelayView::read(session, &config.source).await? {
            Some(view) => (view.state, view.catalog),
            // The relay has no stored state, so only the configured tables are known.
            None => {
                let known_oids = Vec::new();
                (State::default(), Catalog::read(session, &config.source, known_oids).await?)
            }
        };
        let describe = |table: Arc<Table>| {
            let key_columns = router.key_columns(&table.shape);
            let are_events = state.row_filter_sql(&table).to_string();
            Self::new(table, are_events, key_columns, filter, only)
        };
        Ok(select_tables(&catalog)?.into_iter().map(describe).collect())
    }

    /// Describes all outbox tables for a stored job. If the job's current table was renamed, the
    /// filter is adapted to the new name. `database` identifies the connected database, because
    /// stored OIDs from another one are meaningless.
    pub(super) async fn of_job(
        session: &SqlSession,
        config: &Config<PostgresConfig>,
        router: &mut Router,
        job: &ResendJob,
        database: &str,
    ) -> Result<Vec<Self>, Failure> {
        let select_tables = |catalog: &Catalog| {
            let current = job.layout.as_ref().and_then(|layout| layout.table.as_ref());
            let is_selected = |table: &Table| {
                let was_selected_before_rename = current.is_some_and(|current| {
                    current.oid == table.oid && includes_table(&job.filter, &current.name)
                });
                was_selected_before_rename || includes_table(&job.filter, &table.name)
            };
            let advice = "to resend another table first, cancel this resend and select that table \
                          (`--table NAME` on the command line)";
            catalog.readable_tables_for_selection(&config.source, is_selected, advice)
        };
        let mut tables =
            Self::describe(session, config, router, &job.filter, job.only, select_tables).await?;
        if let Some(layout) = &job.layout
            && layout.database == database
            && let Some(TableLayout { oid, name: old_name, .. }) = &layout.table
            && let Some(renamed) =
                tables.iter_mut().find(|it| it.table.oid == *oid && it.table.name != *old_name)
        {
            let mut filter = job.filter.clone();
            let Self { table, are_events, key_columns, .. } = renamed.clone();
            // The filter can name a table in `table`, and in each of the individually selected
            // `rows`.
            let tables_of_rows = filter.rows.iter_mut().flatten().map(|row| &mut row.table);
            for name in tables_of_rows.chain(&mut filter.table) {
                // The name may include the schema.
                if *name == old_name.table || *name == old_name.to_string() {
                    *name = table.name.to_string();
                }
            }
            *renamed = Self::new(table, are_events, key_columns, &filter, job.only);
        }

        // A table that the job has begun to send must still have the columns that the filter uses.
        // The key in `started` is `i64::MIN` as long as no key of the table can have been sent.
        let has_begun_table = job.progress.started.as_ref().is_some_and(|(_, key)| *key > i64::MIN);
        if has_begun_table
            && let Some(layout) = job.current_layout()
            && layout.database == database
            && let Some(current) = &layout.table
        {
            for table in tables.iter().filter(|candidate| candidate.table.oid == current.oid) {
                table.require_columns(&job.filter)?;
            }
        }
        Ok(tables)
    }

    /// Fails if the table has lost a column that the filter uses. The job would otherwise silently
    /// omit the remaining rows.
    fn require_columns(&self, filter: &ResendFilter) -> Result<(), Failure> {
        let lacks =
            |role| matches!(self.table.shape.role(role), RoleSource::Null | RoleSource::Missing);
        let columns = [
            ("creation time", filter.since.or(filter.until).is_some() && !self.has_time),
            ("event type", filter.event_type.is_some() && lacks(Role::EventType)),
            ("aggregate type", filter.aggregate_type.is_some() && lacks(Role::AggregateType)),
        ];
        let Some((column, _)) = columns.iter().find(|(_, is_lost)| *is_lost) else { return Ok(()) };
        Err(Failure::fixable(format!(
            "table `{}` no longer has the {column} column that the resend selects by",
            self.table.name
        ))
        .fix(format!("restore the column, or `{RESEND} --cancel`")))
    }

    /// Returns what a job stores about this table. Its cursor is valid only while the `signature`,
    /// the SQL that sorts the rows, stays the same.
    pub(super) fn layout(&self) -> TableLayout {
        let mut signature = format!("{}, {}", self.key, self.place);
        // Add the column's number if its name was reused. A migration can give a name to another
        // column, and the same SQL then sorts differently.
        for (name, number) in self.table.columns_mentioned_in(&signature) {
            if self.table.resolver.history().was_name_reused(&name) {
                signature += &format!(", {name} is column {number}");
            }
        }
        TableLayout { oid: self.table.oid, name: self.table.name.clone(), signature }
    }

    /// Returns the description of this table that the resend state machine needs.
    pub(super) fn to_selected_table(&self, config: &Config<PostgresConfig>) -> SelectedTable {
        SelectedTable {
            layout: self.layout(),
            routes: route_hashes(config, &self.table.name),
            // The two conditions are equal if the operator's filter adds no restriction.
            has_all_rows: self.condition == self.are_events,
        }
    }

    fn new(
        table: Arc<Table>,
        are_events: String,
        key_columns: KeyColumns,
        filter: &ResendFilter,
        only: bool,
    ) -> Self {
        let shape = &table.shape;
        let id = table.id_text_sql();
        let key = table.key_hash_sql(&key_columns);

        let place = table.sort_key_sql().map(|key| format!("{key}::bigint"));
        let parts: Vec<_> = key_columns
            .parts
            .iter()
            .map(|it| format!("{}::text", key_part_sql(shape, it)))
            .collect();

        Self {
            has_order: place.is_some(),
            has_time: shape.created_at.is_some(),
            only,
            key,
            // A row whose order is unknown has the place 0.
            place: place.map_or("0::bigint".to_owned(), |place| format!("coalesce({place}, 0)")),
            condition: filter_condition(&table, &are_events, filter, &parts),
            are_events,
            id,
            key_columns,
            table,
        }
    }

    /// Returns the `WHERE` clause for the events that match the filter.
    pub fn where_clause(&self) -> String {
        format!("WHERE {}", self.condition)
    }

    /// Whether rows that do not match the filter are resent too. Without `--only`, each key is
    /// resent from its first matching row to its end. If the filter selects all events, there are
    /// no later rows to add.
    fn adds_later_rows(&self) -> bool {
        !self.only && self.condition != self.are_events
    }
}
