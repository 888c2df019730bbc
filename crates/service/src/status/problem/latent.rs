//! Describes the [latent causes](crate::status::figures::LatentCauses) of alerts, such as
//! an open transaction. The diagnosis of an alert reports them as problems only if they explain
//! that alert.

use pgoutbox_config::Severity::Warning;
use pgoutbox_postgres::monitor::{HoldingTransaction, SlotReport, WalHolder};
use pgoutbox_postgres::preflight::danger::stop_waiting_for_standby;
use pgoutbox_postgres_client::RenderRemedy as _;
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_primitives::unit::show_seconds;
use pgoutbox_relay::status::state::SinkStatus;
use pgoutbox_routing::Destination;

use super::{Problem, ProblemKind as Kind};

/// The wait event of a walsender that waits for a standby in `synchronized_standby_slots`.
const STANDBY_WAIT: &str = "WaitForStandbyConfirmation";

/// Creates a problem with this cause and fix. Its kind, severity and effect are placeholders,
/// because the alert supplies its own. With a `fix` of `None`, the problem refers to `pgoutbox
/// check`.
fn latent_problem(cause: String, fix: impl Into<Option<String>>) -> Problem {
    Problem::new(Kind::Alert, Warning, cause, /* effect */ "").with_fix(fix)
}

/// Describes an open or prepared transaction that holds the slot back, and how to end it.
pub(super) fn open_transaction(transaction: &HoldingTransaction) -> Problem {
    let HoldingTransaction { pid, gid, database, application_name, age_seconds } = transaction;
    let age = show_seconds(*age_seconds);
    let in_database =
        database.as_ref().map_or_else(String::new, |name| format!(" in database `{name}`"));
    let (name, fix) = match (gid, pid) {
        (Some(gid), _) => {
            let quoted = literal(gid);
            let fix = format!("`ROLLBACK PREPARED {quoted}` (or `COMMIT PREPARED`){in_database}");
            (format!("the prepared transaction `{gid}`"), Some(fix))
        }
        (None, Some(pid)) => {
            let client = application_name.as_ref().map(|name| format!(" (`{name}`)"));
            let name = format!("the transaction of pid {pid}{}", client.unwrap_or_default());
            (name, Some(format!("`SELECT pg_terminate_backend({pid})`")))
        }
        (None, None) => ("a transaction".to_owned(), None),
    };
    latent_problem(format!("{name}{in_database}, {age} old, holds the slot back"), fix)
}

/// Returns a problem if the relay's walsender is waiting for a standby of the database.
pub(super) fn awaited_standby(monitor: &SlotReport) -> Option<Problem> {
    let walsender = monitor.walsender.as_ref()?;
    if walsender.wait_event.as_deref() != Some(STANDBY_WAIT) {
        return None;
    }

    // Blame the disconnected standbys, whose lag is `None`. If all are connected, blame those that
    // are furthest behind.
    let standbys = &walsender.synchronized_standbys;
    let worst_lag = if standbys.iter().any(|it| it.lag_bytes.is_none()) {
        None
    } else {
        // If no standby is behind, the wait has just ended.
        Some(standbys.iter().filter_map(|it| it.lag_bytes).filter(|lag| *lag > 0).max()?)
    };
    let mut awaited_slots = Vec::new();
    let mut remaining_slots = Vec::new();
    for standby in standbys {
        if standby.lag_bytes == worst_lag {
            awaited_slots.push(standby.slot.as_str());
        } else {
            remaining_slots.push(standby.slot.as_str());
        }
    }

    let cause = format!(
        "walsender {} is waiting ({STANDBY_WAIT}) for a standby in `synchronized_standby_slots`: `{}`",
        walsender.pid,
        awaited_slots.join("`, `")
    );
    // The fix is worded for the managed service that hosts the server, such as Amazon RDS, if there
    // is one.
    let fix =
        stop_waiting_for_standby(&remaining_slots.join(", ")).render(monitor.managed.as_ref());
    Some(latent_problem(cause, fix))
}

/// Returns a problem if something other than the relay's slot is filling the WAL volume.
pub(super) fn other_wal_holder(monitor: &SlotReport) -> Option<Problem> {
    Some(match monitor.disk_filled_by.as_ref()? {
        // This is the relay's own slot.
        WalHolder::Slot => return None,
        WalHolder::OtherSlot(name) if monitor.foreign_slots.contains(name) => latent_problem(
            format!("slot `{name}`, which this relay does not read, is falling behind"),
            "it belongs to another database, so ask that database's owner to restore its reader".to_owned(),
        ),
        WalHolder::OtherSlot(name) => latent_problem(
            format!("slot `{name}`, which this relay does not read, is falling behind"),
            format!("restore its reader, or if it is unused: `SELECT pg_drop_replication_slot({})`", literal(name)),
        ),
        WalHolder::Archiver => latent_problem(
            "the WAL archiver is failing or falling behind".to_owned(),
            "repair `archive_command`; `SELECT * FROM pg_stat_archiver` and the server's log show its state".to_owned(),
        ),
    })
}

/// Describes a sink that is disconnected or has a blocked destination. A sink can report either
/// before any event has failed. Returns `None` for a healthy sink, and if the whole sink is
/// blocked, because such an outage is always listed as a problem of its own.
pub(super) fn failing_sink(sink: &SinkStatus) -> Option<Problem> {
    if sink.outage().is_some() {
        return None;
    }
    if !sink.connected {
        return Some(latent_problem(
            format!("sink `{}` is not connected to its broker", sink.name),
            /* fix */ None,
        ));
    }
    let blocked = sink.blocked.first()?;
    let cause = format!(
        "`{}` of sink `{}` is blocked: {}",
        Destination::label(blocked.destination.as_ref()?),
        sink.name,
        blocked.reason
    );
    Some(latent_problem(cause, blocked.fix.clone()).stating([blocked.failure(&sink.name)]))
}
