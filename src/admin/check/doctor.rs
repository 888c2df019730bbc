//! Runs the PostgreSQL checks that `pgoutbox check` adds to the preflight of `pgoutbox run`. They look for problems that do not keep
//! a relay from starting, and that would often come to light only during an outage.
//!
//! Each check has a timeout. One that fails or times out becomes a warning, and the others still run.
//!
//! | Module | What it checks |
//! |---|---|
//! | `role` | The monitoring privileges, connection limits, password expiry and timeouts of the relay's database role |
//! | `outage` | That `wal_budget` and `on_slot_lost`, the settings for a long outage, can take effect |
//! | `clock` | That the server's clock agrees with the relay's |
//! | `partition_key` | That no status column is part of a partition key, where marking a row could move it and send it twice |
//! | `local_time` | That `timestamp` columns hold UTC, as the relay assumes |
//! | `cleaning` | That retention can delete old rows, and that a table with daily partitions has one for tomorrow |
//! | `default_partition` | Whether rows in the default partition prevent the creation of tomorrow's partition |
//!
//! The other modules are named after their subject, or are explained where they are called.

mod role;
mod wal;
mod outage;
mod spill;
mod failover;
mod table;
mod unconfigured_tables;
mod abandoned_slots;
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

use super::with_timeout;
use crate::postgres::client::{HasSqlState as _, Limits, SqlState};
use crate::postgres::preflight::{Context, polling};
use crate::postgres::replication::slot::SlotInfo;
use crate::postgres::replication::{Connection, Identity};
use crate::primitives::failure::Failure;
use crate::report::finding::Finding;
use crate::report::finding::Remedy;

const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the checks for a relay that reads the WAL. `slot` is the configured slot, if it exists.
pub(super) async fn check_wal_mode(context: &Context<'_>, slot: Option<&SlotInfo>) -> Vec<Finding> {
    let mut findings = vec![check_replication_connection(context).await];
    // Override only the statement timeout, so that the server also abandons a check that takes too long.
    let limits = Limits::INHERITED.with_statement(CHECK_TIMEOUT);
    if let Err(failure) = context.session.set_limits("setting the statement timeout", limits).await
    {
        findings.push(not_checked_warning("server", &failure));
        return findings;
    }

    run_check(&mut findings, "role", role::check(context)).await;
    run_check(&mut findings, "retention of WAL", wal::check_retention(context, slot)).await;
    // This checks the configured path of the disk volume that holds the WAL.
    run_check(&mut findings, "volume of WAL", wal::check_volume_path(context)).await;
    run_check(&mut findings, "outage settings", outage::check(context)).await;
    // This checks whether logical decoding spills transactions to disk.
    run_check(&mut findings, "decoding", spill::check(context)).await;
    run_check(&mut findings, "failover", failover::check(context, slot)).await;
    run_check(&mut findings, "tables", table::check(context)).await;
    run_check(&mut findings, "other tables", unconfigured_tables::check(context)).await;
    // This checks that the relay may set the status columns.
    run_check(&mut findings, "marks", polling::check_status_columns(context)).await;
    run_check(&mut findings, "partitioning", partition_key::check(context)).await;
    run_check(&mut findings, "other slots", abandoned_slots::check(context)).await;
    run_check(&mut findings, "clock", clock::check(context)).await;
    findings
}

/// Runs those checks of WAL mode that also apply to a polling relay, which has no slot.
pub(super) async fn check_polling_mode(context: &Context<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    let slot = None;
    run_check(&mut findings, "failover", failover::check(context, slot)).await;
    run_check(&mut findings, "other slots", abandoned_slots::check(context)).await;
    findings
}

/// Runs the remaining checks, which are the same in both source modes.
pub(super) async fn check_any_mode(context: &Context<'_>) -> Vec<Finding> {
    // Warn if a polling relay is configured to filter by replication origin, which only the WAL records.
    let mut findings = Vec::from_iter(origin::ignored_filter_warning(&context.config.source));
    run_check(&mut findings, "time zone", local_time::check(context)).await;
    run_check(&mut findings, "cleaning", cleaning::check(context)).await;
    // This looks for rows whose status column has neither the `unsent` nor the `sent` value.
    run_check(&mut findings, "status values", other_status::check(context)).await;
    run_check(&mut findings, "receipts", receipts::check(context)).await;
    run_check(&mut findings, "schedule", schedule::check(context)).await;
    findings
}

/// Checks that the role may replicate by opening a replication connection. Reading `rolreplication` would not suffice,
/// because it is not the only way to have that privilege.
pub async fn check_replication_connection(context: &Context<'_>) -> Finding {
    let settings = context.settings.clone();
    let timeout = context.config.source.wal_sender_timeout;
    let subject = "replication connection";

    // A replication connection through Pgpool-II would open, but could not carry the stream. So detect Pgpool-II first, with a
    // command that PostgreSQL itself rejects.
    let is_pgpool = context
        .session
        .query_text_rows("checking for Pgpool-II", Limits::INHERITED, "SHOW pool_version")
        .await
        .is_ok();
    if is_pgpool {
        let pooler_failure = settings.pooler_failure();
        return Finding::from_failure(subject, &pooler_failure);
    }

    // Connect, and run `IDENTIFY_SYSTEM`. This needs no `CHECK_TIMEOUT`, because the connection's own timeout limits each step.
    let connecting = tokio::task::spawn_blocking(move || {
        Connection::connect(&settings, "pgoutbox check", timeout)?.identify()
    });
    match connecting.await {
        Ok(Ok(Identity { system_identifier, timeline, .. })) => {
            Finding::ok(subject, format!("system {system_identifier}, timeline {timeline}"))
        }
        Ok(Err(failure)) if failure.is(SqlState::INSUFFICIENT_PRIVILEGE) => {
            // A remedy is a fix as data, which is later worded for the platform that hosts the server.
            let remedy = Remedy::GrantReplication(context.settings.user.clone());
            Finding::from_failure(subject, &failure).remedy(remedy)
        }
        Ok(Err(failure)) => Finding::from_failure(subject, &failure),
        Err(error) => Finding::error(subject, format!("check was aborted: {error}")),
    }
}

/// Runs `check` and appends its findings. If it fails or times out, appends a warning that `subject` is not checked.
async fn run_check(
    findings: &mut Vec<Finding>,
    subject: &str,
    check: impl Future<Output = Result<Vec<Finding>, Failure>>,
) {
    match with_timeout(CHECK_TIMEOUT, check).await {
        Ok(found) => findings.extend(found),
        Err(failure) => findings.push(not_checked_warning(subject, &failure)),
    }
}

/// Returns the warning that `subject` "is not checked" because of `failure`.
fn not_checked_warning(subject: &str, failure: &Failure) -> Finding {
    let verb = "is";
    Finding::not_checked(subject, verb, failure)
}
