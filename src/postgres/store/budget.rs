//! The `wal_budget` that applies to a slot.

use crate::config::{Config, PostgresConfig, WalBudget, WalVolume};
use crate::postgres::client::SqlSession;
use crate::postgres::replication::walsender::WalsenderProbe;
use crate::postgres::store::{Stored, View};
use crate::primitives::failure::Failure;
use crate::relay::source::RetainedLog;

const DEFAULT_BYTES: u64 = 1 << 30;
/// The default is at most this fraction of the slot limit and of the volume.
const LIMIT_DIVISOR: u64 = 4;

#[derive(Clone, Copy, Debug, Default)]
pub struct SlotBudget {
    setting: WalBudget,
    volume_size: Option<u64>,
}

impl SlotBudget {
    /// An adopted slot has no default, because its previous reader would miss parked events after a rollback.
    pub fn new(config: &Config<PostgresConfig>, stored: Option<&Stored>) -> Self {
        let is_adopted = stored.is_none_or(|it| it.row.created_at.is_none());
        let setting = match config.source.wal_budget {
            WalBudget::Auto if is_adopted => WalBudget::Off,
            setting => setting,
        };
        let volume_size = match config.monitor.wal_volume {
            Some(WalVolume::Size(size)) => Some(size),
            _ => None,
        };
        Self { setting, volume_size }
    }

    /// `slot_limit` is `max_slot_wal_keep_size`.
    pub fn bytes(self, slot_limit: Option<u64>) -> Option<u64> {
        let shares =
            [slot_limit, self.volume_size].into_iter().flatten().map(|it| it / LIMIT_DIVISOR);
        match self.setting {
            WalBudget::Off => None,
            WalBudget::Auto => Some(shares.fold(DEFAULT_BYTES, u64::min)),
            WalBudget::Bytes(bytes) => Some(bytes),
        }
    }

    pub(in crate::postgres) fn log(self, probe: WalsenderProbe) -> Option<RetainedLog> {
        Some(RetainedLog { end: probe.wal_end.into(), budget: self.bytes(probe.slot_limit)? })
    }
}

/// Whether the slot is free, and its confirmed lag exceeds the budget.
pub async fn is_exceeded(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
) -> Result<bool, Failure> {
    let view = View::read(session, &config.source).await?;
    let slot = view.as_ref().and_then(|it| it.slot.as_ref()).filter(|it| it.holder.is_none());
    let Some(confirmed) = slot.and_then(|it| it.confirmed_flush_lsn) else { return Ok(false) };
    let log = SlotBudget::new(config, view.as_ref().map(|it| &it.stored))
        .log(WalsenderProbe::read(session, "", None).await?);
    Ok(log.is_some_and(|it| it.end.distance_from(confirmed.into()) > it.budget))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_default_follows_the_limits() {
        let bytes = |setting, volume_size, limit| SlotBudget { setting, volume_size }.bytes(limit);
        assert_eq!(bytes(WalBudget::Auto, None, Some(100 << 30)), Some(1 << 30));
        assert_eq!(bytes(WalBudget::Auto, Some(800), Some(400)), Some(100));
        assert_eq!(bytes(WalBudget::Auto, Some(800), None), Some(200));
        assert_eq!(bytes(WalBudget::Bytes(900), Some(800), Some(400)), Some(900));
    }
}
