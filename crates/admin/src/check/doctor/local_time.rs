//! Warns, in `pgoutbox check`, of `timestamp` columns that probably hold local time, although the
//! relay reads them as UTC.

use pgoutbox_postgres::preflight::Context;
use pgoutbox_postgres::preflight::partition_key::find_key_column;
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::publication;
use pgoutbox_postgres_replication::quote::{TableName, literal};
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::Finding;
use postgres_protocol::escape::escape_identifier;

const CREATED_AT: &str = "created_at";

pub(super) async fn check(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let Context { config, session, .. } = context;
    let mut findings = Vec::new();
    let catalog = context.catalog().await?;
    for table in &publication::configured_tables(session, &config.source).await? {
        let name = TableName::from(table);
        let Some(table) = catalog.find(table) else { continue };
        for (column, effect) in time_columns(table) {
            if let Some(zone) = local_zone(session, table, column).await? {
                let message = format!(
                    "column `{column}` is a `timestamp` without time zone and is read as UTC, but \
                     the database's time zone is `{zone}`: because it may hold local time, {effect}"
                );
                let fix = time_zone_fix(session, &name, column, &zone).await?;
                findings.push(Finding::warning(format!("table `{name}`"), message).fix(fix));
            }
        }
    }
    Ok(findings)
}

/// Returns the columns that give a row's age, each with the consequence of its uncertain time zone.
fn time_columns(table: &Table) -> Vec<(&str, String)> {
    let resend = "`resend` selects a time range in both zones";
    let retention = "`retention` keeps rows longer than `keep`";
    let created_at = table.resolver.current_name(CREATED_AT);
    let retention_column = table
        .config
        .retention
        .as_ref()
        .map(|config| config.column.as_deref().unwrap_or(created_at));
    match retention_column {
        None => vec![(created_at, resend.to_owned())],
        Some(column) if column == created_at => {
            vec![(created_at, format!("{retention}, and {resend}"))]
        }
        Some(column) => vec![(column, retention.to_owned()), (created_at, resend.to_owned())],
    }
}

/// Returns the time zone in which the application probably writes `column`. Returns `None` if the
/// column is not a `timestamp`, or if that zone's offset from UTC is zero all year.
async fn local_zone(
    session: &SqlSession,
    table: &Table,
    column: &str,
) -> Result<Option<String>, Failure> {
    let Some(zone) = table.local_zone_sql(column) else { return Ok(None) };
    // The zone is compared with UTC in each month, to account for daylight saving time.
    let sql = format!(
        "SELECT zone_name FROM (SELECT {zone}) AS local_zone (zone_name)
         WHERE EXISTS (SELECT FROM generate_series(now(), now() + interval '1 year', '1 month') AS moment
                       WHERE moment AT TIME ZONE zone_name <> moment AT TIME ZONE 'UTC')"
    );
    Ok(session.query_opt("reading the time zone", &sql, &[]).await?.map(|row| row.get(0)))
}

/// Returns the fix: convert the column from the time zone `zone` to `timestamptz`, or write UTC to
/// it.
async fn time_zone_fix(
    session: &SqlSession,
    table: &TableName,
    column: &str,
    zone: &str,
) -> Result<String, Failure> {
    let quoted = escape_identifier(column);
    let alter = format!("ALTER TABLE {} ALTER COLUMN {quoted}", table.sql());
    let write_utc = format!("`{alter} SET DEFAULT (now() AT TIME ZONE 'UTC')`");
    // `find_key_column` returns `Some` if the column is in the partition key of the table or of one
    // of its partitions.
    Ok(match find_key_column(session, table, column).await? {
        Some(_) => {
            format!("the type of a partition key cannot change, so write UTC to it: {write_utc}")
        }
        None => format!(
            "`{alter} TYPE timestamptz USING {quoted} AT TIME ZONE {}` (this rewrites the table \
             under an exclusive lock); or, if the application already writes UTC, {write_utc}",
            literal(zone)
        ),
    })
}
