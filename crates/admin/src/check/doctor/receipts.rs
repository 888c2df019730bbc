//! Reports, for `pgoutbox check`, whether receipts are stored, what the audit has found, and which
//! tables it leaves out.

use pgoutbox_config::Origin;
use pgoutbox_postgres::preflight::Context;
use pgoutbox_postgres_jobs::audit::{omission_reason, postponement_reason};
use pgoutbox_postgres_store::StoredState;
use pgoutbox_postgres_store::receipts::AuditStore;
use pgoutbox_postgres_store::receipts::schema::{self, ReceiptAccess};
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::counted;
use pgoutbox_report::finding::Finding;

const SUBJECT: &str = "receipts";
/// How many unaudited tables are listed by name. Further ones are only counted.
const MAX_LISTED_TABLES: usize = 5;

pub(super) async fn check(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let session = context.session;
    let source = &context.config.source;
    // A relay without a configured slot stores no state, and so no receipts.
    let Some(slot) = &source.slot else { return Ok(Vec::new()) };
    let wants_receipts = schema::is_wanted(source);
    if !wants_receipts {
        return Ok(Vec::new());
    }

    // A failure to read the relay's stored state is ignored here, because another check reports it.
    let stored = StoredState::read(session, slot).await.unwrap_or_default();
    // `current_state` is `None` if an older release, which does not maintain that state, has run
    // since.
    let state = stored.as_ref().and_then(StoredState::current_state);
    // `registry.receipts` is set once the relay has begun to store receipts.
    let expects_receipts = state.is_some_and(|state| state.registry.receipts.is_some());

    // `None` selects the connected role.
    let other_role = None;
    let access = ReceiptAccess::read(session, other_role).await?;
    if expects_receipts && matches!(access, ReceiptAccess::Denied | ReceiptAccess::ReadOnly) {
        let role = &context.settings.user;
        let problem =
            format!("role `{role}` lacks privileges on their tables, so new rows are not audited");
        return Ok(vec![
            Finding::warning(SUBJECT, problem).fix(format!("`{}`", schema::grant_sql(role))),
        ]);
    }
    if access != ReceiptAccess::Ready {
        // A publication such as one `FOR ALL TABLES` would include the receipt tables, and break a
        // subscriber that lacks them. `pgoutbox init` then creates those tables only with
        // `receipts: on`.
        let why = match schema::obstructing_publication(session, source).await? {
            Some(name) => format!(
                "a subscriber of publication `{name}` would stop at the new tables; see `receipts: on`"
            ),
            None => format!("an administrator enables them with `{INIT} --url ADMIN`"),
        };
        return Ok(vec![Finding::ok(SUBJECT, format!("are not stored: {why}"))]);
    }

    let (Some(stored), Some(state)) = (&stored, state) else {
        return Ok(Vec::new());
    };
    // Receipts are stored under the name of the set of shards, or of the slot without a set.
    let status = AuditStore { session, relay: stored.set_name() }.status(state).await?;
    if let Some(advice) = status.unaccounted_rows_advice() {
        return Ok(vec![Finding::from_advice(SUBJECT, advice)]);
    }
    let Some(summary) = status.summary() else {
        // There is no summary while nothing is audited. With `origin: none`, the relay skips the
        // rows that logical replication has written. The audit could not tell those from
        // lost events, so it does not run.
        let why = match source.origin {
            Origin::None => {
                "are stored but not audited: with `origin: none`, some rows are not events"
            }
            Origin::Any => "are expected from the relay's next start or reload",
        };
        return Ok(vec![Finding::ok(SUBJECT, why)]);
    };

    let catalog = context.catalog().await?;
    let tables = catalog.tables.values();
    let mut omitted: Vec<_> = tables
        .filter_map(|table| {
            omission_reason(state, table).or_else(|| postponement_reason(state, table))
        })
        .collect();
    if omitted.len() > MAX_LISTED_TABLES {
        let more = omitted.split_off(MAX_LISTED_TABLES).len() as u64;
        omitted.push(format!("{} not audited either", counted(more, "more table")));
    }
    let messages = [summary].into_iter().chain(status.exemption_summary()).chain(omitted);
    Ok(messages.map(|message| Finding::ok(SUBJECT, message)).collect())
}
