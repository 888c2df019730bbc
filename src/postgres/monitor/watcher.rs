//! Makes a report of a look and of what was seen before. Pure but for the report's time.

use std::time::Duration;

use postgres_protocol::escape::escape_identifier;

use super::age::{Age, Ages};
use super::exhaustion::{Exhaustion, VolumeUsage};
use super::look::{Look, WalFiles};
use super::report::{SlotFigures, SlotReport, Walsender};
use crate::config::{MonitorConfig, WalVolume};
use crate::primitives::lsn::Lsn;
use crate::primitives::timestamp::Timestamp;
use crate::relay::report::state::{RelayStatus, State};

/// Before there are samples, the WAL's files show an age; they are not looked at more often for that.
const FILES_AGAIN: Duration = Duration::from_secs(30);

/// What is remembered from look to look.
#[derive(Debug)]
pub(super) struct Watcher {
    pub(super) config: MonitorConfig,
    /// The relay's own, for what it must be granted.
    pub(super) role: String,
    ages: Ages,
    exhaustion: Exhaustion,
    file_age: Option<FileAge>,
    /// Since when the slot has been seen without a reader.
    inactive_since: Option<Duration>,
    /// The relay's position, and since when every sample has shown the walsender at work there.
    busy_since: Option<(Lsn, Duration)>,
}

/// How old the WAL's files say that a position is.
#[derive(Clone, Copy, Debug)]
struct FileAge {
    position: Lsn,
    asked_at: Duration,
    age: Duration,
}

/// What was read besides the server's views.
#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    pub(super) files: Option<WalFiles>,
    /// Free bytes at `monitor.wal_volume_path`, or why they are not known.
    pub(super) free: Option<Result<u64, String>>,
}

/// What a report lacks, and why.
struct ReportOmissions {
    /// One line for each reason that figures are unavailable.
    figures: Vec<String>,
    /// One line for each factor that the forecast ignores.
    forecast: Vec<String>,
}

impl Watcher {
    pub(super) fn new(config: MonitorConfig, role: String) -> Self {
        Self {
            role,
            ages: Ages::default(),
            exhaustion: Exhaustion::new(config.interval),
            file_age: None,
            inactive_since: None,
            busy_since: None,
            config,
        }
    }

    /// Remembers the look's positions. Gives one if the WAL's files must be looked at too, for the age of
    /// that position.
    pub(super) fn remember(&mut self, now: Duration, look: &Look) -> Option<Lsn> {
        let position = look.report.wal_position;
        let slot = look.report.slot.as_ref();
        let confirmed = slot.and_then(|slot| slot.confirmed_flush_lsn);
        self.ages.look(now, position);
        self.exhaustion.add_sample(now, look);
        let is_for_size = matches!(self.config.wal_volume, Some(WalVolume::Size(_)));
        let is_for_age = confirmed.is_some_and(|confirmed| {
            matches!(self.ages.of(now, confirmed), Age::AtLeast(_))
                && self.file_age.is_none_or(|known| {
                    known.position != confirmed && now >= known.asked_at + FILES_AGAIN
                })
        });
        (look.lists_wal && (is_for_size || is_for_age)).then(|| confirmed.unwrap_or_default())
    }

    /// The report of a look whose positions are remembered.
    pub(super) fn report(
        &mut self,
        now: Duration,
        mut look: Look,
        disk: &Disk,
        relay: &RelayStatus,
    ) -> SlotReport {
        let missing = self.missing(&look, disk, relay);
        let volume = self.volume(&look, disk);
        let has_outage_just_ended = self.exhaustion.has_outage_just_ended(now, relay.wal_budget);
        let expects_release = has_outage_just_ended || leaves_slot_to_others(relay);
        self.exhaustion.forecast(&mut look, volume, relay.wal_budget, expects_release);
        let mut report = look.report;
        report.lag.looked_at = Some(Timestamp::now());
        if let Some(slot) = &mut report.slot {
            self.note_reader(now, slot);
            // WAL that is not read yet: all that is not confirmed, if the relay has read nothing.
            let unheard = report.wal_position.bytes_since(relay.received.lsn());
            report.unread_wal_bytes = slot.confirmed_lag_bytes.map(|lag| lag.min(unheard));
            report.lag.lag_seconds = self.lag(now, slot, disk, relay);
        }
        self.note_work(now, report.walsender.as_mut(), relay.received.lsn());
        report.missing = [missing.figures, missing.forecast.clone()].concat();
        report.forecast_omissions = missing.forecast;
        report.warnings =
            report.dangers().map(|danger| danger.with_fix(report.managed.as_ref())).collect();
        report
    }

    fn note_work(&mut self, now: Duration, walsender: Option<&mut Walsender>, received: Lsn) {
        let earlier = self.busy_since.take().filter(|(position, _)| *position == received);
        // A standby relay receives nothing.
        if let Some(walsender) = walsender.filter(|it| it.is_busy && received != Lsn::ZERO) {
            walsender.busy_seconds =
                earlier.map(|(_, since)| now.saturating_sub(since).as_secs_f64());
            self.busy_since = earlier.or(Some((received, now)));
        }
    }

    /// Servers before 17 do not say since when a slot has not been read.
    fn note_reader(&mut self, now: Duration, slot: &mut SlotFigures) {
        if slot.active {
            self.inactive_since = None;
        } else if slot.inactive_since.is_none() {
            let since = *self.inactive_since.get_or_insert(now);
            slot.inactive_seconds = now.saturating_sub(since).as_secs_f64();
        }
    }

    /// Age of the oldest WAL that is not confirmed.
    fn lag(
        &mut self,
        now: Duration,
        slot: &SlotFigures,
        disk: &Disk,
        relay: &RelayStatus,
    ) -> Option<f64> {
        let confirmed = slot.confirmed_flush_lsn?;
        if let Some(age) = disk.files.and_then(|files| files.segment_age_seconds) {
            let age = Duration::try_from_secs_f64(age).unwrap_or_default();
            self.file_age = Some(FileAge { position: confirmed, asked_at: now, age });
        }
        let least = match self.ages.of(now, confirmed) {
            Age::Known(age) => return Some(age.as_secs_f64()),
            Age::AtLeast(age) => age,
        };
        let of_file = self
            .file_age
            .map_or(Duration::ZERO, |known| known.age + now.saturating_sub(known.asked_at));
        // An event that was read has the time of its commit.
        let of_event = relay
            .oldest_unacknowledged
            .map_or(0.0, |commit| Timestamp::now().seconds_since(commit));
        Some(least.max(of_file).as_secs_f64().max(of_event))
    }

    fn volume(&self, look: &Look, disk: &Disk) -> Option<VolumeUsage> {
        let retained = look
            .retained_from()
            .into_iter()
            .flatten()
            .min()
            .map(|it| look.report.wal_position.bytes_since(it));
        let wal = disk.files.and_then(|files| files.used_bytes).or(retained);
        let free = match (&self.config.wal_volume, &disk.free) {
            (Some(WalVolume::Size(size)), _) => size.saturating_sub(wal?),
            (Some(WalVolume::Path(_)), Some(Ok(free))) => *free,
            _ => return None,
        };
        Some(VolumeUsage { wal: wal.unwrap_or_default(), free })
    }

    /// A line for the figures that are not available for one reason, with what to do about it.
    fn missing(&self, look: &Look, disk: &Disk, relay: &RelayStatus) -> ReportOmissions {
        let mut lines = Vec::new();
        let grant = format!("GRANT pg_monitor TO {}", escape_identifier(&self.role));
        if !look.report.sees_others {
            lines.push(format!(
                "the walsender's positions and `sync_state`, and the open transactions of other \
                 roles: `{grant}`"
            ));
        }
        if !look.lists_wal {
            lines.push(format!("the size and age of WAL files (`pg_ls_waldir`): `{grant}`"));
        }
        if look.version < 170_000 {
            let newer = "`inactive_since`, `invalidation_reason`, `failover` and `synced`";
            lines.push(format!("{newer}: only PostgreSQL 17 and later report them"));
        }
        lines.extend(match &relay.slot {
            Some(_) if look.report.slot.is_some() || look.report.backfill.is_some() => None,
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
            && (look.report.max_slot_wal_keep_size.is_none() || look.archiver.is_some())
        {
            lines.push(format!(
                "{until_full}: set `monitor.wal_volume_size` or `monitor.wal_volume_path`"
            ));
        } else if look.archiver.as_ref().is_some_and(|it| it.position().is_none()) {
            forecast.push(
                "the forecast omits the archiver until `pg_stat_archiver` names a WAL segment"
                    .to_owned(),
            );
        }
        if leaves_slot_to_others(relay) && look.wal_budget.is_some() && lacks_broker(relay) {
            forecast.push("the forecast omits the limits of parking, because this relay does not read the slot".to_owned());
        }
        ReportOmissions { figures: lines, forecast }
    }
}

fn leaves_slot_to_others(relay: &RelayStatus) -> bool {
    match relay.state {
        State::Standby { .. } => true,
        State::Starting { .. } => lacks_broker(relay),
        _ => false,
    }
}

fn lacks_broker(relay: &RelayStatus) -> bool {
    relay.sinks.iter().any(|it| !it.connected)
}

#[cfg(test)]
mod tests;
