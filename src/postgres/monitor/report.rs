//! What the monitor found at its last look.
//!
//! A figure that is not available is `None`, never a guess; `missing` says why.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::backfill::BackfillProgress;
use crate::postgres::client::Managed;
use crate::postgres::jobs::resend::IncompleteStatus;
use crate::postgres::jobs::schedule::ScheduleStatus;
use crate::postgres::preflight::danger::Danger;
use crate::postgres::replication::standbys::StandbySlot;
use crate::postgres::store::gap::TableGap;
use crate::postgres::store::members::SetStatus;
use crate::postgres::store::receipts::ReceiptStatus;
use crate::primitives::advice::Advice;
use crate::primitives::lsn::Lsn;
use crate::primitives::timestamp::Timestamp;
use crate::report::finding::Remedy;
use crate::report::lag::LagReport;

/// The relay's slot, and the server it is on.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct SlotReport {
    #[serde(flatten)]
    pub lag: LagReport,
    /// The server's WAL position (`pg_current_wal_lsn()`).
    pub wal_position: Lsn,
    /// How fast the WAL grows, in bytes a second, smoothed; `None` before the second look.
    pub wal_bytes_per_second: Option<f64>,
    /// In bytes; `None`: nothing limits what slots keep.
    pub max_slot_wal_keep_size: Option<u64>,
    /// The relay's own; `None` if it does not exist, or the relay has none yet.
    pub slot: Option<SlotFigures>,
    /// The server's other replication slots, if `monitor.all_slots` asks for them.
    pub other_slots: Vec<SlotFigures>,
    /// The slot's copies on the other hosts of the connection string.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub standbys: Vec<StandbySlot>,
    /// The walsender that serves the relay's slot.
    pub walsender: Option<Walsender>,
    /// `synchronous_standby_names` matches the relay, which therefore stays disconnected.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_synchronous: bool,
    /// The size of the slot's spill files; `None` without `pg_monitor`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spill_file_bytes: Option<u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub streams_large_transactions: bool,
    /// `on_slot_lost: recover`.
    #[serde(skip)]
    pub recovers_lost_slot: bool,
    /// Transactions that hold the slot back, the oldest first; a bounded number of them.
    pub holding: Vec<HoldingTransaction>,
    /// The relay's role may see what others do (`pg_read_all_stats`, part of `pg_monitor`); if not, nothing
    /// is known of their transactions.
    #[serde(skip_serializing)]
    pub sees_others: bool,
    /// WAL bytes past the confirmed position that the relay has not read yet.
    pub unread_wal_bytes: Option<u64>,
    /// Rows that are not sent yet, where tables are polled; there is no slot then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unsent_events: Option<u64>,
    /// The relay is a read-only preview, which has neither a slot nor a stored position.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_preview: bool,
    /// Tables with rows that the source will not deliver without a backfill.
    pub gaps: Vec<TableGap>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backfill: Option<BackfillProgress>,
    /// `None` while no row needs a receipt and none is unaccounted for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receipts: Option<ReceiptStatus>,
    #[serde(skip_serializing_if = "IncompleteStatus::is_empty")]
    pub incomplete_keys: IncompleteStatus,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub schedules: Vec<ScheduleStatus>,
    /// `None` for an ordinary relay without a reshard.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shards: Option<SetStatus>,
    /// Copies that the consumers' inbox in this database has known; `None` if there is no inbox.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inbox_duplicates: Option<u64>,
    /// Seconds until `safe_wal_size` is used up, and the slot may be lost. `None`: unknown, or it
    /// does not shrink.
    pub seconds_to_exhaustion: Option<f64>,
    /// Bytes that still fit on the WAL's volume, if `monitor.wal_volume_*` tells.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub free_bytes: Option<u64>,
    /// Seconds until the WAL has filled its volume. `None`: unknown, or it does not grow.
    pub seconds_to_full_disk: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_filled_by: Option<WalHolder>,
    /// Only during an outage in which parking can release the slot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seconds_to_full_parking: Option<f64>,
    /// Figures that are not available, and what it takes to get them, a line each.
    pub missing: Vec<String>,
    /// The lines of `missing` that qualify a forecast, for the relay's own alerts.
    #[serde(skip)]
    pub forecast_omissions: Vec<String>,
    /// What endangers the slot or the server, a line each, with what to type.
    pub warnings: Vec<String>,
    /// Who manages the server, if not its users.
    #[serde(skip)]
    pub managed: Option<Managed>,
}

impl SlotReport {
    /// What endangers the slot or the server.
    pub(super) fn dangers(&self) -> impl Iterator<Item = Danger> {
        [self.synchronous(), self.of_wal_status(), self.unlimited()].into_iter().flatten()
    }

    /// For each standby that a promotion would leave without the slot: the problem and its fix.
    pub fn unsynchronized(&self) -> Vec<Advice> {
        let name = self.slot.as_ref().map_or("", |slot| &slot.name);
        self.standbys.iter().filter_map(|standby| standby.problem(name)).collect()
    }

    /// For each other host that is a primary too: the problem and its fix.
    pub fn other_primaries(&self) -> Vec<Advice> {
        self.standbys.iter().filter_map(StandbySlot::split_brain).collect()
    }

    /// Whether the relay counts as a synchronous standby; `None` if that is unknown.
    pub fn counts_as_synchronous(&self) -> Option<bool> {
        Some(self.is_synchronous || self.walsender.as_ref()?.sync_state.as_deref()? != "async")
    }

    pub fn synchronous(&self) -> Option<Danger> {
        self.counts_as_synchronous()?.then(Danger::synchronous)
    }

    /// The slot may lose WAL that it needs, or has lost it.
    pub fn of_wal_status(&self) -> Option<Danger> {
        let SlotFigures { name, wal_status, invalidation_reason, .. } = self.slot.as_ref()?;
        let mut danger =
            Danger::of_wal_status(name, wal_status.as_deref()?, invalidation_reason.as_deref())?;
        if self.recovers_lost_slot && danger.remedy == Remedy::Recover {
            danger.remedy = Remedy::Text(
                "none, unless the relay halts: `on_slot_lost: recover` replaces the slot",
            );
        }
        Some(danger)
    }

    /// A relay that stays away fills the disk.
    fn unlimited(&self) -> Option<Danger> {
        let slot = self.slot.as_ref().filter(|_| self.max_slot_wal_keep_size.is_none())?;
        Some(Danger::unlimited(&slot.name))
    }
}

/// What keeps the server from recycling WAL.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum WalHolder {
    Slot,
    OtherSlot(String),
    Archiver,
}

/// One replication slot (`pg_replication_slots`, `pg_stat_replication_slots`).
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct SlotFigures {
    pub name: String,
    #[serde(skip_serializing)]
    pub restart_lsn: Option<Lsn>,
    #[serde(skip_serializing)]
    pub confirmed_flush_lsn: Option<Lsn>,
    /// WAL bytes from `restart_lsn` to the server's position: what the server keeps for it.
    pub retained_wal_bytes: Option<u64>,
    /// WAL bytes from `confirmed_flush_lsn` to the server's position.
    pub confirmed_lag_bytes: Option<u64>,
    /// It is being read.
    pub active: bool,
    pub active_pid: Option<i32>,
    /// `reserved`, `extended`, `unreserved` or `lost`; `None` while nothing is reserved.
    pub wal_status: Option<String>,
    /// Bytes that can still be written before the slot may be lost; may be negative. `None` if
    /// nothing limits that, or it is lost.
    pub safe_wal_size: Option<i64>,
    /// Transactions since the oldest one whose catalogue rows the server keeps for it: vacuum removes
    /// nothing of the catalogues that is younger. `None` if it is lost, because it holds nothing back then.
    pub catalog_xmin_age: Option<i32>,
    /// Since when it has not been read (17 on).
    pub inactive_since: Option<Timestamp>,
    /// How long it has not been read, in seconds: since `inactive_since`, or before 17 since the monitor
    /// first saw it so; 0 while it is read.
    pub inactive_seconds: f64,
    /// Why it cannot be used any more (17 on).
    pub invalidation_reason: Option<String>,
    /// It conflicted with recovery (16 on).
    pub conflicting: Option<bool>,
    /// It is copied to standbys (17 on).
    pub failover: Option<bool>,
    /// It is such a copy (17 on).
    pub synced: Option<bool>,
    /// The cost of decoding since the server's counters were last reset (`pg_stat_replication_slots`), by
    /// counter; `None` before anything was decoded.
    pub decoding: Option<BTreeMap<String, u64>>,
}

impl SlotFigures {
    /// WAL that it needs is gone.
    pub fn is_lost(&self) -> bool {
        self.wal_status.as_deref() == Some("lost")
    }
}

/// A walsender (`pg_stat_replication`, `pg_stat_activity`).
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct Walsender {
    pub pid: i32,
    /// WAL bytes that it has not sent yet.
    pub sent_lag_bytes: Option<u64>,
    /// WAL bytes past what the relay has reported as written.
    pub write_lag_bytes: Option<u64>,
    /// WAL bytes past what the relay has reported as flushed: confirmed.
    pub flush_lag_bytes: Option<u64>,
    /// Anything but `async` makes commits wait for the relay.
    pub sync_state: Option<String>,
    pub wait_event: Option<String>,
    #[serde(skip_serializing)]
    pub is_busy: bool,
    /// For how long it has been decoding without sending anything.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub busy_seconds: Option<f64>,
}

/// A transaction that keeps a slot from moving on.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
pub struct HoldingTransaction {
    /// `None` for a prepared one.
    pub pid: Option<i32>,
    /// The name of a prepared one.
    pub gid: Option<String>,
    pub database: Option<String>,
    pub application_name: Option<String>,
    pub age_seconds: f64,
}
