//! Runs the PostgreSQL checks that `pgoutbox check` adds to the preflight of `pgoutbox run`. They
//! look for problems that do not keep a relay from starting, and that would often come to light
//! only during an outage.
//!
//! Each check has a timeout. One that fails or times out becomes a warning, and the others still
//! run.
//!
//! | Module | What it checks |
//! |---|---|
//! | `role` | The monitoring privileges, connection limits, password expiry and timeouts of the relay's database role |
//! | `outage` | That `wal_budget` and `on_slot_lost`, the settings for a long outage, can take effect |
//! | `clock` | That the server's clock agrees with the relay's |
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
mod local_time;
mod default_partition;
mod cleaning;
mod other_status;
mod receipts;
mod schedule;

use std::time::Duration;

use pgoutbox_postgres::preflight::{
    Context, due_time, finish_slot, hypertable, login, partition_key, polling,
};
use pgoutbox_postgres::setup::subscribers;
use pgoutbox_postgres_client::Limits;
use pgoutbox_postgres_replication::slot::SlotInfo;
use pgoutbox_postgres_store::RelayView;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::Finding;

use super::with_timeout;

const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the checks for a relay that reads the WAL. `slot` is the configured slot, if it exists.
pub(super) async fn check_wal_mode(context: &Context<'_>, slot: Option<&SlotInfo>) -> Vec<Finding> {
    let mut findings = vec![login::check_for_stream(context).await];
    // The server must also abandon a check that takes too long. The other limits stay as they are.
    let limits = Limits::INHERITED.with_statement(CHECK_TIMEOUT);
    if let Err(failure) = context.session.set_limits("setting the statement timeout", limits).await
    {
        findings.push(not_checked_warning("server", &failure));
        return findings;
    }

    run_check(&mut findings, "role", role::check(context)).await;
    run_check(&mut findings, "retention of WAL", wal::check_retention(context, slot)).await;
    // This checks that the relay can measure the free space on the WAL's disk.
    run_check(&mut findings, "volume of WAL", wal::check_volume_path(context)).await;
    run_check(&mut findings, "outage settings", outage::check(context)).await;
    // This looks for large transactions that decoding has spilled to the server's disk.
    run_check(&mut findings, "decoding", spill::check(context)).await;
    run_check(&mut findings, "failover", failover::check(context, slot)).await;
    run_check(&mut findings, "tables", table::check(context)).await;
    run_check(&mut findings, "other tables", unconfigured_tables::check(context)).await;
    // This checks that the relay may set the status columns.
    run_check(&mut findings, "marks", polling::check_status_columns(context)).await;
    run_check(&mut findings, "partitioning", partition_key::check(context)).await;
    run_check(&mut findings, "hypertables", hypertable::check(context)).await;
    run_check(
        &mut findings,
        "other slots",
        abandoned_slots::check(context, /* needs_own_slot */ true),
    )
    .await;
    run_check(&mut findings, "clock", clock::check(context)).await;
    findings
}

/// Runs those checks of WAL mode that also apply to a polling relay. `slot_to_finish` is set if the
/// relay used to stream, and has yet to deliver the events that remain in its slot.
pub(super) async fn check_polling_mode(
    context: &Context<'_>,
    slot_to_finish: Option<&RelayView>,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(view) = slot_to_finish {
        findings.push(Box::pin(finish_slot::check(context, view)).await);
    }
    // The relay's own slot does not count as abandoned while it has yet to be drained.
    let must_drain_slot = slot_to_finish.is_some();
    let slot = None;
    run_check(&mut findings, "failover", failover::check(context, slot)).await;
    run_check(&mut findings, "other slots", abandoned_slots::check(context, must_drain_slot)).await;
    findings
}

/// Runs the remaining checks, which are the same in both source modes.
pub(super) async fn check_any_mode(context: &Context<'_>) -> Vec<Finding> {
    // This warns that a polling relay ignores the setting `origin: none`.
    let mut findings = Vec::from_iter(origin::ignored_filter_warning(&context.config.source));
    run_check(&mut findings, "time zone", local_time::check(context)).await;
    run_check(&mut findings, "due time", check_due_times(context)).await;
    run_check(&mut findings, "cleaning", cleaning::check(context)).await;
    // This looks for rows whose status is neither `unsent` nor `sent`.
    run_check(&mut findings, "status values", other_status::check(context)).await;
    run_check(&mut findings, "subscribers", check_subscribers(context)).await;
    run_check(&mut findings, "receipts", receipts::check(context)).await;
    run_check(&mut findings, "schedule", schedule::check(context)).await;
    findings
}

/// Reports the columns that say when a row is due, and that the relay would ignore.
async fn check_due_times(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let catalog = context.catalog().await?;
    Ok(due_time::check_tables(catalog.tables.values(), &context.config.routes))
}

/// Warns if `init` could stop a logical subscriber of this database.
async fn check_subscribers(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let risk = subscribers::state_risk(context.session, &context.config.source).await?;
    Ok(Vec::from_iter(risk.map(|risk| risk.warning)))
}

/// Runs `check` and appends its findings. If it fails or times out, appends a warning that
/// `subject` is not checked.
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

fn not_checked_warning(subject: &str, failure: &Failure) -> Finding {
    // The message follows the subject, and reads "is not checked: …".
    let verb = "is";
    Finding::not_checked(subject, verb, failure)
}
