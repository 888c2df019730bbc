//! Finishes a table that a migration has renamed aside, before the poller reads the *successor*
//! that has taken its name.
//!
//! The replaced table joins the poller's catalog, and is read like any other. Its events keep the
//! former name, so they share their routes, ordering keys and parked queues with the successor's.
//! The successor is new, and therefore pinned, so leaving it unread loses no row.
//!
//! If the replaced table's new name is configured too, it stays an outbox under that name, and may
//! never run out of rows. Its successor then waits only until one polling round of it is settled.

use std::collections::BTreeMap;
use std::sync::Arc;

use pgoutbox_config::{PostgresConfig, SourceMode, TableConfig};
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_state::{Source, State, TablePlan};
use pgoutbox_postgres_table::{Catalog, Table};
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::info;

use super::nonempty::find_nonempty_tables;
use super::poller::Poller;

/// The replaced tables that are being finished, by their former names.
#[derive(Debug, Default)]
pub(super) struct ReplacedTables(BTreeMap<TableName, Arc<Table>>);

impl ReplacedTables {
    /// Finds the tables to finish. Of several that have had the same name, it takes only the
    /// oldest, which has the lowest OID.
    pub(super) async fn read(
        session: &SqlSession,
        source: &PostgresConfig,
        state: &State,
        catalog: &Catalog,
    ) -> Result<Self, Failure> {
        let mut replaced = Self::default();
        for table in catalog.unconfigured.values() {
            if let TablePlan::FinishReplaced { successor } = state.plan_for(source, catalog, table)
                && !replaced.holds_back(successor)
            {
                let described =
                    Box::pin(describe_as(session, source, table, &successor.name)).await?;
                replaced.0.insert(successor.name.clone(), described);
            }
        }
        Ok(replaced)
    }

    pub(super) fn tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.0.values()
    }

    pub(super) fn contains(&self, oid: u32) -> bool {
        self.tables().any(|table| table.oid == oid)
    }

    /// Whether `table` is a successor that must not be read yet.
    pub(super) fn holds_back(&self, table: &Table) -> bool {
        self.0.contains_key(&table.name)
    }

    /// If the table `oid` is being finished, extends the fix of `failure` to say that its successor
    /// is waiting, and how to release it.
    pub(super) fn extend_fix(&self, oid: u32, failure: Failure) -> Failure {
        let Some((former_name, table)) = self.0.iter().find(|(_, table)| table.oid == oid) else {
            return failure;
        };
        let fix = format!(
            "{}; `{}` is read with the settings of `{former_name}`, which has replaced it and waits for it; \
             to give up any unsent rows instead, run `{INIT} --prune`",
            failure.known_fix().unwrap_or("the relay retries"),
            table.name
        );
        failure.fix(fix)
    }
}

impl Poller {
    /// Whether `table` must not be read yet, because the table that it has replaced comes first.
    pub(super) fn awaits_predecessor(&self, table: &Table) -> bool {
        let ledger = &self.feed.ledger;
        // If both tables are configured, their events have different ordering keys, and could
        // overtake each other. So check the state as last written too, which lists the predecessor
        // until its events are settled.
        self.replaced.holds_back(table)
            || self.configured_predecessor(&ledger.state, table).is_some()
            || self.configured_predecessor(ledger.owner.state(), table).is_some()
    }

    /// Returns the OID of the table that `table` has replaced, if that is polled under its new
    /// name.
    fn configured_predecessor(&self, state: &State, table: &Table) -> Option<u32> {
        let oid = state.predecessor_of(table.oid)?;
        let is_polling = self.polling.source.mode == SourceMode::Table
            && state.checkpoint.source == Source::Tables;
        let is_configured = self.catalog.tables.contains_key(&oid) && !self.replaced.contains(oid);
        (is_polling && is_configured).then_some(oid)
    }

    /// Ends the wait of each successor whose configured predecessor this session has polled. The
    /// rename of a configured table starts a new session, so this session's rounds see every row
    /// that was written under the former name.
    fn release_successors_of_configured_tables(&mut self) {
        let ledger = &self.feed.ledger;
        let has_caught_up = |oid: u32| self.has_polled && ledger.was_read_to_end(oid);
        let released: Vec<u32> = self
            .pinned_tables()
            .filter(|table| {
                self.configured_predecessor(&ledger.state, table).is_some_and(has_caught_up)
            })
            .map(|table| table.oid)
            .collect();
        for oid in released {
            self.feed.ledger.record(move |state| state.edit_pin(oid, |pin| pin.predecessor = None));
        }
    }

    /// Ends the wait of each successor whose replaced table has no rows left to send. With polling
    /// by status column, a row counts as unsent until it is marked. The ledger stores this
    /// *release* only once the table's events are settled.
    pub(super) async fn release_successors(&mut self, session: &SqlSession) -> Result<(), Failure> {
        self.release_successors_of_configured_tables();

        let state = &self.feed.ledger.state;
        let conditions: Vec<(&Table, String)> = self
            .replaced
            .tables()
            .map(|table| (&**table, state.unprocessed_sql(table).to_string()))
            .collect();
        let has_rows = find_nonempty_tables(session, &conditions).await?;

        for (table, condition) in &conditions {
            let oid = table.oid;
            if has_rows.get(&oid) == Some(&false) {
                // The query has found no unprocessed row. That proves nothing if a column in its
                // condition was renamed or dropped since the table was described.
                let sql = format!("SELECT WHERE {}", table.has_lost_names_sql(condition));
                if session.has_rows("checking for new rows", Limits::LOOKUP, &sql).await? {
                    self.must_refresh_catalog = true;
                    continue;
                }
                info!(table = %table.name, "a replaced table has no rows left to read; polling its successor");
                // Release the successor.
                self.feed.ledger.record(move |state| state.supersede(oid));
                self.must_refresh_catalog = true;
            }
        }
        Ok(())
    }
}

/// Describes `table` with the settings and routes of `former_name`. Its events get that name,
/// whereas SQL uses the current one.
async fn describe_as(
    session: &SqlSession,
    source: &PostgresConfig,
    table: &Table,
    former_name: &TableName,
) -> Result<Arc<Table>, Failure> {
    let config = TableConfig {
        schema: table.name.schema.clone(),
        table: table.name.table.clone(),
        ..source.table(&former_name.schema, &former_name.table).unwrap_or_default()
    };
    // The routes decide which columns the table needs, so those of the former name must apply to
    // the current one.
    let qualified_name = former_name.to_string();
    let routes = source.routes.iter().filter(|route| route.matches_table(&qualified_name));
    let routes = routes.cloned().map(|mut route| {
        route.matches.retain(|condition| !condition.tests_table_name());
        route
    });
    let source = PostgresConfig { routes: routes.collect(), ..source.clone() };

    let found = Catalog::read_table(session, &source, &config).await?;
    let Some(found) = found.filter(|found| found.oid == table.oid) else {
        return Err(Failure::transient(format!("table `{}` was renamed or dropped", table.name)));
    };
    let mut described = Arc::unwrap_or_clone(found);
    // The configuration does not name this table, so a failed read suspends it instead of halting
    // the relay.
    described.is_named = false;
    let shape = Arc::make_mut(&mut described.shape);
    shape.schema.clone_from(&former_name.schema);
    shape.table.clone_from(&former_name.table);
    Ok(Arc::new(described))
}
