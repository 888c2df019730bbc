//! Samples the rows of PostgreSQL's outbox tables, for `pgoutbox check`.
//!
//! The sample shows which destinations the routes' templates produce, and provides rows to validate
//! against the routes' schemas. Each part is read only if the routes need it, and is limited in
//! size and time.

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::{RouteConfig, SinkConfig};
use pgoutbox_outbox::{Column, OutboxEvent, Role, RoleSource, Shape, Transaction, Tuple, Value};
use pgoutbox_postgres::preflight::Context;
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::publication;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_table::page::{PageLimits, PageQuery, select_rows_sql};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_routing::{Destination, RouteIndex, Routed, RoutedEvent, Router};
use postgres_protocol::escape::escape_identifier;

use super::key_order::split_key_warnings;
use super::{RowSample, with_timeout};

/// How many rows of each table are scanned for destinations, in no particular order.
const MAX_SCANNED_ROWS: usize = 10_000;

/// How many distinct combinations of routing values are routed for each table.
const MAX_DISTINCT_ROWS: usize = 1_000;

/// Limits the reading of the tables' columns, and separately the search for destinations.
const TIMEOUT: Duration = Duration::from_secs(10);

/// How many recent rows of each table are validated against the schemas.
const MAX_RECENT_ROWS: usize = 100;
/// The most bytes of recent rows that are read from each table.
const MAX_RECENT_BYTES: usize = 16 << 20;
/// How many tables the recent rows are read from.
const MAX_RECENT_TABLES: usize = 10;

pub(super) async fn sample(context: &Context<'_>) -> RowSample {
    let config = context.config;
    let mut sample = RowSample::default();
    // The tables' shapes only refine the warnings about routes that split an ordering key. So the
    // routes are first checked without shapes, which are read only if that gives a warning.
    let known_shapes = &[];
    let has_order_warnings = !split_key_warnings(&config.to_generic(), known_shapes).is_empty();
    // Only the management API shows whether a RabbitMQ exchange can split a key too.
    let inspects_exchanges = config.sinks.iter().any(
        |(_, sink)| matches!(sink, SinkConfig::RabbitMq(rabbitmq) if rabbitmq.management.is_some()),
    );
    if has_order_warnings || inspects_exchanges {
        sample.shapes = with_timeout(TIMEOUT, read_shapes(context)).await.unwrap_or_default();
    }
    if config.routes.iter().any(|route| route.target.depends_on_events()) {
        match with_timeout(TIMEOUT, sample_destinations(context)).await {
            Ok(found) => sample.destinations = found,
            Err(failure) => sample.failure = Some(failure),
        }
    }
    if config.routes.iter().any(RouteConfig::has_schemas) {
        sample.recent = Some(read_recent_rows(context).await);
    }
    sample
}

/// Reads the newest rows of each table, or arbitrary ones if no index makes the newest quick to
/// find.
async fn read_recent_rows(context: &Context<'_>) -> Result<Vec<OutboxEvent>, Failure> {
    let session = context.session;
    let source = &context.config.source;
    let tables = context.catalog().await?.readable_tables(source)?;
    let mut events = Vec::new();
    for table in tables.iter().take(MAX_RECENT_TABLES) {
        let read = async |order_by: String| {
            // `PageQuery` needs a distinct number for each row. A random number below 10^15 is
            // practically unique, whereas numbering the rows in order would sort the whole table.
            let sort_key = "(random() * 1e15)::bigint";
            // The sampled rows need no identifier, because they are never looked up again.
            let row_identity = None;
            let rows = format!(
                "{} {order_by} LIMIT {MAX_RECENT_ROWS}",
                select_rows_sql(table, sort_key, row_identity)
            );
            let limits = PageLimits {
                rows: MAX_RECENT_ROWS,
                bytes: MAX_RECENT_BYTES,
                max_event_bytes: source.limits.max_event_size,
            };
            let statement_limits = Limits::PAGE.with_statement(Duration::from_secs(2));
            // `None` skips the check for a server restart, which cannot harm a sample.
            let server_run = None;
            PageQuery { statement_limits, is_for_delivery: false, ..PageQuery::new(rows) }
                .read(session, table, server_run, limits)
                .await
        };

        // The newest rows are found by the order column, or else by the creation time. Without
        // either, the age of the writing transaction is used, negated so that the youngest has the
        // highest value.
        let column = table.order_sql().or_else(|| table.created_at_sql());
        let newest_first = format!("ORDER BY {} DESC", column.as_deref().unwrap_or("-age(xmin)"));
        let page = match read(newest_first).await {
            Ok(page) => page,
            // The sort may have timed out, so retry without it.
            Err(_) => read(String::new()).await?,
        };
        events.extend(page.rows.into_iter().map(|row| row.event));
    }
    Ok(events)
}

/// Reads the columns and roles of each outbox table.
async fn read_shapes(context: &Context<'_>) -> Result<Vec<Shape>, Failure> {
    let Context { config, session, .. } = context;
    let mut shapes = Vec::new();
    let tables = publication::configured_tables(session, &config.source).await?;
    let catalog = context.catalog().await?;
    for table in &tables {
        shapes.push(catalog.declared_shape(table));
    }
    Ok(shapes)
}

/// Returns the destinations that the sampled rows would go to, each with the route that selects it.
async fn sample_destinations(
    context: &Context<'_>,
) -> Result<Vec<(RouteIndex, Destination)>, Failure> {
    let Context { config, session, .. } = context;
    let mut router = Router::new(config);
    let mut destinations = Vec::new();
    let tables = publication::configured_tables(session, &config.source).await?;
    let catalog = context.catalog().await?;
    for table in &tables {
        let shape = Arc::new(catalog.declared_shape(table));
        shape.check_required_roles(table)?;
        let limit_clause = format!("LIMIT {MAX_SCANNED_ROWS}");
        let name = TableName::from(table);
        let events = route_rows(session, &mut router, &shape, &name, &limit_clause).await?;
        destinations.extend(events.into_iter().map(|it| (it.route, it.destination)));
    }
    Ok(destinations)
}

/// Routes one dummy event for each distinct combination of the column values that decide the
/// destination, and returns the deliverable events. `limit_clause` limits how many rows of `table`
/// are scanned.
async fn route_rows(
    session: &SqlSession,
    router: &mut Router,
    shape: &Arc<Shape>,
    table: &TableName,
    limit_clause: &str,
) -> Result<Vec<RoutedEvent>, Failure> {
    let sql = distinct_rows_sql(shape, &router.destination_columns(shape), table, limit_clause);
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

/// Builds the query for the distinct combinations of `routing_columns`. It returns constants for
/// all other columns.
fn distinct_rows_sql(
    shape: &Shape,
    routing_columns: &[String],
    table: &TableName,
    limit_clause: &str,
) -> String {
    let text = |(index, column): (usize, &Column)| match &column.name {
        name if routing_columns.contains(name) => format!("{}::text", escape_identifier(name)),
        // The router rejects an event without an ID, so a dummy ID is selected.
        _ if shape.role(Role::Id) == &RoleSource::Column(index) => "'check'".to_owned(),
        _ => "NULL".to_owned(),
    };
    let texts: Vec<String> = shape.columns.iter().enumerate().map(text).collect();
    format!(
        "SELECT DISTINCT {} FROM (SELECT * FROM {} {limit_clause}) AS seen LIMIT {MAX_DISTINCT_ROWS}",
        texts.join(", "),
        table.sql()
    )
}
