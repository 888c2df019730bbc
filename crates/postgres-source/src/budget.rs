//! Computes a slot's *WAL budget* from the setting `wal_budget`, for the WAL source and the
//! monitor.
//!
//! The budget is the lag in bytes beyond which the relay parks waiting events, so that PostgreSQL
//! can free the WAL. Neon also drops a slot that has not advanced for too long, so there the budget
//! limits the length of an outage as well.

use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_config::{Config, PostgresConfig, WalBudget, WalVolume};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::walsender::WalsenderSample;
use pgoutbox_postgres_store::RelayView;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_relay::source::RetainedLog;
use tokio::time::Instant;

/// The budget under `WalBudget::Auto`, unless a limit calls for less.
const DEFAULT_BYTES: u64 = 1 << 30;
/// `max_slot_wal_keep_size` and the WAL volume's size are each divided by this number, and the
/// automatic budget exceeds neither result.
const LIMIT_DIVISOR: u64 = 4;
/// How often logical decoding writes a snapshot file on a busy server.
const SNAPSHOT_FILE_INTERVAL: Duration = Duration::from_secs(15);
/// Neon drops a slot that lags by too many snapshot files. The relay estimates how long an outage
/// would take to cause that, and starts to park after that time divided by this number.
///
/// The remaining time is a margin. A relay that starts during an outage waits twice: once before it
/// opens the slot, and again before it parks. A restart also begins the wait again.
const SNAPSHOT_LIMIT_DIVISOR: u32 = 8;

#[derive(Clone, Copy, Debug, Default)]
pub struct SlotBudget {
    setting: WalBudget,
    /// The size of the disk volume with the WAL in bytes, if it is configured.
    volume_size: Option<u64>,
}

impl SlotBudget {
    /// An *adopted* slot, which another client such as Debezium created, gets no automatic budget.
    /// Parking advances the slot past undelivered events, which that client would miss if the user
    /// went back to it.
    pub fn new(config: &Config<PostgresConfig>, is_own_slot: bool) -> Self {
        let setting = match config.source.wal_budget {
            WalBudget::Auto if !is_own_slot => WalBudget::Off,
            setting => setting,
        };
        let volume_size = match config.monitor.wal_volume {
            Some(WalVolume::Size(size)) => Some(size),
            _ => None,
        };
        Self { setting, volume_size }
    }

    /// Returns the budget, or `None` if it is disabled. `slot_limit` is `max_slot_wal_keep_size` in
    /// bytes, if that is set.
    pub fn bytes(self, slot_limit: Option<u64>) -> Option<u64> {
        let caps =
            [slot_limit, self.volume_size].into_iter().flatten().map(|limit| limit / LIMIT_DIVISOR);
        match self.setting {
            WalBudget::Off => None,
            WalBudget::Auto => Some(caps.fold(DEFAULT_BYTES, u64::min)),
            WalBudget::Bytes(bytes) => Some(bytes),
        }
    }

    /// Returns the end of the WAL and the budget, from which the core can tell whether its lag is
    /// excessive. Returns `None` if the budget is disabled.
    pub fn retained_wal(self, sample: &WalsenderSample) -> Option<RetainedLog> {
        let budget = self.bytes(sample.slot_limit)?;
        let max_outage = sample
            .max_snapshot_files
            .map(|files| SNAPSHOT_FILE_INTERVAL * files / SNAPSHOT_LIMIT_DIVISOR);
        Some(RetainedLog { end: sample.wal_end.into(), budget, max_outage })
    }
}

/// Measures for how long a slot has stayed at one confirmed position.
#[derive(Debug, Default)]
pub struct StallTimer {
    /// The last observed position, and when it was first observed.
    first_seen: Mutex<Option<(Lsn, Instant)>>,
}

impl StallTimer {
    /// Returns for how long the slot has been observed at `confirmed`.
    fn observe(&self, confirmed: Lsn) -> Duration {
        let mut first_seen = self.first_seen.lock();
        first_seen.take_if(|(position, _)| *position != confirmed);
        let (_, since) = first_seen.get_or_insert_with(|| (confirmed, Instant::now()));
        since.elapsed()
    }
}

/// Whether no client is reading the slot, and its confirmed position lags behind the WAL by more
/// than the budget, or has not moved for longer than an outage may last.
#[boxed]
pub async fn is_exceeded(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
    stall_timer: &StallTimer,
) -> Result<bool, Failure> {
    let view = RelayView::read(session, &config.source).await?;
    let slot =
        view.as_ref().and_then(|view| view.slot.as_ref()).filter(|slot| slot.holder.is_none());
    let Some(confirmed) = slot.and_then(|it| it.confirmed_flush_lsn) else { return Ok(false) };

    let is_own_slot = view.is_some_and(|view| view.stored.has_created_slot());
    let budget = SlotBudget::new(config, is_own_slot);
    // Only the end of the WAL and the server's limits for slots are needed, so the sample selects
    // no walsender.
    let no_application_name = "";
    let no_walsender_pid = None;
    let sample = WalsenderSample::read(session, no_application_name, no_walsender_pid).await?;
    let Some(wal) = budget.retained_wal(&sample) else { return Ok(false) };

    let stalled_for = stall_timer.observe(confirmed);
    let is_overdue = wal.max_outage.is_some_and(|limit| stalled_for >= limit);
    Ok(is_overdue || wal.end.distance_from(confirmed.into()) > wal.budget)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn only_the_automatic_budget_is_capped_at_a_quarter_of_each_limit() {
        let bytes = |setting, volume_size, limit| SlotBudget { setting, volume_size }.bytes(limit);
        assert_eq!(bytes(WalBudget::Auto, None, Some(100 * GIB)), Some(GIB));
        assert_eq!(bytes(WalBudget::Auto, Some(800), Some(400)), Some(100));
        assert_eq!(bytes(WalBudget::Auto, Some(800), None), Some(200));
        assert_eq!(bytes(WalBudget::Bytes(900), Some(800), Some(400)), Some(900));
    }
}
