//! Whether receipts are stored, which tables they do not protect, and what the audit has found.

use crate::config::Origin;
use crate::postgres::audit::{TableSize, omission, postponement};
use crate::postgres::preflight::Context;
use crate::postgres::store::Stored;
use crate::postgres::store::receipts::Findings;
use crate::postgres::store::receipts::schema::{self, ReceiptAccess};
use crate::postgres::table::Catalog;
use crate::primitives::advice::INIT;
use crate::primitives::failure::Failure;
use crate::primitives::unit::counted;
use crate::report::finding::Finding;

const SUBJECT: &str = "receipts";
/// Further tables are only counted.
const MAX_NAMED: usize = 5;
/// Further tables are not measured.
const MAX_MEASURED: usize = 100;

pub(super) async fn ask(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let (session, source) = (context.session, &context.config.source);
    let Some(slot) = source.slot.as_ref().filter(|_| schema::is_wanted(source)) else {
        return Ok(Vec::new());
    };
    if ReceiptAccess::read(session, None).await? != ReceiptAccess::Ready {
        let why = match schema::obstructing_publication(session, source).await? {
            Some(name) => format!(
                "a subscriber of publication `{name}` would stop at the new tables; see `receipts: on`"
            ),
            None => format!("an administrator enables them with `{INIT} --url ADMIN`"),
        };
        return Ok(vec![Finding::ok(SUBJECT, format!("are not stored: {why}"))]);
    }
    // Another check reports an unreadable state.
    let stored = Stored::read(session, slot).await.unwrap_or_default();
    let Some((stored, state)) = stored.as_ref().and_then(|it| Some((it, it.current()?))) else {
        return Ok(Vec::new());
    };
    let status = Findings { session, relay: stored.set() }.status(state).await?;
    if let Some((problem, fix)) = status.problem() {
        return Ok(vec![Finding::warning(SUBJECT, problem).fix(fix)]);
    }
    let Some(summary) = status.summary() else {
        let why = match source.origin {
            Origin::None => {
                "are stored but not audited: with `origin: none`, some rows are not events"
            }
            Origin::Any => "are expected from the relay's next start or reload",
        };
        return Ok(vec![Finding::ok(SUBJECT, why)]);
    };
    let mut omitted = Vec::new();
    for (index, table) in
        Catalog::read(session, source, Vec::new()).await?.tables.values().enumerate()
    {
        // The table may be locked.
        let size =
            if index < MAX_MEASURED { TableSize::read(session, table).await.ok() } else { None };
        omitted
            .extend(omission(state, table, size.as_ref()).or_else(|| postponement(state, table)));
    }
    if omitted.len() > MAX_NAMED {
        let more = omitted.split_off(MAX_NAMED).len() as u64;
        omitted.push(format!("{} not audited either", counted(more, "more table")));
    }
    Ok([summary].into_iter().chain(omitted).map(|message| Finding::ok(SUBJECT, message)).collect())
}
