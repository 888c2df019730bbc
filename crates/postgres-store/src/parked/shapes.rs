//! Builds the shapes of stored events under the current configuration. An event is stored with the
//! names of its columns, which a migration may have changed since.

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::Arc;

use pgoutbox_config::{PostgresConfig, TableConfig};
use pgoutbox_outbox::{ColumnBindings, ColumnHold, MISSING_COLUMN_CODE, RoleSource, Shape};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::failure::Failure;

use super::stored::{StoredEvent, unescape_string};

/// The cache is searched for every event, so it must stay small.
const MAX_CACHED_SHAPES: usize = 32;

/// Resolves and caches the shapes for one pass over stored events.
pub(super) struct StoredShapes<'a> {
    source: &'a PostgresConfig,
    catalog: Cow<'a, Catalog>,
    /// The tables whose entry in `catalog` this pass has refreshed.
    refreshed: HashSet<TableName>,
    /// Each pair is a shape with the names as they are stored, and the resolved shape.
    cache: Vec<(Shape, Arc<Shape>)>,
}

impl<'a> StoredShapes<'a> {
    pub(super) fn new(source: &'a PostgresConfig, catalog: &'a Catalog) -> Self {
        Self {
            source,
            catalog: Cow::Borrowed(catalog),
            refreshed: HashSet::new(),
            cache: Vec::new(),
        }
    }

    /// Returns the event's shape. If its columns do not match its table in `self.catalog`, this
    /// first refreshes that table from the database, at most once per pass.
    pub(super) async fn look_up(
        &mut self,
        session: &SqlSession,
        stored: &StoredEvent<'_>,
    ) -> Result<Arc<Shape>, Failure> {
        if let Some(shape) = self.cached(stored) {
            return Ok(shape);
        }
        let is_logical_message = stored.table_schema.is_empty();
        if !is_logical_message
            && let Some(config) = self.config_of(stored)
            && !self.catalog.is_current_for(&config, &stored.columns())
            && self.refreshed.insert(TableName::from(&config))
        {
            Box::pin(self.catalog.to_mut().refresh_table(session, self.source, &config)).await?;
        }
        Ok(self.get(stored))
    }

    /// Returns the event's shape according to `self.catalog`, without a query.
    pub(super) fn get(&mut self, stored: &StoredEvent<'_>) -> Arc<Shape> {
        if let Some(shape) = self.cached(stored) {
            return shape;
        }
        // This shape is the cache key, and has only what is stored with the event: the table's name
        // and its columns' names and types. The other fields, such as `receipt_time` and
        // `declarations`, come from the configuration or the catalog, so they stay empty.
        let as_stored = Shape {
            schema: unescape_string(&stored.table_schema),
            table: unescape_string(&stored.table_name),
            columns: stored.columns(),
            roles: [const { RoleSource::Missing }; 5],
            created_at: None,
            receipt_time: None,
            declarations: Vec::new(),
            bindings: ColumnBindings::default(),
        };
        let shape = Arc::new(match self.config_of(stored) {
            Some(config) => {
                let mut shape = self.catalog.shape_of(self.source, &config, &as_stored.columns);
                let table = self.catalog.find(&config);
                shape.bindings.waits_for_gap =
                    table.is_some_and(|table| self.catalog.held.contains(&table.oid));
                shape
            }
            None if as_stored.schema.is_empty() => self.shape_of_former_message(&as_stored),
            // The table is no longer configured, so no role has a column.
            None => as_stored.clone(),
        });
        self.cache.push((as_stored, Arc::clone(&shape)));
        if self.cache.len() > MAX_CACHED_SHAPES {
            self.cache.remove(0);
        }
        shape
    }

    /// Returns the shape of a logical message whose prefix is no longer configured. The message
    /// keeps the settings that its prefix had last. If those are unknown, it waits, because the
    /// default settings could give it another payload or key.
    fn shape_of_former_message(&self, as_stored: &Shape) -> Shape {
        let prefix = &as_stored.table;
        let mut remembered = self.catalog.remembered_messages.iter();
        let Some(config) = remembered.find(|config| config.table == *prefix) else {
            let hold = Some(unknown_prefix_hold(prefix));
            let bindings = ColumnBindings { hold, ..ColumnBindings::default() };
            return Shape { bindings, ..as_stored.clone() };
        };
        let former_order_by = config.order_by.clone();
        let bindings = ColumnBindings { former_order_by, ..ColumnBindings::default() };
        Shape::with_bindings(config, as_stored.columns.clone(), bindings)
    }

    fn cached(&self, stored: &StoredEvent<'_>) -> Option<Arc<Shape>> {
        let (_, shape) = self.cache.iter().rfind(|(as_stored, _)| stored.has_shape(as_stored))?;
        Some(Arc::clone(shape))
    }

    fn config_of(&self, stored: &StoredEvent<'_>) -> Option<TableConfig> {
        self.source
            .table(&unescape_string(&stored.table_schema), &unescape_string(&stored.table_name))
    }
}

/// Explains why the messages of `prefix` wait. An earlier release stores no settings of prefixes.
fn unknown_prefix_hold(prefix: &str) -> ColumnHold {
    ColumnHold {
        column: format!("{prefix}.payload"),
        code: MISSING_COLUMN_CODE,
        message: format!(
            "the logical message prefix `{prefix}` is no longer configured, and an earlier release has not stored its settings"
        ),
        fix: "restore its entry in `source.postgres.messages`, with `mode: wal`; once the relay has started, you can remove it again"
            .to_owned(),
    }
}
