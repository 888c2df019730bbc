//! What `check` asks beyond the preflight of `run`: nothing here keeps a relay from starting, but
//! much of it would otherwise come to light only on the day of an outage.
//!
//! A question that fails is a warning of its own, and the others are asked all the same; each is
//! bounded in time.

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

/// How long one question may take.
const PATIENCE: Duration = Duration::from_secs(5);

/// Asks everything; `slot` is the configured one, where it exists.
pub(super) async fn ask(context: &Context<'_>, slot: Option<&SlotInfo>) -> Vec<Finding> {
    let mut findings = vec![replication_connection(context).await];
    let limits = Limits::INHERITED.with_statement(PATIENCE);
    if let Err(failure) = context.session.set_limits("setting the statement timeout", limits).await
    {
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
    collect(&mut findings, "marks", polling::marks(context)).await;
    collect(&mut findings, "partitioning", partition_key::ask(context)).await;
    collect(&mut findings, "other slots", left_behind::ask(context)).await;
    collect(&mut findings, "clock", clock::ask(context)).await;
    findings
}

/// The questions that also apply to a relay without a slot.
pub(super) async fn without_slot(context: &Context<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    collect(&mut findings, "failover", failover::ask(context, None)).await;
    collect(&mut findings, "other slots", left_behind::ask(context)).await;
    findings
}

/// The checks that run in both source modes.
pub(super) async fn in_any_mode(context: &Context<'_>) -> Vec<Finding> {
    let mut findings = Vec::from_iter(origin::ignored(&context.config.source));
    collect(&mut findings, "time zone", local_time::ask(context)).await;
    collect(&mut findings, "cleaning", cleaning::ask(context)).await;
    collect(&mut findings, "status values", other_status::ask(context)).await;
    collect(&mut findings, "receipts", receipts::ask(context)).await;
    collect(&mut findings, "schedule", schedule::ask(context)).await;
    findings
}

/// Whether the role may replicate is found by trying: `rolreplication` is not the only way to have that
/// privilege.
pub async fn replication_connection(context: &Context<'_>) -> Finding {
    let settings = context.settings.clone();
    let timeout = context.config.source.wal_sender_timeout;
    let subject = "replication connection";
    // Pgpool-II, which answers this itself, takes part in everything but the stream.
    if context
        .session
        .texts("checking for Pgpool-II", Limits::INHERITED, "SHOW pool_version")
        .await
        .is_ok()
    {
        return Finding::from_failure(subject, &settings.is_pooler());
    }
    // Takes at most a few times the connection's timeout.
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

/// Adds what a question gives.
async fn collect(
    findings: &mut Vec<Finding>,
    subject: &str,
    question: impl Future<Output = Result<Vec<Finding>, Failure>>,
) {
    match within(PATIENCE, question).await {
        Ok(found) => findings.extend(found),
        Err(failure) => findings.push(Finding::not_checked(subject, "is", &failure)),
    }
}
