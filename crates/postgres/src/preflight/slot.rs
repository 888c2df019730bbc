//! Checks the configured slot, the relay's stored state, and the *state tables* in the schema
//! `pgoutbox` that hold it.
//!
//! The preflight and `init` use this module. Slot and state together yield a [`Decision`]: whether
//! and how the relay can start.
//!
//! | Decision | Meaning |
//! |---|---|
//! | `Run` | The relay continues from its stored state |
//! | `Adopt` | Another client created the slot, and the relay creates state for it |
//! | `RunFromTables` | The relay first creates its slot, and then backfills its tables |
//! | `NotInitialized`, `Stop` | The relay cannot start until it has been initialized or recovered |
//!
//! A finding's *subject* is the object that it is about, such as "slot `orders`".
//! `Finding::from_failure_with_leading_subject` takes the subject from the start of the failure's
//! message.

use pgoutbox_config::SourceMode;
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_replication::slot::{self, PLUGIN, SlotInfo};
use pgoutbox_postgres_store as store;
use pgoutbox_postgres_store::relay_row::created_slot;
use pgoutbox_postgres_store::{RelayView, TableGap, TableState, UnprocessedRows, format};
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::counted;
use pgoutbox_report::finding::Finding;

use super::decision::{self, Decision};
use super::{Context, Preflight, recovery};

const MAY_PARK_SQL: &str = "\
SELECT bool_and(has_table_privilege('pgoutbox.parked', privilege))
FROM unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS privilege";

/// Checks the slot `name` and the stored state, and records the results in `preflight`. Its
/// `decision` stays `None` if the state tables are unusable.
#[boxed]
pub async fn check(
    context: &Context<'_>,
    name: &str,
    preflight: &mut Preflight,
) -> Result<(), Failure> {
    let Preflight { findings, slot, view, decision, recovers_slot, is_slot_left_by_init, .. } =
        preflight;
    *slot = slot::describe(context.session, name).await?;
    format::refuse_newer(context.session, name).await?;

    let start_failure = match check_state_tables(context).await? {
        Some(state_table_error) => {
            findings.push(state_table_error);
            let no_view = None;
            unusable_slot_failure(context, name, slot.as_ref(), no_view).await?
        }
        None => {
            *view = context.view().await?;
            // Another instance may have created a new slot after the query above, and recorded it
            // in the state that was just read. The slot is therefore read again before
            // it is reported as missing or lost.
            if slot.as_ref().is_none_or(SlotInfo::is_lost) {
                *slot = slot::describe(context.session, name).await?;
            }
            let (decided, failure) =
                decide_start(context, name, slot.as_ref(), view.as_ref()).await?;
            let failure = failure.or_else(|| unfinished_takeover_failure(context, name, &decided));
            *decision = Some(decided);
            failure
        }
    };

    // If the relay will recover an invalidated slot automatically, the finding is a warning instead
    // of an error.
    let Context { config, settings, session, .. } = context;
    if let Some(lost) = start_failure.as_ref()
        && let Some(view) = view.as_ref()
        && config.source.recovers_lost_slot
        && recovery::is_invalidated(view)
        && slot
            .as_ref()
            .is_some_and(|it| slot_incompatibility(name, it, &settings.dbname).is_none())
    {
        // The obstacle says why an automatic recovery would be unsafe.
        let obstacle = recovery::obstacle(session, settings, view).await?;
        let lost = Finding::from_failure_with_leading_subject(lost);
        *recovers_slot = obstacle.is_none();
        findings.push(match obstacle {
            Some(why) => Finding {
                message: format!("{}; automatic recovery is not safe: {why}", lost.message),
                ..lost
            },
            None => Finding::warning(lost.subject, lost.message)
                .fix("none is needed: the relay recovers it (`on_slot_lost: recover`)"),
        });
        return Ok(());
    }

    match (start_failure, slot) {
        (Some(failure), _) => findings.push(Finding::from_failure_with_leading_subject(&failure)),
        (None, Some(slot)) if !matches!(decision, Some(Decision::RunFromTables)) => {
            findings.push(slot_status_finding(&context.config.name, name, slot));
            if matches!(decision, Some(Decision::Adopt)) {
                *is_slot_left_by_init =
                    created_slot::is_recorded(session, name, Some(slot)).await?;
                let message = if *is_slot_left_by_init {
                    "has no relay state, because the `init` that created it did not finish; `run` adds that state"
                } else {
                    "has no relay state, so it was created outside pgoutbox; `run` adopts it"
                };
                let finding = Finding::warning(format!("slot `{name}`"), message);
                findings.push(finding.fix(format!("`{INIT}`")));
            }
        }
        // There is no decision if the state tables are unusable. That error was reported above, and
        // must be fixed before the slot.
        (None, None) if decision.is_none() => {}
        // The stored state has no slot yet, so the relay begins by creating one or taking it over.
        (None, _) => {
            let message = "`run` sets it up, and then backfills the earlier rows";
            findings.push(Finding::ok(format!("slot `{name}`"), message));
        }
    }
    Ok(())
}

/// Decides how the relay starts, from the slot `name` and the stored state. Also returns the
/// failure that prevents the start, if any. `found` and `view` are `None` if the slot or the state
/// does not exist.
#[boxed]
pub async fn decide_start(
    context: &Context<'_>,
    name: &str,
    found: Option<&SlotInfo>,
    view: Option<&RelayView>,
) -> Result<(Decision, Option<Failure>), Failure> {
    let source = &context.config.source;
    let decision = decision::decide_start(context.session, source, view, found.is_some()).await?;
    let start_failure = match &decision {
        Decision::NotInitialized(failure) => Some(failure.clone()),
        // The fix of `failure` is a recovery, which is impossible while another database has the
        // slot's name.
        Decision::Stop(failure) => found
            .and_then(|slot| foreign_slot_failure(name, slot, &context.settings.dbname))
            .or_else(|| Some(failure.clone())),
        // The relay replaces a lost slot, so only an incompatible one prevents the start.
        Decision::RunFromTables => {
            found.and_then(|slot| slot_incompatibility(name, slot, &context.settings.dbname))
        }
        _ => unusable_slot_failure(context, name, found, view).await?,
    };
    Ok((decision, start_failure))
}

/// Returns a failure if the relay would adopt its slot although it has a previous slot. Only `init`
/// may do that, because it first makes sure that the previous slot's backlog is not skipped.
fn unfinished_takeover_failure(
    context: &Context<'_>,
    name: &str,
    decision: &Decision,
) -> Option<Failure> {
    let previous = context.config.source.previous_slot.as_ref()?;
    if !matches!(decision, Decision::Adopt) {
        return None;
    }
    let message = format!(
        "slot `{name}` has no relay state, because `init` has not finished taking over from slot `{}`",
        previous.name
    );
    let fix = format!("keep that slot's connector running until `{INIT} --url ADMIN` succeeds");
    Some(Failure::fixable(message).fix(fix))
}

/// Converts a gap into a finding: a warning if an operator must act, and otherwise `ok`. A loss
/// in a polled table is an error, because it continues until the setup is changed.
pub fn gap_finding(slot: &str, mode: SourceMode, gap: TableGap) -> Finding {
    let is_error = mode == SourceMode::Table && gap.is_table_loss();
    let TableGap { table, rows, reason, fix, is_loss, failure } = gap;
    // If a column hold keeps the backfill waiting, the finding records which column it concerns.
    let held_column = failure.as_ref().and_then(|it| it.origin.held_column()).map(str::to_owned);
    let rows = rows.map_or("an unknown number of unprocessed rows".to_owned(), |rows| {
        counted(rows, "unprocessed row")
    });
    let (subject, message) = match table {
        Some(table) if is_loss => {
            (format!("table `{table}`"), format!("may have lost events: {reason}"))
        }
        Some(table) => (format!("table `{table}`"), format!("has {rows} to backfill: {reason}")),
        None => (format!("slot `{slot}`"), reason),
    };
    match fix {
        Some(fix) if is_error => Finding::error(subject, message).fix(fix),
        Some(fix) => Finding { held_column, ..Finding::warning(subject, message).fix(fix) },
        None => Finding::ok(subject, format!("{message}; the relay does this automatically")),
    }
}

/// Returns an error finding if a state table is missing or outdated, or the role lacks privileges
/// on it.
pub async fn check_state_tables(context: &Context<'_>) -> Result<Option<Finding>, Failure> {
    let session = context.session;
    for (name, state) in store::table_states(session).await? {
        let problem = match state {
            TableState::Ready => continue,
            TableState::Missing => "does not exist".to_owned(),
            TableState::LacksColumns(columns) => {
                format!("was created by an earlier release and lacks `{}`", columns.join("`, `"))
            }
        };
        let fix = format!("`{INIT} --url ADMIN` as an administrator");
        return Ok(Some(Finding::error(format!("table `pgoutbox.{name}`"), problem).fix(fix)));
    }

    let write_check = store::check_writable(session).await;
    if let Err(failure) = write_check {
        let failure = store::explain_state_failure(failure);
        return Ok(Some(Finding::from_failure("table `pgoutbox.relay`", &failure)));
    }

    let may_park: bool = session.query_one("checking privileges", MAY_PARK_SQL, &[]).await?.get(0);
    let denied = || {
        let message =
            format!("role `{}` lacks read or write privileges on it", context.settings.user);
        let fix = format!("`{INIT} --url ADMIN` as an administrator");
        Finding::error("table `pgoutbox.parked`", message).fix(fix)
    };
    Ok((!may_park).then(denied))
}

/// Returns a failure if the slot exists but can never be read, because it is incompatible or lost.
async fn unusable_slot_failure(
    context: &Context<'_>,
    name: &str,
    slot: Option<&SlotInfo>,
    view: Option<&RelayView>,
) -> Result<Option<Failure>, Failure> {
    let Some(slot) = slot else { return Ok(None) };
    let Context { config, settings, session, .. } = context;
    let incompatibility = slot_incompatibility(name, slot, &settings.dbname);
    if incompatibility.is_some() || !slot.is_lost() {
        return Ok(incompatibility);
    }

    let unprocessed = UnprocessedRows::count(session, &config.source, view).await?;
    let reason = slot.invalidation_reason.as_deref().unwrap_or("required WAL was removed");
    let position = slot.confirmed_flush_lsn.unwrap_or_default();
    let status = slot.wal_status.as_deref().unwrap_or("unknown");
    let lost = Failure::definite(format!(
        "slot `{name}` is lost ({reason}; wal_status {status}): it was confirmed up to \
         {position}; {unprocessed}"
    ));
    Ok(Some(lost.fix(unprocessed.fix()).repaired_by_recovery()))
}

/// Returns a failure unless the slot is a persistent pgoutput slot of `database`, without two-phase
/// decoding.
pub fn slot_incompatibility(name: &str, slot: &SlotInfo, database: &str) -> Option<Failure> {
    if let Some(failure) = foreign_slot_failure(name, slot, database) {
        return Some(failure);
    }
    let problem = match &slot.plugin {
        None => "is a physical slot".to_owned(),
        Some(plugin) if plugin != PLUGIN => format!("uses the plugin `{plugin}`, not `{PLUGIN}`"),
        _ if slot.temporary => "is a temporary slot".to_owned(),
        _ if slot.two_phase => "has two-phase decoding enabled (two_phase)".to_owned(),
        _ => return None,
    };
    Some(Failure::definite(format!("slot `{name}` {problem}")).fix(format!(
        "set `slot` to another name, or drop this slot if it is not needed: `SELECT \
         pg_drop_replication_slot({})`; then create the relay's slot with `{INIT} --url ADMIN --existing \
         send`, or with `--existing skip` if the table's rows were already sent",
        literal(name)
    )))
}

/// Returns a failure if the slot belongs to another database. The fix must not suggest dropping it,
/// because it may be production's slot, while `database` is a staging copy on the same server.
fn foreign_slot_failure(name: &str, slot: &SlotInfo, database: &str) -> Option<Failure> {
    let owner = slot.database.as_deref().filter(|owner| *owner != database)?;
    let message = format!("slot `{name}` belongs to the database `{owner}`, not to `{database}`");
    Some(Failure::definite(message).fix(format!(
        "if `{database}` is a staging copy, follow \"A copy on production's server\" in the manual; otherwise correct \
         `url`, or set `slot` to another name"
    )))
}

/// Describes the usable slot `name`. The finding is a warning if a client other than the relay
/// `relay` holds the slot.
fn slot_status_finding(relay: &str, name: &str, slot: &SlotInfo) -> Finding {
    let subject = format!("slot `{name}`");
    let failover = if slot.failover { ", failover" } else { "" };
    let position = slot.confirmed_flush_lsn.unwrap_or_default();
    let status = slot.wal_status.as_deref().unwrap_or("unknown");
    let state = format!("confirmed up to {position}, wal_status {status}{failover}");
    let Some(holder) = &slot.holder else { return Finding::ok(subject, state) };
    if holder.application_name == Some(format!("pgoutbox:{relay}")) {
        return Finding::ok(
            subject,
            format!("a relay with this name is running as {holder}; {state}"),
        );
    }
    Finding::warning(subject, format!("is held by {holder}; `run` waits for it")).fix(format!(
        "if that session is not needed: `SELECT pg_terminate_backend({})`",
        holder.pid
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compatible_slot() -> SlotInfo {
        SlotInfo {
            plugin: Some("pgoutput".to_owned()),
            database: Some("shop".to_owned()),
            wal_status: Some("reserved".to_owned()),
            ..SlotInfo::default()
        }
    }

    #[test]
    fn only_a_persistent_pgoutput_slot_of_this_database_is_compatible() {
        assert!(slot_incompatibility("s", &compatible_slot(), "shop").is_none());
        for (slot, part) in [
            (SlotInfo { plugin: None, ..compatible_slot() }, "physical"),
            (SlotInfo { plugin: Some("wal2json".to_owned()), ..compatible_slot() }, "`wal2json`"),
            (
                SlotInfo { database: Some("other".to_owned()), ..compatible_slot() },
                "`other`, not to `shop`",
            ),
            (SlotInfo { temporary: true, ..compatible_slot() }, "temporary"),
            (SlotInfo { two_phase: true, ..compatible_slot() }, "two_phase"),
        ] {
            let failure = slot_incompatibility("s", &slot, "shop").unwrap();
            assert!(failure.to_string().contains(part), "{failure}");
        }
    }

    #[test]
    fn a_slot_is_lost_by_status_or_by_reason() {
        assert!(!compatible_slot().is_lost());
        assert!(SlotInfo { wal_status: Some("lost".to_owned()), ..compatible_slot() }.is_lost());
        let idle = Some("idle_timeout".to_owned());
        assert!(SlotInfo { invalidation_reason: idle, ..compatible_slot() }.is_lost());
    }
}
