//! Runs the PostgreSQL checks that `pgoutbox check` adds to the preflight of `run`. They look for problems that do not keep
//! a relay from starting, and that would often come to light only during an outage.
//!
//! Each check has a timeout. One that fails or times out becomes a warning, and the others still run.

mod role;
mod wal;
mod outage;
mod spill;
mod failover;
mod table;
mod unread;
mod left_behind;
mod clock;
mod origin;
mod partition_key;
mod local_time;
mod default_partition;
mod cleaning;
mod other_status;
mod receipts;
mod schedule;

use std::time::Duration;

use super::within;
use crate::postgres::client::{HasSqlState as _, Limits, SqlState};
use crate::postgres::preflight::{Context, polling};
use crate::postgres::replication::slot::SlotInfo;
use crate::postgres::replication::{Connection, Identity};
use crate::primitives::failure::Failure;
use crate::report::finding::Finding;
use crate::report::finding::Remedy;

const PATIENCE: Duration = Duration::from_secs(5);

/// Runs the checks for a relay that reads the WAL. `slot` is the configured slot, if it exists.
pub(super) async fn ask(context: &Context<'_>, slot: Option<&SlotInfo>) -> Vec<Finding> {
    let mut findings = vec![replication_connection(context).await];
    let limits = Limits::INHERITED.with_statement(PATIENCE);
    if let Err(failure) = context.session.set_limits("setting the statement timeout", limits).await
    {
        // The message reads "is not checked".
        findings.push(Finding::not_checked("server", "is", &failure));
        return findings;
    }

    collect(&mut findings, "role", role::ask(context)).await;
    collect(&mut findings, "retention of WAL", wal::retention(context, slot)).await;
    collect(&mut findings, "volume of WAL", wal::volume(context)).await;
    collect(&mut findings, "outage settings", outage::ask(context)).await;
    collect(&mut findings, "decoding", spill::ask(context)).await;
    collect(&mut findings, "failover", failover::ask(context, slot)).await;
    collect(&mut findings, "tables", table::ask(context)).await;
    collect(&mut findings, "other tables", unread::ask(context)).await;
    // This checks that the relay may set the status columns.
    collect(&mut findings, "marks", polling::marks(context)).await;
    collect(&mut findings, "partitioning", partition_key::ask(context)).await;
    collect(&mut findings, "other slots", left_behind::ask(context)).await;
    collect(&mut findings, "clock", clock::ask(context)).await;
    findings
}

/// Runs those checks of WAL mode that also apply to a polling relay, which has no slot.
pub(super) async fn without_slot(context: &Context<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    collect(&mut findings, "failover", failover::ask(context, None)).await;
    collect(&mut findings, "other slots", left_behind::ask(context)).await;
    findings
}

/// Runs the remaining checks, which are the same in both source modes.
pub(super) async fn in_any_mode(context: &Context<'_>) -> Vec<Finding> {
    let mut findings = Vec::from_iter(origin::ignored(&context.config.source));
    collect(&mut findings, "time zone", local_time::ask(context)).await;
    collect(&mut findings, "cleaning", cleaning::ask(context)).await;
    collect(&mut findings, "status values", other_status::ask(context)).await;
    collect(&mut findings, "receipts", receipts::ask(context)).await;
    collect(&mut findings, "schedule", schedule::ask(context)).await;
    findings
}

/// Checks that the role may replicate by opening a replication connection. Reading `rolreplication` would not suffice,
/// because it is not the only way to have that privilege.
pub async fn replication_connection(context: &Context<'_>) -> Finding {
    let settings = context.settings.clone();
    let timeout = context.config.source.wal_sender_timeout;
    let subject = "replication connection";

    // Pgpool-II would pass the test below, but cannot forward the replication stream. Only it answers this command.
    let is_pgpool = context
        .session
        .texts("checking for Pgpool-II", Limits::INHERITED, "SHOW pool_version")
        .await
        .is_ok();
    if is_pgpool {
        let pooler_failure = settings.is_pooler();
        return Finding::from_failure(subject, &pooler_failure);
    }

    // This needs no timeout of its own, because it takes at most a few times the connection's timeout.
    let connecting = tokio::task::spawn_blocking(move || {
        Connection::connect(&settings, "pgoutbox check", timeout)?.identify()
    });
    match connecting.await {
        Ok(Ok(Identity { system_identifier, timeline, .. })) => {
            Finding::ok(subject, format!("system {system_identifier}, timeline {timeline}"))
        }
        Ok(Err(failure)) if failure.is(SqlState::INSUFFICIENT_PRIVILEGE) => {
            let remedy = Remedy::GrantReplication(context.settings.user.clone());
            Finding::from_failure(subject, &failure).remedy(remedy)
        }
        Ok(Err(failure)) => Finding::from_failure(subject, &failure),
        Err(error) => Finding::error(subject, format!("check was aborted: {error}")),
    }
}

/// Runs `check` and appends its findings. If it fails or times out, appends a warning that `subject` is not checked.
async fn collect(
    findings: &mut Vec<Finding>,
    subject: &str,
    check: impl Future<Output = Result<Vec<Finding>, Failure>>,
) {
    match within(PATIENCE, check).await {
        Ok(found) => findings.extend(found),
        Err(failure) => findings.push(Finding::not_checked(subject, "is", &failure)),
    }
}
