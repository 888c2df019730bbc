//! Where the rows that the outbox tables hold now would go.

use std::sync::Arc;
use std::time::Duration;

use postgres_protocol::escape::escape_identifier;

use super::scatter::scatters;
use super::{RowSample, within};
use crate::config::{Config, PostgresConfig, RouteConfig};
use crate::outbox::{Column, OutboxEvent, Role, RoleSource, Shape, Transaction, Tuple, Value};
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::replication::publication;
use crate::postgres::replication::quote::TableName;
use crate::postgres::table::Catalog;
use crate::postgres::table::page::{PageLimits, PageQuery, select};
use crate::primitives::failure::Failure;
use crate::routing::{Destination, RouteIndex, Routed, RoutedEvent, Router};

/// Rows of each table that are looked at, in whatever order they lie.
const MAX_ROWS: usize = 10_000;

/// Different rows of each table that are routed.
const MAX_DIFFERENT: usize = 1_000;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Rows that the schemas are tried on, from each of at most so many tables.
const RECENT_ROWS: usize = 100;
const RECENT_TABLES: usize = 10;

pub(super) async fn sample(config: &Config<PostgresConfig>, session: &SqlSession) -> RowSample {
    let mut sample = RowSample::default();
    if !scatters(&config.generic(), &[]).is_empty() {
        sample.shapes = within(TIMEOUT, shapes(config, session)).await.unwrap_or_default();
    }
    if config.routes.iter().any(|route| route.target.depends_on_events()) {
        match within(TIMEOUT, destinations(config, session)).await {
            Ok(found) => sample.destinations = found,
            Err(failure) => sample.failure = Some(failure),
        }
    }
    if config.routes.iter().any(RouteConfig::has_schemas) {
        sample.recent = Some(recent(&config.source, session).await);
    }
    sample
}

/// The newest rows of each table, or arbitrary ones if no index makes them quick to find.
async fn recent(
    source: &PostgresConfig,
    session: &SqlSession,
) -> Result<Vec<OutboxEvent>, Failure> {
    let tables = Catalog::read(session, source, Vec::new()).await?.readable(source)?;
    let mut events = Vec::new();
    for table in tables.iter().take(RECENT_TABLES) {
        let read = async |order: String| {
            // The page needs distinct places, and numbering the rows would sort the whole table.
            let rows = format!(
                "{} {order} LIMIT {RECENT_ROWS}",
                select(table, "(random() * 1e15)::bigint", None)
            );
            let limits = PageLimits {
                rows: RECENT_ROWS,
                bytes: 16 << 20,
                event: source.limits.max_event_size,
            };
            let statement_limits = Limits::PAGE.with_statement(Duration::from_secs(2));
            PageQuery { statement_limits, ..PageQuery::new(rows) }
                .read(session, table, None, limits)
                .await
        };
        let column = table.order_sql().or_else(|| table.created_at_sql());
        let page = match read(format!(
            "ORDER BY {} DESC",
            column.as_deref().unwrap_or("-age(xmin)")
        ))
        .await
        {
            Ok(page) => page,
            Err(_) => read(String::new()).await?,
        };
        events.extend(page.rows.into_iter().map(|row| row.event));
    }
    Ok(events)
}

/// The columns and roles of each outbox table.
async fn shapes(
    config: &Config<PostgresConfig>,
    session: &SqlSession,
) -> Result<Vec<Shape>, Failure> {
    let mut shapes = Vec::new();
    let tables = publication::tables(session, &config.source).await?;
    let catalog = Catalog::read(session, &config.source, Vec::new()).await?;
    for table in &tables {
        shapes.push(Shape::of(table, catalog.declared_columns(table)));
    }
    Ok(shapes)
}

/// The destinations, each with its route.
async fn destinations(
    config: &Config<PostgresConfig>,
    session: &SqlSession,
) -> Result<Vec<(RouteIndex, Destination)>, Failure> {
    let mut router = Router::new(config);
    let mut destinations = Vec::new();
    let tables = publication::tables(session, &config.source).await?;
    let catalog = Catalog::read(session, &config.source, Vec::new()).await?;
    for table in &tables {
        let columns = catalog.declared_columns(table);
        let shape = Arc::new(Shape::resolve(table, columns)?);
        let rest = format!("LIMIT {MAX_ROWS}");
        let name = TableName::from(table);
        let events = route_rows(session, &mut router, &shape, &name, &rest).await?;
        destinations.extend(events.into_iter().map(|it| (it.route, it.destination)));
    }
    Ok(destinations)
}

/// One event for each combination of the values that decide the destination.
async fn route_rows(
    session: &SqlSession,
    router: &mut Router,
    shape: &Arc<Shape>,
    table: &TableName,
    rest: &str,
) -> Result<Vec<RoutedEvent>, Failure> {
    let sql = different(shape, &router.deciding_columns(shape), table, rest);
    let mut events = Vec::new();
    for row in session.query(&format!("reading rows of `{table}`"), &sql, &[]).await? {
        let text = |index| row.get::<_, Option<&str>>(index).map(str::as_bytes);
        let values = (0..row.len()).map(|index| text(index).map_or(Value::Null, Value::Text));
        let event = OutboxEvent { shape: Arc::clone(shape), tuple: Tuple::from_values(values) };
        if let Routed::Deliver(event) = router.route(event, &Transaction::default()) {
            events.push(event);
        }
    }
    Ok(events)
}

/// The query for rows that differ in the columns that decide, all others being NULL.
fn different(shape: &Shape, deciding: &[String], table: &TableName, rest: &str) -> String {
    let text = |(index, column): (usize, &Column)| match &column.name {
        name if deciding.contains(name) => format!("{}::text", escape_identifier(name)),
        // A row without an id is no event.
        _ if shape.role(Role::Id) == &RoleSource::Column(index) => "'check'".to_owned(),
        _ => "NULL".to_owned(),
    };
    let texts: Vec<String> = shape.columns.iter().enumerate().map(text).collect();
    format!(
        "SELECT DISTINCT {} FROM (SELECT * FROM {} {rest}) AS seen LIMIT {MAX_DIFFERENT}",
        texts.join(", "),
        table.sql()
    )
}
