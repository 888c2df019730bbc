//! Rows whose status is neither `unsent` nor `sent`.

use std::time::Duration;

use tokio::time::Instant;

use crate::postgres::preflight::Context;
use crate::postgres::store::Stored;
use crate::postgres::table::{Catalog, OtherStatus};
use crate::primitives::failure::Failure;
use crate::report::finding::Finding;

/// Each table takes a scan, and none is started after this time.
const BUDGET: Duration = Duration::from_secs(1);

pub(super) async fn ask(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let session = context.session;
    let source = &context.config.source;
    if source.kinds().all(|table| table.mark.is_none()) {
        return Ok(Vec::new());
    }
    let catalog = Catalog::read(session, source, Vec::new()).await?;
    let began = Instant::now();
    // Another check reports an unreadable state.
    let relays = Stored::all(session).await.unwrap_or_default();
    let mut findings = Vec::new();
    for table in catalog.tables.values().take_while(|_| began.elapsed() < BUDGET) {
        let Some(other) = OtherStatus::of(table).filter(|_| table.may_select()) else { continue };
        let other =
            other.with_reset(relays.iter().filter_map(|it| it.current()?.reset_rows(table)));
        if let Some(rows) = other.describe(session).await? {
            let message = format!("has {rows}; they may be undelivered, so retention keeps them");
            let subject = format!("table `{}`", table.name);
            findings.push(Finding::warning(subject, message).fix(other.fix(source.mode)));
        }
    }
    Ok(findings)
}
