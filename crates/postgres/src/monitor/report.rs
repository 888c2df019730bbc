//! Defines the report that the slot monitor produces from each sample of the server. The status,
//! the metrics and the alerts read it, and its field names are part of the JSON status.
//!
//! A value that is unavailable is `None`, never a guess. [`SlotReport::missing`] gives the reason.

use std::collections::BTreeMap;

use pgoutbox_postgres_client::ManagedServer;
use pgoutbox_postgres_client::RenderRemedy as _;
use pgoutbox_postgres_jobs::resend::{IncompleteStatus, OpenResend};
use pgoutbox_postgres_jobs::schedule::ScheduleStatus;
use pgoutbox_postgres_replication::standbys::StandbySlot;
use pgoutbox_postgres_store::TableGap;
use pgoutbox_postgres_store::receipts::ReceiptStatus;
use pgoutbox_postgres_store::shards::members::SetStatus;
use pgoutbox_primitives::advice::Advice;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::status::state::{ReportedFailure, ReportedOrigin};
use pgoutbox_report::finding::Remedy;
use pgoutbox_report::lag::LagReport;
use serde::{Deserialize, Serialize};

use super::backfill::BackfillProgress;
use super::columns::ColumnReport;
use super::silence::Silence;
use crate::preflight::danger::Danger;

/// The state of the relay's slot, its tables and the server at the latest sample.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct SlotReport {
    /// The part of the report that every backend provides, including the reason if the sample
    /// failed.
    #[serde(flatten)]
    pub lag: LagReport,
    /// Whether the latest sample failed because the server refused the role or its password.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_login_refused: bool,
    /// Whether the latest sample failed with an error from the server, other than that it is down
    /// or that the database is gone.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_error_from_database: bool,
    /// Whether the lag in seconds is only a lower bound, because the oldest unconfirmed WAL
    /// predates the samples.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_lag_lower_bound: bool,
    /// The current period in which the relay is behind the server and makes no progress, if any.
    #[serde(skip)]
    pub silence: Option<Silence>,
    /// The server's WAL position (`pg_current_wal_lsn()`).
    pub wal_position: Lsn,
    /// The smoothed growth rate of the WAL. `None` before the second sample.
    pub wal_bytes_per_second: Option<f64>,
    /// The server setting in bytes, or `None` if slots may retain unlimited WAL.
    pub max_slot_wal_keep_size: Option<u64>,
    /// `idle_replication_slot_timeout`, or `None` if the server does not invalidate idle slots.
    #[serde(skip_serializing)]
    pub idle_timeout_seconds: Option<f64>,
    /// The relay's slot. `None` if it does not exist, or the relay has none yet.
    pub slot: Option<SlotStatistics>,
    /// The server's other replication slots, if `monitor.all_slots` asks for them.
    pub other_slots: Vec<SlotStatistics>,
    /// The slot's copies on the other hosts of the connection string.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub standbys: Vec<StandbySlot>,
    /// The walsender that serves the relay's slot.
    pub walsender: Option<Walsender>,
    /// Whether `synchronous_standby_names` matches the relay's name. The relay then does not
    /// stream, because the application's commits would wait for it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_synchronous: bool,
    /// The size of the slot's spill files; `None` without `pg_monitor`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spill_file_bytes: Option<u64>,
    /// Whether `large_transactions: stream` is configured.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub streams_large_transactions: bool,
    /// Whether `on_slot_lost: recover` is configured.
    #[serde(skip)]
    pub recovers_lost_slot: bool,
    /// The few oldest open transactions that hold the slot back, oldest first.
    pub holding: Vec<HoldingTransaction>,
    /// Whether the relay's role may see the activity of other roles (`pg_read_all_stats`, part of
    /// `pg_monitor`). Otherwise, their transactions are unknown.
    #[serde(skip_serializing)]
    pub sees_others: bool,
    /// WAL bytes past the confirmed position that the relay has not read yet.
    pub unread_wal_bytes: Option<u64>,
    /// The number of unprocessed rows. Only a polling relay, which has no slot, reports it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unsent_events: Option<u64>,
    /// The relay is a read-only preview, which has neither a slot nor a stored position.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_preview: bool,
    /// Tables with rows that the source will not deliver without a backfill.
    pub gaps: Vec<TableGap>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backfill: Option<BackfillProgress>,
    /// The results of the audit. It is `None` if the relay does not require receipts, unless an
    /// audit has already found rows without one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receipts: Option<ReceiptStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resend: Option<OpenResend>,
    #[serde(skip_serializing_if = "IncompleteStatus::is_empty")]
    pub incomplete_keys: IncompleteStatus,
    /// The status of each schedule table, in which events wait until they are due.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub schedules: Vec<ScheduleStatus>,
    /// The configured columns that a migration has renamed or removed. The JSON status has them as
    /// problems.
    #[serde(skip)]
    pub columns: ColumnReport,
    /// The status of the set of shards. `None` for an unsharded relay that is not being resharded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shards: Option<SetStatus>,
    /// The number of duplicates that the consumers' deduplication table (the inbox) has detected.
    /// `None` if this database has no inbox.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inbox_duplicates: Option<u64>,
    /// The forecast time until the slot may be lost, because `safe_wal_size` is used up or the
    /// idle timeout expires. `None` if the slot approaches neither limit.
    pub seconds_to_exhaustion: Option<f64>,
    /// Whether there are too few samples for a forecast, so that its absence proves nothing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_forecast_pending: bool,
    /// Why the relay has failed to reset the slot's idle timer. It is set only if
    /// `seconds_to_exhaustion` counts down to the idle timeout.
    #[serde(skip)]
    pub idle_timeout_cause: Option<String>,
    /// The free space on the WAL's volume. It requires `monitor.wal_volume_size` or
    /// `monitor.wal_volume_path`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub free_bytes: Option<u64>,
    /// The forecast time until the WAL fills its volume. `None` if it is unknown, or the retained
    /// WAL is not growing.
    pub seconds_to_full_disk: Option<f64>,
    /// The cause of the growth that `seconds_to_full_disk` forecasts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_filled_by: Option<WalHolder>,
    /// The names of the slots that belong to other databases of the server.
    #[serde(default, skip_serializing)]
    pub foreign_slots: Vec<String>,
    /// The forecast time until the parking table reaches its limit. It is set only during an
    /// outage in which parking lets the slot advance.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seconds_to_full_parking: Option<f64>,
    /// Lines for the operator that say which metrics are unavailable, and how to get them.
    pub missing: Vec<String>,
    /// Those lines of `missing` that say what the forecasts could not take into account, such as
    /// the archiver. Alerts quote them.
    #[serde(skip)]
    pub forecast_omissions: Vec<String>,
    /// One line for each danger to the slot or the server, with its fix.
    pub warnings: Vec<String>,
    /// The same dangers in structured form.
    #[serde(skip)]
    pub dangers: Vec<ReportedFailure>,
    /// The managed service that hosts the server, such as Amazon RDS, if any.
    #[serde(skip)]
    pub managed: Option<ManagedServer>,
}

impl SlotReport {
    /// Adds a warning for each condition that currently endangers the slot or the server.
    pub(super) fn warn_of_dangers(&mut self) {
        for (origin, danger) in [
            (ReportedOrigin::SynchronousStandby, self.synchronous_standby_danger()),
            (ReportedOrigin::WalStatus, self.wal_status_danger()),
            (ReportedOrigin::Other, self.unlimited_wal_danger()),
        ] {
            let Some(danger) = danger else { continue };
            let fix = danger.remedy.render(self.managed.as_ref());
            self.add_warning(origin, danger.to_string(), fix);
        }
    }

    pub fn add_warning(&mut self, origin: ReportedOrigin, error: String, fix: String) {
        self.warnings.push(format!("{error}; fix: {fix}"));
        self.dangers.push(ReportedFailure { origin, error, fix: Some(fix) });
    }

    /// Returns the problem and its fix for each standby server that a promotion would leave without
    /// the slot.
    pub fn unsynchronized_standbys(&self) -> Vec<Advice> {
        let name = self.slot.as_ref().map_or("", |slot| &slot.name);
        self.standbys.iter().filter_map(|standby| standby.failover_problem(name)).collect()
    }

    /// Returns the problem and its fix for each other host that is a primary too.
    pub fn other_primaries(&self) -> Vec<Advice> {
        self.standbys.iter().filter_map(StandbySlot::split_brain).collect()
    }

    /// Whether the relay counts as a synchronous standby; `None` if that is unknown.
    pub fn counts_as_synchronous(&self) -> Option<bool> {
        if self.is_synchronous {
            return Some(true);
        }
        let sync_state = self.walsender.as_ref()?.sync_state.as_deref()?;
        Some(sync_state != "async")
    }

    /// Returns a danger if the server treats the relay as a synchronous standby.
    pub fn synchronous_standby_danger(&self) -> Option<Danger> {
        self.counts_as_synchronous()?.then(Danger::synchronous_standby)
    }

    /// Returns a danger if the slot may lose WAL that it needs, or has lost it.
    pub fn wal_status_danger(&self) -> Option<Danger> {
        let SlotStatistics { name, wal_status, invalidation_reason, .. } = self.slot.as_ref()?;
        let mut danger =
            Danger::from_wal_status(name, wal_status.as_deref()?, invalidation_reason.as_deref())?;
        // The operator need not run `pgoutbox recover` if the relay replaces a lost slot itself.
        if self.recovers_lost_slot && danger.remedy == Remedy::Recover {
            danger.remedy = Remedy::Text(
                "none, unless the relay halts: `on_slot_lost: recover` replaces the slot",
            );
        }
        Some(danger)
    }

    /// Without a limit on the slot's WAL, a stopped relay would fill the disk.
    fn unlimited_wal_danger(&self) -> Option<Danger> {
        if self.max_slot_wal_keep_size.is_some() {
            return None;
        }
        let slot = self.slot.as_ref()?;
        Some(Danger::unlimited_wal(&slot.name))
    }
}

/// What keeps the server from recycling WAL.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum WalHolder {
    /// The relay's own slot.
    Slot,
    /// The slot with this name.
    OtherSlot(String),
    Archiver,
}

/// One replication slot (`pg_replication_slots`, `pg_stat_replication_slots`).
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct SlotStatistics {
    pub name: String,
    #[serde(skip_serializing)]
    pub restart_lsn: Option<Lsn>,
    #[serde(skip_serializing)]
    pub confirmed_flush_lsn: Option<Lsn>,
    /// The distance from `restart_lsn` to the end of the WAL.
    pub retained_wal_bytes: Option<u64>,
    /// WAL bytes from `confirmed_flush_lsn` to the server's position.
    pub confirmed_lag_bytes: Option<u64>,
    /// Whether a client is reading the slot.
    pub active: bool,
    pub active_pid: Option<i32>,
    /// `reserved`, `extended`, `unreserved` or `lost`; `None` while nothing is reserved.
    pub wal_status: Option<String>,
    /// Bytes that can still be written before the slot may be lost; may be negative. `None` if
    /// nothing limits the retained WAL, or the slot is already lost.
    pub safe_wal_size: Option<i64>,
    /// The age of `catalog_xmin` in transactions. Vacuum cannot remove catalog rows that were
    /// deleted since then. `None` for a lost slot, which holds nothing back.
    pub catalog_xmin_age: Option<i32>,
    /// When the slot became inactive (PostgreSQL 17 and later).
    pub inactive_since: Option<Timestamp>,
    /// How long the slot has been inactive, or 0 while it is active. Before PostgreSQL 17, this
    /// counts from the first sample that showed it inactive.
    pub inactive_seconds: f64,
    /// Why the server invalidated the slot (PostgreSQL 17 and later).
    pub invalidation_reason: Option<String>,
    /// Whether the slot conflicted with recovery (PostgreSQL 16 and later).
    pub conflicting: Option<bool>,
    /// Whether the slot is enabled for synchronization to standbys (PostgreSQL 17 and later).
    pub failover: Option<bool>,
    /// Whether the slot was synchronized from a primary (PostgreSQL 17 and later).
    pub synced: Option<bool>,
    /// The counters of `pg_stat_replication_slots` since their last reset, by names such as
    /// `spilled_bytes`. `None` before anything was decoded.
    pub decoding: Option<BTreeMap<String, u64>>,
}

impl SlotStatistics {
    /// Whether the server has removed WAL that the slot needs.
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
    /// WAL bytes past what the relay has reported as flushed, which is its confirmed position.
    pub flush_lag_bytes: Option<u64>,
    /// Anything but `async` makes commits wait for the relay.
    pub sync_state: Option<String>,
    pub wait_event: Option<String>,
    /// Whether the walsender is decoding, as opposed to waiting for WAL, the relay or a standby.
    #[serde(skip_serializing)]
    pub is_busy: bool,
    /// For how long it has been decoding without sending anything.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub busy_seconds: Option<f64>,
    /// The standbys that must receive WAL before the walsender sends it.
    #[serde(skip_serializing)]
    pub synchronized_standbys: Vec<SynchronizedStandby>,
}

/// An entry of `synchronized_standby_slots`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct SynchronizedStandby {
    pub slot: String,
    /// WAL bytes that the standby has not confirmed. `None` if the slot is missing or invalid, or
    /// has no standby connected.
    pub lag_bytes: Option<u64>,
}

/// An open transaction that keeps a slot from advancing.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
pub struct HoldingTransaction {
    /// `None` for a prepared transaction.
    pub pid: Option<i32>,
    /// The identifier of a prepared transaction.
    pub gid: Option<String>,
    pub database: Option<String>,
    pub application_name: Option<String>,
    pub age_seconds: f64,
}
