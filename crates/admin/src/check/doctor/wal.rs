//! Checks, for `pgoutbox check`, how much WAL the server retains for a stopped relay.
//! `max_slot_wal_keep_size` should hold the WAL of [`OUTAGE_SECONDS`], and be smaller than the
//! volume.
//!
//! A missing limit and a lost slot are not reported here, because the preflight checks already
//! report them.

use std::io;
use std::path::Path;

use pgoutbox_config::WalVolume;
use pgoutbox_postgres::preflight::Context;
use pgoutbox_postgres::preflight::danger::Danger;
use pgoutbox_postgres_client::WithRemedy as _;
use pgoutbox_postgres_client::{HasSqlState as _, ManagedServer, SqlSession, SqlState};
use pgoutbox_postgres_replication::slot::SlotInfo;
use pgoutbox_primitives::advice::RECOVER;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::{show_bytes, show_seconds};
use pgoutbox_report::finding::Finding;
use pgoutbox_report::finding::Remedy;

/// Returns `max_slot_wal_keep_size` in bytes, or -1 if there is no limit.
const SLOT_LIMIT_SQL: &str =
    "SELECT pg_size_bytes(current_setting('max_slot_wal_keep_size'))::float8";

/// Returns the bytes of WAL written since the statistics were reset, and the seconds since that
/// reset.
const WAL_WRITTEN_SQL: &str = "\
SELECT wal_bytes::float8, extract(epoch FROM clock_timestamp() - stats_reset)::float8
FROM pg_stat_wal";

const SUBJECT: &str = "`max_slot_wal_keep_size`";

/// The length of a relay outage that the slot should survive.
const OUTAGE_SECONDS: f64 = 3_600.0;

const SECONDS_PER_DAY: f64 = 86_400.0;

const MIB: f64 = 1_048_576.0;
const GIB: f64 = 1_073_741_824.0;

/// Checks that the server retains enough WAL. This covers the lag of `slot`, the limit against the
/// volume's size and the write rate, and a hosting service that may drop the slot early.
pub(super) async fn check_retention(
    context: &Context<'_>,
    slot: Option<&SlotInfo>,
) -> Result<Vec<Finding>, Failure> {
    let Some(name) = &context.config.source.slot else { return Ok(Vec::new()) };
    let mut findings: Vec<Finding> =
        slot.and_then(|slot| check_wal_status(name, slot)).into_iter().collect();

    let session = context.session;
    let limit: f64 = session.query_one("reading the slot limit", SLOT_LIMIT_SQL, &[]).await?.get(0);
    if limit >= 0.0 {
        findings.extend(check_volume_size(limit, context.config.monitor.wal_volume.as_ref()));
        findings.push(check_limit_against_statistics(session, limit).await?);
    }

    // A hosting service's policy of dropping slots is reported as `ok`, because no setting could
    // clear a warning.
    let managed = ManagedServer::detect(session).await?;
    if let Some(policy) = managed.and_then(|managed| managed.platform.slot_drop_policy()) {
        let message = format!(
            "whatever `max_slot_wal_keep_size` allows, {policy}; the relay then halts until you run \
             `{RECOVER}`, even with `on_slot_lost: recover`"
        );
        findings.push(Finding::ok("hosting service", message));
    }
    Ok(findings)
}

/// Compares the `limit`, in bytes, with the write rate in `pg_stat_wal`. Aurora rejects that view,
/// which is no fault of the setup.
async fn check_limit_against_statistics(
    session: &SqlSession,
    limit: f64,
) -> Result<Finding, Failure> {
    match session.query_one("reading WAL statistics", WAL_WRITTEN_SQL, &[]).await {
        Ok(row) => {
            let written_bytes = row.get(0);
            let elapsed_seconds = row.get(1);
            Ok(check_write_rate(limit, written_bytes, elapsed_seconds))
        }
        Err(failure) if failure.is(SqlState::FEATURE_NOT_SUPPORTED) => {
            let message = format!(
                "is {}; how long that lasts is unknown, because this server does not support `pg_stat_wal`",
                show_bytes(limit)
            );
            Ok(Finding::ok(SUBJECT, message))
        }
        Err(failure) => Err(failure),
    }
}

/// Reports how long an outage the `limit`, in bytes, allows on a server that has written `bytes` of
/// WAL in `seconds`.
fn check_write_rate(limit: f64, bytes: f64, seconds: f64) -> Finding {
    // Less than an hour of statistics counts as a full hour. It is not extrapolated, because a new
    // server's initial writes say nothing about its usual load.
    let bytes_per_second = bytes / seconds.max(OUTAGE_SECONDS);
    let seconds_until_limit = limit / bytes_per_second.max(1.0);
    if seconds_until_limit >= OUTAGE_SECONDS {
        let message = format!(
            "is {}; at {} of WAL per hour, the slot survives a relay outage of {}",
            show_bytes(limit),
            show_bytes(bytes_per_second * 3_600.0),
            show_seconds(seconds_until_limit)
        );
        return Finding::ok(SUBJECT, message);
    }

    let message = format!(
        "is {}, but the server wrote {} of WAL in the last {}: a one-hour relay outage loses the \
         slot and the events it has not yet streamed",
        show_bytes(limit),
        show_bytes(bytes),
        show_seconds(seconds)
    );
    let gib_per_day = (bytes_per_second * SECONDS_PER_DAY / GIB).ceil().max(1.0);
    let note = "one day of WAL, if disk space allows";
    let remedy = Remedy::set("max_slot_wal_keep_size", format!("{gib_per_day:.0}GB"), note);
    Finding::warning(SUBJECT, message).remedy(remedy)
}

/// Warns if the `limit`, in bytes, is at least the size of the WAL volume. This needs
/// `monitor.wal_volume_size`.
fn check_volume_size(limit: f64, volume: Option<&WalVolume>) -> Option<Finding> {
    let Some(WalVolume::Size(size)) = volume else { return None };
    #[expect(clippy::cast_precision_loss, reason = "no disk is that large")]
    let size = *size as f64;
    if limit < size {
        return None;
    }

    let message = format!(
        "is {}, but the volume size is {} (`monitor.wal_volume_size`): the disk fills up before \
         the slot is invalidated, which stops all writes",
        show_bytes(limit),
        show_bytes(size)
    );
    let half_volume_mib = (size / 2.0 / MIB).floor().max(1.0);
    let note = "";
    let remedy = Remedy::set("max_slot_wal_keep_size", format!("{half_volume_mib:.0}MB"), note);
    Some(Finding::warning(SUBJECT, message).remedy(remedy))
}

/// Returns a finding if the slot's `wal_status` shows that it is far behind, but not yet lost.
fn check_wal_status(name: &str, slot: &SlotInfo) -> Option<Finding> {
    if slot.is_lost() {
        return None;
    }
    let status = slot.wal_status.as_deref()?;
    let invalidation_reason = None;
    let mut danger = Danger::from_wal_status(name, status, invalidation_reason)?;

    // If no process reads the slot, the first advice is to start the relay.
    if slot.holder.is_none()
        && let Remedy::Reload { intro, .. } = &mut danger.remedy
    {
        *intro = "start the relay; to retain more WAL: ";
    }
    Some(danger.into())
}

/// Checks that the monitor can read the free space at `monitor.wal_volume_path`, if that is
/// configured.
pub(super) async fn check_volume_path(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let Some(WalVolume::Path(path)) = &context.config.monitor.wal_volume else {
        return Ok(Vec::new());
    };
    let owned_path = path.clone();
    // The call can block on a network file system.
    let result = tokio::task::spawn_blocking(move || stat_volume(&owned_path)).await;
    let result =
        result.map_err(|_| Failure::transient("reading file system statistics was interrupted"))?;
    Ok(result.err().map(|error| inaccessible_volume_warning(path, &error)).into_iter().collect())
}

fn stat_volume(path: &Path) -> io::Result<()> {
    rustix::fs::statvfs(path).map(drop).map_err(io::Error::from)
}

fn inaccessible_volume_warning(path: &Path, error: &io::Error) -> Finding {
    let message = format!(
        "`{}` is not accessible, so the relay cannot forecast when WAL will fill the disk: \
         {error}",
        path.display()
    );
    Finding::warning("`monitor.wal_volume_path`", message).fix(
        "set it to a local path on the volume that holds the server's `pg_wal`; if that volume is \
         not mounted on this host or container, use `monitor.wal_volume_size` instead",
    )
}

#[cfg(test)]
mod tests {
    use pgoutbox_report::finding::Level;

    use super::*;

    #[track_caller]
    fn assert_severity(limit: f64, bytes: f64, seconds: f64, severity: Level) -> Finding {
        let finding = check_write_rate(limit, bytes, seconds);
        assert_eq!(finding.severity, severity, "{finding}");
        finding
    }

    #[test]
    fn the_limit_must_hold_one_hour_of_wal() {
        // 1 GiB lasts exactly one hour at 24 GiB per day.
        assert_severity(GIB, GIB * 23.0, SECONDS_PER_DAY, Level::Ok);
        let finding = assert_severity(GIB, GIB * 25.0, SECONDS_PER_DAY, Level::Warning);
        assert!(finding.fix.unwrap().contains("'25GB'"));
    }

    #[test]
    fn less_than_an_hour_of_statistics_is_not_extrapolated() {
        // The WAL of these 60 seconds counts as that of a full hour.
        assert_severity(GIB, GIB * 0.9, 60.0, Level::Ok);
        assert_severity(GIB, GIB * 1.1, 60.0, Level::Warning);
        assert_severity(GIB, 0.0, 0.0, Level::Ok);
    }

    #[test]
    fn a_limit_as_large_as_the_volume_gets_a_warning() {
        let volume = WalVolume::Size(1 << 30);
        assert!(check_volume_size(GIB, Some(&volume)).is_some());
        assert!(check_volume_size(GIB - 1.0, Some(&volume)).is_none());
        assert!(check_volume_size(GIB, None).is_none());
    }

    #[test]
    fn a_lagging_slot_is_reported_by_its_wal_status() {
        let message_for = |status: &str| {
            let slot = SlotInfo { wal_status: Some(status.to_owned()), ..SlotInfo::default() };
            check_wal_status("s", &slot).map(|finding| finding.message)
        };
        assert_eq!(message_for("reserved"), None);
        assert!(message_for("extended").unwrap().contains("max_wal_size"));
        assert!(message_for("unreserved").unwrap().contains("about to be lost"));
    }

    #[test]
    fn a_missing_volume_path_is_reported_with_a_fix() {
        assert!(stat_volume(&std::env::temp_dir()).is_ok());
        let path = Path::new("/no/such/volume");
        let finding = inaccessible_volume_warning(path, &stat_volume(path).unwrap_err());
        assert!(finding.message.contains("`/no/such/volume`"), "{finding}");
        assert!(finding.fix.unwrap().contains("`monitor.wal_volume_size`"));
    }
}
