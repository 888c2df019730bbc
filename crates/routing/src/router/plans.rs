//! Caches the router's plan for each shape.
//!
//! Binding is expensive with many routes, so tables with the same [`Layout`] share their bound
//! routes. The cache is kept small by evicting the plans of shapes that nothing else refers to any
//! more.

use std::sync::Arc;

use foldhash::HashMap;
use pgoutbox_config::{RouteConfig, SourceConfig};
use pgoutbox_outbox::{Binding, Column, Declaration, RoleSource, Shape, types};

use crate::RouteIndex;
use crate::ordering::KeyExtractor;
use crate::route::Route;
use crate::routes::Routes;
use crate::row::table_name;

/// The cache may grow to twice the number of plans in use, plus this many, before the next
/// eviction.
const SPARE_PLANS: usize = 64;

#[derive(Debug, Default)]
pub(super) struct PlanCache {
    /// The plans, by the memory address of their shape.
    tables: HashMap<usize, TablePlan>,
    /// For each layout, the index of its entry in `routes`.
    layouts: HashMap<Layout, usize>,
    /// The bound routes of each layout.
    routes: Vec<Routes>,
    /// The number of entries in `tables` at which unused plans are evicted.
    eviction_threshold: usize,
}

/// What routing needs for rows of one shape.
pub(super) struct Plan<'a> {
    pub(super) routes: &'a mut Routes,
    pub(super) ordering: &'a KeyExtractor,
    /// The index of the column in which the source reports a malformed row, if the shape has one.
    pub(super) defect_column: Option<usize>,
}

/// The cache entry from which a [`Plan`] is borrowed.
#[derive(Debug)]
struct TablePlan {
    /// Keeps the shape alive, so that no other shape can reuse its address while that is a key of
    /// the cache.
    shape: Arc<Shape>,
    /// An index into `PlanCache::routes`.
    routes_index: usize,
    ordering: KeyExtractor,
    defect_column: Option<usize>,
}

/// Everything that bound routes depend on. The table's name is not part of it.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Layout {
    columns: Vec<Column>,
    /// The bindings of the configured names whose columns have been renamed or dropped.
    bound_names: Vec<(String, Binding)>,
    /// This list is left empty if no route needs declarations, so that tables that differ only in
    /// their declarations still share their bound routes.
    declarations: Vec<Declaration>,
    /// Where the value of each of the five roles comes from, such as a column or a configured
    /// literal.
    roles: [RoleSource; 5],
    /// The routes that accept the table.
    routes: Vec<RouteIndex>,
}

impl PlanCache {
    /// Returns the plan for `shape`, and creates it if it is not cached.
    pub(super) fn get_or_bind(
        &mut self,
        shape: &Arc<Shape>,
        routes: &[RouteConfig],
        source: &SourceConfig,
    ) -> Plan<'_> {
        if self.tables.len() >= self.eviction_threshold {
            self.evict();
        }

        let table = self.tables.entry(Arc::as_ptr(shape).addr()).or_insert_with(|| {
            let (layout, table_routes) = Layout::for_shape(shape, routes);
            let routes_index = *self.layouts.entry(layout).or_insert_with(|| {
                let bound =
                    table_routes.iter().map(|(index, route)| Route::bind(*index, route, shape));
                self.routes.push(Routes::new(bound.collect()));
                self.routes.len() - 1
            });
            let table_config = source.table_config(&shape.schema, &shape.table);
            // An empty list selects the default ordering key, which is the aggregate type and ID.
            let order_by =
                table_config.map_or(&shape.bindings.former_order_by, |table| &table.order_by);
            TablePlan {
                shape: Arc::clone(shape),
                routes_index,
                ordering: KeyExtractor::new(shape, order_by),
                defect_column: shape.column_of_type(types::DEFECT),
            }
        });

        #[expect(clippy::indexing_slicing, reason = "`routes` shrinks only when `tables` is empty")]
        let routes = &mut self.routes[table.routes_index];
        Plan { routes, ordering: &table.ordering, defect_column: table.defect_column }
    }

    /// Removes the plans of the shapes that only this cache still refers to, and sets the next
    /// threshold.
    fn evict(&mut self) {
        self.tables.retain(|_, plan| Arc::strong_count(&plan.shape) > 1);
        self.eviction_threshold = 2 * self.tables.len() + SPARE_PLANS;
        // Plans refer to bound routes by index, so those cannot be removed singly. If there are too
        // many, start over.
        if self.routes.len() > self.eviction_threshold {
            *self = Self { eviction_threshold: self.eviction_threshold, ..Self::default() };
        }
    }
}

impl Layout {
    /// Returns the layout of `shape`, and those of `routes` that accept its table, each with its
    /// index.
    fn for_shape<'r>(
        shape: &Shape,
        routes: &'r [RouteConfig],
    ) -> (Self, Vec<(RouteIndex, &'r RouteConfig)>) {
        let name = table_name(shape);
        // The range excludes `u16::MAX`, which is reserved as the route index of dead letters.
        let routes = (0..u16::MAX).map(RouteIndex).zip(routes);
        let table_routes: Vec<_> = routes.filter(|(_, route)| route.matches_table(&name)).collect();
        // Only a route with a converter reads the declarations.
        let needs_declarations =
            table_routes.iter().any(|(_, route)| route.message.converters.is_used());
        let layout = Self {
            columns: shape.columns.clone(),
            bound_names: shape.bindings.names.clone(),
            declarations: if needs_declarations { shape.declarations.clone() } else { Vec::new() },
            roles: shape.roles.clone(),
            routes: table_routes.iter().map(|(index, _)| *index).collect(),
        };
        (layout, table_routes)
    }
}

#[cfg(test)]
mod tests {
    use pgoutbox_config::{Config, TableConfig};

    use super::*;

    /// Returns the shape of the table `outbox_{table_number}`, with the columns `id`, `payload` and
    /// `extra_column`.
    fn shape(table_number: usize, extra_column: &str) -> Arc<Shape> {
        let config =
            TableConfig { table: format!("outbox_{table_number}"), ..TableConfig::default() };
        let column = |name: &str| Column { name: name.to_owned(), type_oid: types::TEXT };
        Arc::new(Shape::resolve_lenient(
            &config,
            vec![column("id"), column("payload"), column(extra_column)],
        ))
    }

    /// Requests a plan for each of `shapes`, under a minimal configuration that has only the
    /// default route.
    fn plan_all(plans: &mut PlanCache, shapes: impl IntoIterator<Item = Arc<Shape>>) {
        let no_env = |_: &str| None;
        let config =
            Config::parse("source: {postgres: {url: x}}", /* file */ None, &no_env).unwrap();
        for shape in shapes {
            plans.get_or_bind(&shape, &config.routes, &config.source);
        }
    }

    #[test]
    fn a_thousand_tables_keep_their_plans_and_share_their_routes() {
        let shapes: Vec<_> = (0..1000).map(|table| shape(table, "extra")).collect();
        let mut plans = PlanCache::default();
        plan_all(&mut plans, shapes.iter().cloned());
        assert_eq!((plans.tables.len(), plans.routes.len()), (1000, 1));
    }

    #[test]
    fn plans_of_unused_shapes_are_evicted() {
        let mut plans = PlanCache::default();
        // Each shape has a different layout, and is dropped after use. The bound is generous, but
        // far below 1,000.
        plan_all(&mut plans, (0..1000).map(|number| shape(0, &format!("extra_{number}"))));
        assert!(plans.tables.len() <= 3 * SPARE_PLANS && plans.routes.len() <= 3 * SPARE_PLANS);
    }
}
