//! The routes bound to each shape of row.
//!
//! Binding is expensive with many routes, so tables with the same layout share the result. A shape keeps its plan for as
//! long as anything else refers to it.

use std::sync::Arc;

use foldhash::HashMap;

use crate::config::{RouteConfig, SourceConfig};
use crate::outbox::{Column, Declaration, RoleSource, Shape, types};
use crate::routing::RouteIndex;
use crate::routing::ordering::Ordering;
use crate::routing::route::Route;
use crate::routing::routes::Routes;
use crate::routing::row::table_name;

/// Unused plans that are tolerated in addition to one for each plan in use.
const SLACK: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Plans {
    /// By the address of their shape.
    tables: HashMap<usize, TablePlan>,
    /// Indexes into `routes`.
    layouts: HashMap<Layout, usize>,
    routes: Vec<Routes>,
    /// The number of `tables` at which unused ones are evicted.
    limit: usize,
}

/// What routing needs for rows of one shape.
pub(super) struct Plan<'a> {
    pub(super) routes: &'a mut Routes,
    pub(super) ordering: &'a Ordering,
    /// The [`types::DEFECT`] column.
    pub(super) defect: Option<usize>,
}

#[derive(Debug)]
struct TablePlan {
    /// Held, so that no other shape can have its address.
    shape: Arc<Shape>,
    routes: usize,
    ordering: Ordering,
    defect: Option<usize>,
}

/// Everything that bound routes depend on.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Layout {
    columns: Vec<Column>,
    declarations: Vec<Declaration>,
    roles: [RoleSource; 5],
    /// The routes that accept the table.
    routes: Vec<RouteIndex>,
}

impl Plans {
    pub(super) fn of(
        &mut self,
        shape: &Arc<Shape>,
        routes: &[RouteConfig],
        source: &SourceConfig,
    ) -> Plan<'_> {
        if self.tables.len() >= self.limit {
            self.evict();
        }
        let table = self.tables.entry(Arc::as_ptr(shape).addr()).or_insert_with(|| {
            let (layout, accepting) = Layout::of(shape, routes);
            let routes = *self.layouts.entry(layout).or_insert_with(|| {
                let bound =
                    accepting.iter().map(|(index, route)| Route::bind(*index, route, shape));
                self.routes.push(Routes::new(bound.collect()));
                self.routes.len() - 1
            });
            let config = source.kind(&shape.schema, &shape.table);
            TablePlan {
                shape: Arc::clone(shape),
                routes,
                ordering: Ordering::new(shape, config.map_or(&[][..], |it| &it.order_by)),
                defect: shape.column_of_type(types::DEFECT),
            }
        });
        #[expect(clippy::indexing_slicing, reason = "`routes` shrinks only when `tables` is empty")]
        let routes = &mut self.routes[table.routes];
        Plan { routes, ordering: &table.ordering, defect: table.defect }
    }

    fn evict(&mut self) {
        self.tables.retain(|_, plan| Arc::strong_count(&plan.shape) > 1);
        self.limit = 2 * self.tables.len() + SLACK;
        if self.routes.len() > self.limit {
            *self = Self { limit: self.limit, ..Self::default() };
        }
    }
}

impl Layout {
    fn of<'r>(
        shape: &Shape,
        routes: &'r [RouteConfig],
    ) -> (Self, Vec<(RouteIndex, &'r RouteConfig)>) {
        let name = table_name(shape);
        let routes = (0..u16::MAX).map(RouteIndex).zip(routes);
        let accepting: Vec<_> = routes.filter(|(_, route)| route.takes_table(&name)).collect();
        // Only converters use declarations.
        let is_declared = accepting.iter().any(|(_, route)| route.message.converters.is_used());
        let layout = Self {
            columns: shape.columns.clone(),
            declarations: if is_declared { shape.declarations.clone() } else { Vec::new() },
            roles: shape.roles.clone(),
            routes: accepting.iter().map(|(index, _)| *index).collect(),
        };
        (layout, accepting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, TableConfig};

    fn shape(table: usize, extra: &str) -> Arc<Shape> {
        let config = TableConfig { table: format!("outbox_{table}"), ..TableConfig::default() };
        let column = |name: &str| Column { name: name.to_owned(), type_oid: types::TEXT };
        Arc::new(Shape::of(&config, vec![column("id"), column("payload"), column(extra)]))
    }

    fn plan_all(plans: &mut Plans, shapes: impl IntoIterator<Item = Arc<Shape>>) {
        let config = Config::parse("source: {postgres: {url: x}}", None, &|_| None).unwrap();
        for shape in shapes {
            plans.of(&shape, &config.routes, &config.source);
        }
    }

    #[test]
    fn a_thousand_tables_keep_their_plans_and_share_their_routes() {
        let shapes: Vec<_> = (0..1000).map(|table| shape(table, "extra")).collect();
        let mut plans = Plans::default();
        plan_all(&mut plans, shapes.iter().cloned());
        assert_eq!((plans.tables.len(), plans.routes.len()), (1000, 1));
    }

    #[test]
    fn plans_of_unused_shapes_are_evicted() {
        let mut plans = Plans::default();
        plan_all(&mut plans, (0..1000).map(|number| shape(0, &format!("extra_{number}"))));
        assert!(plans.tables.len() <= 3 * SLACK && plans.routes.len() <= 3 * SLACK);
    }
}
