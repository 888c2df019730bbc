//! Builds a [`SlotReport`] from the latest sample of the server and the earlier ones, which lag and
//! forecasts need.
//!
//! For each sample, the slot monitor calls [`Watcher::record_sample`], measures the disk if
//! necessary, and then calls [`Watcher::report`]. The module does no I/O, apart from reading the
//! wall clock. `now` and the other points in time are durations since a fixed moment of the
//! caller's choice.

use std::time::Duration;

use pgoutbox_config::{MonitorConfig, WalVolume};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::ownership::Ownership;
use pgoutbox_relay::status::state::RelayStatus;
use postgres_protocol::escape::escape_identifier;

use super::age::{Age, WalAges};
use super::exhaustion::{ExhaustionForecaster, VolumeUsage};
use super::look::{ServerSample, WalFiles};
use super::report::{SlotReport, SlotStatistics, Walsender};
use super::silence::Silence;

/// The samples cannot tell the age of WAL that was written before the first of them, so that age is
/// taken from the modification time of its file. `pg_wal` is listed for this purpose at most once
/// per this interval.
const MIN_WAL_LISTING_INTERVAL: Duration = Duration::from_secs(30);

/// Keeps the history of the samples.
#[derive(Debug)]
pub(super) struct Watcher {
    pub(super) config: MonitorConfig,
    /// The relay's database role, which the suggested `GRANT` statements name.
    pub(super) role: String,
    wal_ages: WalAges,
    /// Forecasts when the slot is lost and when the disk or the parking table is full.
    exhaustion: ExhaustionForecaster,
    file_age: Option<FileAge>,
    /// Since when the slot has been seen without a reader.
    inactive_since: Option<Duration>,
    /// The position that the relay has received, and since when the walsender has been busy
    /// without advancing it.
    busy_since: Option<(Lsn, Duration)>,
    silence: Option<Silence>,
}

/// The minimum age of the WAL at `position`, according to the modification time of its segment
/// file.
#[derive(Clone, Copy, Debug)]
struct FileAge {
    position: Lsn,
    measured_at: Duration,
    age: Duration,
}

/// The measurements of the disk that accompany a sample. A field is `None` if it was not measured.
#[derive(Clone, Debug, Default)]
pub(super) struct DiskSample {
    pub(super) files: Option<WalFiles>,
    /// Free bytes at `monitor.wal_volume_path`, or why they are not known.
    pub(super) free: Option<Result<u64, String>>,
}

/// What a report lacks, and why.
struct ReportOmissions {
    /// One line for each reason that metrics are unavailable.
    metrics: Vec<String>,
    /// One line for each factor that the forecast ignores.
    forecast: Vec<String>,
}

impl Watcher {
    pub(super) fn new(config: MonitorConfig, role: String) -> Self {
        Self {
            role,
            wal_ages: WalAges::default(),
            exhaustion: ExhaustionForecaster::new(config.interval),
            file_age: None,
            inactive_since: None,
            busy_since: None,
            silence: None,
            config,
        }
    }

    /// Adds the sample's positions to the history. If the report also needs a listing of `pg_wal`,
    /// returns the position for which the listing should report the age of the segment file.
    pub(super) fn record_sample(&mut self, now: Duration, sample: &ServerSample) -> Option<Lsn> {
        let position = sample.report.wal_position;
        let slot = sample.report.slot.as_ref();
        let confirmed = slot.and_then(|slot| slot.confirmed_flush_lsn);
        self.wal_ages.add_sample(now, position);
        self.exhaustion.add_sample(now, sample);

        let needs_wal_size = matches!(self.config.wal_volume, Some(WalVolume::Size(_)));
        // The file's age is needed if the samples give only a lower bound for the age of the
        // confirmed position. It is measured again only after that position has moved.
        let needs_file_age = confirmed.is_some_and(|confirmed| {
            let predates_samples = matches!(self.wal_ages.age_of(now, confirmed), Age::AtLeast(_));
            predates_samples
                && self.file_age.is_none_or(|previous| {
                    previous.position != confirmed
                        && now >= previous.measured_at + MIN_WAL_LISTING_INTERVAL
                })
        });
        // `lists_wal` says that the server is a primary, and that the role may list `pg_wal`.
        let should_list_wal = sample.lists_wal && (needs_wal_size || needs_file_age);
        // Without a confirmed position, only the listing's total size is needed, and position zero
        // is a placeholder.
        should_list_wal.then(|| confirmed.unwrap_or_default())
    }

    /// Builds the report of a sample that was already passed to [`Self::record_sample`].
    pub(super) fn report(
        &mut self,
        now: Duration,
        mut sample: ServerSample,
        disk: &DiskSample,
        relay: &RelayStatus,
    ) -> SlotReport {
        let missing = self.omissions(&sample, disk, relay);
        let volume = self.volume_usage(&sample, disk);
        let has_outage_just_ended = self.exhaustion.has_outage_just_ended(now, relay.wal_budget);
        // The forecast normally extrapolates the slot's recent movement, but in two cases it
        // expects a stalled slot to advance:
        //
        // - An outage has just ended. `restart_lsn` follows the relay's progress with a delay.
        // - Another instance reads the slot. That instance is assumed to park events in time.
        let expects_slot_to_advance = has_outage_just_ended || defers_to_other_instance(relay);
        self.exhaustion.forecast(&mut sample, volume, relay.wal_budget, expects_slot_to_advance);

        let mut report = sample.report;
        report.lag.looked_at = Some(Timestamp::now());
        if let Some(slot) = &mut report.slot {
            self.update_inactive_time(now, slot);
            // A relay that has received nothing yet is at position zero, which would make all WAL
            // count as unread. The result is therefore limited to the unconfirmed WAL.
            let bytes_past_received = report.wal_position.bytes_since(relay.received.lsn());
            report.unread_wal_bytes =
                slot.confirmed_lag_bytes.map(|lag| lag.min(bytes_past_received));
            report.lag.lag_seconds = self.lag_seconds(now, slot, disk, relay);
            report.is_lag_lower_bound = slot.confirmed_flush_lsn.is_some_and(|confirmed| {
                matches!(self.wal_ages.age_of(now, confirmed), Age::AtLeast(_))
            });
        }
        self.silence = Silence::after_sample(self.silence, &report, relay, Timestamp::now());
        report.silence = self.silence;
        self.update_busy_time(now, report.walsender.as_mut(), relay.received.lsn());

        report.missing = [missing.metrics, missing.forecast.clone()].concat();
        report.forecast_omissions = missing.forecast;
        report.warn_of_dangers();
        report
    }

    /// Sets `walsender.busy_seconds` to how long it has been decoding while the relay stayed at
    /// `received`.
    fn update_busy_time(
        &mut self,
        now: Duration,
        walsender: Option<&mut Walsender>,
        received: Lsn,
    ) {
        let earlier = self.busy_since.take().filter(|(position, _)| *position == received);
        // A standby instance receives nothing, so its position stays at zero however well the
        // walsender progresses.
        if let Some(walsender) = walsender
            && walsender.is_busy
            && received != Lsn::ZERO
        {
            walsender.busy_seconds =
                earlier.map(|(_, since)| now.saturating_sub(since).as_secs_f64());
            self.busy_since = earlier.or(Some((received, now)));
        }
    }

    /// Derives `slot.inactive_seconds` from the samples, for servers before PostgreSQL 17, which do
    /// not report it.
    fn update_inactive_time(&mut self, now: Duration, slot: &mut SlotStatistics) {
        if slot.active {
            self.inactive_since = None;
        } else if slot.inactive_since.is_none() {
            let since = *self.inactive_since.get_or_insert(now);
            slot.inactive_seconds = now.saturating_sub(since).as_secs_f64();
        }
    }

    /// Returns the age of the oldest unconfirmed WAL, or `None` if the slot has no confirmed
    /// position.
    fn lag_seconds(
        &mut self,
        now: Duration,
        slot: &SlotStatistics,
        disk: &DiskSample,
        relay: &RelayStatus,
    ) -> Option<f64> {
        let confirmed = slot.confirmed_flush_lsn?;
        if let Some(age) = disk.files.and_then(|files| files.segment_age_seconds) {
            let age = Duration::try_from_secs_f64(age).unwrap_or_default();
            self.file_age = Some(FileAge { position: confirmed, measured_at: now, age });
        }
        let observed_age = match self.wal_ages.age_of(now, confirmed) {
            Age::Known(age) => return Some(age.as_secs_f64()),
            Age::AtLeast(age) => age,
        };

        // The WAL predates the first sample, so the best estimate is the greatest of three lower
        // bounds.
        let segment_age = self
            .file_age
            .map_or(Duration::ZERO, |known| known.age + now.saturating_sub(known.measured_at));
        let event_age_seconds = relay
            .oldest_unacknowledged
            .map_or(0.0, |commit| Timestamp::now().seconds_since(commit));
        Some(observed_age.max(segment_age).as_secs_f64().max(event_age_seconds))
    }

    /// Returns the size of the WAL and the free space on its volume, or `None` if the free space is
    /// unknown.
    fn volume_usage(&self, sample: &ServerSample, disk: &DiskSample) -> Option<VolumeUsage> {
        // Without a listing of `pg_wal`, its size is estimated from what the slots and the archiver
        // retain.
        let oldest_retained = sample.retained_from().into_iter().flatten().min();
        let retained = oldest_retained.map(|lsn| sample.report.wal_position.bytes_since(lsn));
        let wal = disk.files.and_then(|files| files.used_bytes).or(retained);
        let free = match (&self.config.wal_volume, &disk.free) {
            (Some(WalVolume::Size(size)), _) => size.saturating_sub(wal?),
            (Some(WalVolume::Path(_)), Some(Ok(free))) => *free,
            _ => return None,
        };
        Some(VolumeUsage { wal: wal.unwrap_or_default(), free })
    }

    /// Explains which metrics are unavailable and how to get them, and which factors the forecast
    /// ignores.
    fn omissions(
        &self,
        sample: &ServerSample,
        disk: &DiskSample,
        relay: &RelayStatus,
    ) -> ReportOmissions {
        let mut lines = Vec::new();
        let grant = format!("GRANT pg_monitor TO {}", escape_identifier(&self.role));
        // `sees_others` says that the role may see the activity of other roles.
        if !sample.report.sees_others {
            lines.push(format!(
                "the walsender's positions and `sync_state`, and the open transactions of other \
                 roles: `{grant}`"
            ));
        }
        if !sample.lists_wal {
            let advice = if sample.has_pg_monitor {
                "this server does not provide them".to_owned()
            } else {
                format!("`{grant}`")
            };
            lines.push(format!("the size and age of WAL files (`pg_ls_waldir`): {advice}"));
        }
        if sample.version < 170_000 {
            let newer = "`inactive_since`, `invalidation_reason`, `failover` and `synced`";
            lines.push(format!("{newer}: only PostgreSQL 17 and later report them"));
        }
        lines.extend(match &relay.slot {
            Some(_) if sample.report.slot.is_some() => None,
            Some(name) => Some(format!("slot metrics: slot `{name}` does not exist")),
            None => Some(
                "slot metrics: the temporary slot does not exist until the relay starts \
                      streaming"
                    .to_owned(),
            ),
        });

        let mut forecast = Vec::new();
        let until_full = "the time until the disk is full is unknown";
        if let Some(Err(why)) = &disk.free {
            lines.push(format!("{until_full}: `monitor.wal_volume_path` {why}"));
        } else if self.config.wal_volume.is_none()
            && (sample.report.max_slot_wal_keep_size.is_none() || sample.archiver.is_some())
        {
            // Advise configuring the volume only if something can fill it: a slot without a size
            // limit, or a WAL archiver that may fail.
            lines.push(format!(
                "{until_full}: set `monitor.wal_volume_size` or `monitor.wal_volume_path`"
            ));
        } else if sample.archiver.as_ref().is_some_and(|it| it.position().is_none()) {
            forecast.push(
                "the forecast omits the archiver until `pg_stat_archiver` names a WAL segment"
                    .to_owned(),
            );
        }
        // During an outage, the instance that reads the slot parks events once its lag exceeds the
        // WAL budget. Only that instance knows how much more it can park.
        if defers_to_other_instance(relay)
            && sample.wal_budget.is_some()
            && has_disconnected_sink(relay)
        {
            forecast.push("the forecast omits the limits of parking, because this relay does not read the slot".to_owned());
        }
        ReportOmissions { metrics: lines, forecast }
    }
}

/// Whether another instance may be reading the slot, because this one stands by or cannot start
/// until a sink connects.
fn defers_to_other_instance(relay: &RelayStatus) -> bool {
    matches!(relay.ownership, Ownership::Standby { .. } | Ownership::LacksBroker)
}

fn has_disconnected_sink(relay: &RelayStatus) -> bool {
    relay.sinks.iter().any(|it| !it.connected)
}

#[cfg(test)]
mod tests;
