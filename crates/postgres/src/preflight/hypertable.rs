//! Finds, for `init` and `check`, the TimescaleDB hypertables at whose next chunk a relay in WAL
//! mode would halt.
//!
//! A relay's start does not check this, because it can deliver until that chunk exists.

use pgoutbox_postgres_replication::publication::UncoveredHypertable;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::Finding;

use super::Context;

/// Returns an error for each configured hypertable whose future chunks are not published.
#[boxed]
pub async fn check(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let errors = errors_by_table(context).await?;
    Ok(errors.into_iter().map(|(_, error)| error).collect())
}

/// Like [`check`], but returns each error with its table.
#[boxed]
pub async fn errors_by_table(context: &Context<'_>) -> Result<Vec<(TableName, Finding)>, Failure> {
    let source = &context.config.source;
    let publication = &source.publication;
    let mut errors = Vec::new();
    for hypertable in UncoveredHypertable::all(context.session, publication).await? {
        let name = &hypertable.name;
        if source.table(&name.schema, &name.table).is_none() {
            continue;
        }
        let message = format!(
            "is a TimescaleDB hypertable, and publication `{publication}` would lack its future \
             chunks, so the relay would halt at each new one"
        );
        let error = Finding::error(format!("table `{name}`"), message).fix(hypertable.fix(source));
        errors.push((hypertable.name, error));
    }
    Ok(errors)
}
