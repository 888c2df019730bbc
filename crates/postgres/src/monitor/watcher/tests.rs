//! Tests the lag, forecasts and warnings that the slot monitor's `Watcher` derives from synthetic
//! samples of a server.
//!
//! `seconds_to_exhaustion` is the forecast of when the slot exceeds `max_slot_wal_keep_size` and is
//! lost. In the tests of forecasts, the WAL grows by 1 MiB/s, so a forecast in seconds equals the
//! space that is left in MiB.
//!
//! The forecast expects parking to release the slot 120 s after the lag exceeds the WAL budget.
//! `parking_headroom` is how much more WAL can be written before parking reaches its limit.

use pgoutbox_relay::status::state::{BudgetState, BudgetStatus};
use serde_json::json;

use super::*;
use crate::monitor::{HoldingTransaction, WalHolder};

const MIB: u64 = 1 << 20;
/// The `restart_lsn` and confirmed position of the slots. It is the start of WAL segment 0x40.
const SLOT_LSN: u64 = 1 << 30;

fn relay_status() -> RelayStatus {
    RelayStatus { slot: Some("mine".to_owned()), ..RelayStatus::default() }
}

/// Returns a sample in which the WAL ends `lag_bytes` past the slot. The slot may retain 100 MiB.
/// The relay's role may see the sessions of other roles (`sees_others`), and list the WAL files
/// (`lists_wal`).
fn sample_with_lag(lag_bytes: u64) -> ServerSample {
    let start = Lsn::new(SLOT_LSN).to_string();
    let sample = json!({
        "wal_position": Lsn::new(SLOT_LSN + lag_bytes).to_string(),
        "version": 150_000,
        "max_slot_wal_keep_size": 100 * MIB,
        "sees_others": true,
        "lists_wal": true,
        "max_wal_size": 1024 * MIB,
        "slot": {
            "name": "mine",
            "restart_lsn": start,
            "confirmed_flush_lsn": start,
            "retained_wal_bytes": lag_bytes,
            "confirmed_lag_bytes": lag_bytes,
            "wal_status": "reserved",
            "safe_wal_size": 100 * MIB as i64 - lag_bytes as i64,
        },
    });
    serde_json::from_value(sample).unwrap()
}

struct Fixture {
    watcher: Watcher,
    relay: RelayStatus,
    disk: DiskSample,
}

impl Fixture {
    /// `wal_volume` is the configured size or path of the WAL's volume. With `None`, the disk is
    /// not monitored.
    fn new(wal_volume: Option<WalVolume>) -> Self {
        let interval = Duration::from_secs(5);
        let config = MonitorConfig { interval, all_slots: false, wal_volume };
        let watcher = Watcher::new(config, "relay".to_owned());
        Self { watcher, relay: relay_status(), disk: DiskSample::default() }
    }

    fn report_at(&mut self, seconds: u64, sample: ServerSample) -> SlotReport {
        let now = Duration::from_secs(seconds);
        self.watcher.record_sample(now, &sample);
        self.watcher.report(now, sample, &self.disk, &self.relay)
    }

    /// Returns the reports of `count` samples, taken 5 s apart while the WAL grows by 1 MiB/s.
    fn reports(&mut self, count: u64) -> Vec<SlotReport> {
        (1..=count).map(|n| self.report_at(5 * n, sample_with_lag(5 * n * MIB))).collect()
    }
}

#[test]
fn unread_wal_is_measured_from_the_received_position() {
    let mut fixture = Fixture::new(None);
    let unread = |report: SlotReport| report.unread_wal_bytes;
    // The relay has received nothing yet, so all WAL after the slot's position is unread.
    assert_eq!(
        unread(fixture.report_at(5, sample_with_lag(7 * MIB))),
        Some(7 * MIB),
        "nothing was read yet"
    );
    fixture.relay.received = Lsn::new(SLOT_LSN + 5 * MIB).into();
    assert_eq!(unread(fixture.report_at(10, sample_with_lag(7 * MIB))), Some(2 * MIB));
}

#[test]
fn wal_files_are_listed_only_when_their_age_or_size_is_needed() {
    let mut fixture = Fixture::new(None);
    // `record_sample` returns a position only if it needs a listing of `pg_wal`.
    let mut requests_listing = |seconds, sample| {
        fixture.watcher.record_sample(Duration::from_secs(seconds), &sample).is_some()
    };
    // The role lacks the privilege to list the files, so no listing is requested.
    assert!(
        !requests_listing(1, ServerSample { lists_wal: false, ..sample_with_lag(MIB) }),
        "they may not be listed"
    );
    // Some WAL was left unconfirmed before the first sample, so only its file can date it.
    assert!(requests_listing(2, sample_with_lag(MIB)), "before the first look something was left");
    // The end of the WAL moves backwards, as if another server had answered, so the watcher
    // discards its earlier samples. The slot has confirmed all WAL, so there is no WAL whose
    // age is needed.
    assert!(
        !requests_listing(3, sample_with_lag(0)),
        "all is confirmed: another server's position, in truth"
    );
    // The watcher has seen this WAL appear between two samples, so it knows its age.
    assert!(!requests_listing(8, sample_with_lag(MIB)), "this was seen to come");
    // With a configured volume size, the size of the files is always needed.
    let mut sized = Fixture::new(Some(WalVolume::Size(MIB)));
    assert!(sized.watcher.record_sample(Duration::ZERO, &sample_with_lag(0)).is_some());
}

#[test]
fn wal_from_before_the_first_sample_is_dated_by_its_file_or_its_event() {
    let mut fixture = Fixture::new(None);
    fixture.disk.files = Some(WalFiles { used_bytes: None, segment_age_seconds: Some(600.0) });
    assert_eq!(fixture.report_at(10, sample_with_lag(MIB)).lag.lag_seconds, Some(600.0));
    fixture.disk.files = None;
    // Without a new listing, the 10 s since the last one are added to the file's age.
    assert_eq!(fixture.report_at(20, sample_with_lag(MIB)).lag.lag_seconds, Some(610.0));

    // An unacknowledged event that is older than the file determines the lag.
    let hour_ago = Timestamp::now().as_micros() - 3_600_000_000;
    fixture.relay.oldest_unacknowledged = Some(Timestamp::from_micros(hour_ago));
    let lag = fixture.report_at(30, sample_with_lag(MIB)).lag.lag_seconds.unwrap();
    assert!((3600.0..3610.0).contains(&lag), "{lag}");
}

#[test]
fn lag_counts_from_the_first_sample_with_unconfirmed_wal() {
    let mut fixture = Fixture::new(None);
    assert_eq!(fixture.report_at(10, sample_with_lag(0)).lag.lag_seconds, Some(0.0));
    assert_eq!(fixture.report_at(15, sample_with_lag(1)).lag.lag_seconds, Some(0.0));
    assert_eq!(fixture.report_at(20, sample_with_lag(1)).lag.lag_seconds, Some(5.0));
}

#[test]
fn a_lost_slot_has_no_time_left() {
    let mut lost = sample_with_lag(0);
    let slot = json!({"name": "mine", "wal_status": "lost", "restart_lsn": null});
    lost.report.slot = serde_json::from_value(slot).unwrap();
    let report = Fixture::new(None).report_at(5, lost);
    assert_eq!(report.seconds_to_exhaustion, Some(0.0));
    assert_eq!((report.lag.lag_seconds, report.unread_wal_bytes), (None, None));
}

#[test]
fn without_a_limit_there_is_a_warning_and_no_forecast() {
    let mut fixture = Fixture::new(None);
    for n in 1..20 {
        let mut sample = sample_with_lag(5 * n * MIB);
        sample.report.max_slot_wal_keep_size = None;
        sample.report.slot.as_mut().unwrap().safe_wal_size = None;
        let report = fixture.report_at(5 * n, sample);
        assert_eq!(report.seconds_to_exhaustion, None);
        assert!(report.warnings[0].contains("max_slot_wal_keep_size"), "{:?}", report.warnings);
    }
}

#[test]
fn the_disk_forecast_uses_the_configured_volume_size_or_path() {
    let seconds_to_full_disk = |wal_volume, disk| {
        let mut fixture = Fixture { disk, ..Fixture::new(wal_volume) };
        fixture.reports(10)[9].seconds_to_full_disk
    };
    // The WAL files occupy 200 of the 1,000 MiB. If they cannot be listed, the 50 MiB that the slot
    // retains by then count instead.
    let size = || Some(WalVolume::Size(1000 * MIB));
    let files = WalFiles { used_bytes: Some(200 * MIB), segment_age_seconds: None };
    assert_eq!(
        seconds_to_full_disk(size(), DiskSample { files: Some(files), free: None }),
        Some(800.0)
    );
    assert_eq!(seconds_to_full_disk(size(), DiskSample::default()), Some(950.0));
    let free = DiskSample { files: None, free: Some(Ok(70 * MIB)) };
    assert_eq!(seconds_to_full_disk(Some(WalVolume::Path("/wal".into())), free), Some(70.0));
    assert_eq!(seconds_to_full_disk(None, DiskSample::default()), None);
}

#[test]
fn before_postgresql_17_inactivity_counts_from_the_first_inactive_sample() {
    let mut fixture = Fixture::new(None);
    let inactive = |report: SlotReport| report.slot.unwrap().inactive_seconds;
    assert_eq!(inactive(fixture.report_at(10, sample_with_lag(0))), 0.0);
    assert_eq!(inactive(fixture.report_at(25, sample_with_lag(0))), 15.0);
    let mut active = sample_with_lag(0);
    active.report.slot.as_mut().unwrap().active = true;
    assert_eq!(inactive(fixture.report_at(30, active)), 0.0);
    assert_eq!(inactive(fixture.report_at(35, sample_with_lag(0))), 0.0);
}

#[test]
fn a_missing_slot_is_named_in_the_report() {
    let mut gone = sample_with_lag(0);
    gone.report.slot = None;
    let report = Fixture::new(None).report_at(5, gone);
    assert!(report.slot.is_none() && report.lag.lag_seconds.is_none());
    assert!(report.missing.iter().any(|line| line.contains("`mine`")), "{:?}", report.missing);
}

/// Returns the report after 50 s at 1 MiB/s, when the slot has 50 MiB left and the volume 1,950
/// MiB. `budget` is the state of the relay's WAL budget. `change` modifies each sample.
fn forecast(budget: Option<BudgetStatus>, change: impl Fn(&mut ServerSample)) -> SlotReport {
    let mut fixture = Fixture::new(Some(WalVolume::Size(2000 * MIB)));
    fixture.relay.wal_budget = budget;
    let mut report = SlotReport::default();
    for n in 1..=10 {
        let mut sample = sample_with_lag(5 * n * MIB);
        change(&mut sample);
        report = fixture.report_at(5 * n, sample);
    }
    report
}

/// The slots are lost at 100 MiB, long before they could fill the volume. No such limit applies to
/// WAL that waits for the archiver.
#[test]
fn the_slot_limit_bounds_slots_but_not_the_archiver() {
    // `file` is the WAL file that the archiver tried last. If that attempt failed, it still needs
    // this file, and otherwise the next one.
    let with_last_archive_attempt = |file: &str, has_failed| {
        let archiver = json!({"file": file, "has_failed": has_failed, "segment_size": 16 * MIB});
        forecast(None, |sample| {
            sample.archiver = serde_json::from_value(archiver.clone()).unwrap();
            sample.oldest_other_slot = Some(("other".to_owned(), Lsn::new(SLOT_LSN)));
        })
    };
    // The WAL ends 50 MiB after the start of segment 0x40. With 16 MiB per segment, that is in
    // segment 0x43, so an archiver that has finished 0x42 keeps up.
    let healthy = with_last_archive_attempt("000000010000000000000042", false);
    assert_eq!((healthy.seconds_to_exhaustion, healthy.seconds_to_full_disk), (Some(50.0), None));

    // Both of these archivers still need segment 0x40.
    let failing = with_last_archive_attempt("000000010000000000000040", true);
    let stalled = with_last_archive_attempt("00000001000000000000003F", false);
    for report in [failing, stalled] {
        assert_eq!(
            (report.seconds_to_full_disk, report.disk_filled_by),
            (Some(1950.0), Some(WalHolder::Archiver))
        );
    }
    // A timeline history file does not reveal the archiver's position.
    assert!(
        with_last_archive_attempt("00000002.history", true)
            .missing
            .iter()
            .any(|it| it.contains("omits the archiver"))
    );
}

#[test]
fn parking_extends_the_forecast_only_if_it_can_release_the_wal() {
    let budget = Some(BudgetStatus {
        bytes: 60 * MIB,
        parking_headroom: Some(5000 * MIB),
        ..BudgetStatus::default()
    });
    let without_slot_limit = |change: fn(&mut ServerSample)| {
        forecast(budget, |sample| {
            sample.report.max_slot_wal_keep_size = None;
            change(sample);
        })
    };
    // Parking absorbs 5,000 MiB of WAL, and only then do the remaining 1,950 MiB of the volume
    // fill.
    let report = without_slot_limit(|_| {});
    assert_eq!(
        (report.seconds_to_full_parking, report.seconds_to_full_disk),
        (Some(5000.0), Some(6950.0))
    );
    // Parking would advance the slot at 180 MiB, which is the budget plus 120 s of WAL. The slot's
    // limit of 100 MiB comes first.
    assert_eq!(
        forecast(budget, |_| {}).seconds_to_exhaustion,
        Some(50.0),
        "the limit is reached first"
    );
    // Parking cannot release WAL that another slot or a long transaction holds. A transaction
    // counts as long from an age of 60 s.
    let held = without_slot_limit(|sample| {
        sample.report.holding.push(HoldingTransaction { age_seconds: 90.0, ..Default::default() });
    });
    assert_eq!(held.seconds_to_full_disk, Some(1950.0));
    let other = without_slot_limit(|sample| {
        sample.oldest_other_slot = Some(("other".to_owned(), Lsn::new(SLOT_LSN)));
    });
    assert_eq!(other.disk_filled_by, Some(WalHolder::OtherSlot("other".to_owned())));
}

/// Normally, a slot that keeps advancing gets no forecast. Once the parking table is full
/// (`Capped`), the slot will advance no further, so its remaining 50 MiB are expected to
/// fill.
#[test]
fn full_parking_has_a_forecast_although_the_slot_has_just_advanced() {
    let budget = BudgetStatus { state: BudgetState::Capped, ..BudgetStatus::default() };
    let keep_slot_at_wal_end = |sample: &mut ServerSample| {
        sample.report.slot.as_mut().unwrap().restart_lsn = Some(sample.report.wal_position);
    };
    assert_eq!(forecast(None, keep_slot_at_wal_end).seconds_to_exhaustion, None);
    assert_eq!(forecast(Some(budget), keep_slot_at_wal_end).seconds_to_exhaustion, Some(50.0));
}

/// A standby instance assumes that the active instances park events to advance their slots. It
/// stops assuming that once a slot retains more than the budget plus 120 s of WAL, which is 180 MiB
/// here.
#[test]
fn a_standby_assumes_that_active_shards_park_until_their_lag_disproves_it() {
    // Returns what is forecast to fill the disk after `samples` samples, each of which adds 5 MiB
    // to both slots' lag. `is_shard` says whether the second slot belongs to another shard of
    // this relay's set.
    let filled_by = |samples: u64, budget: Option<u64>, is_shard: bool| {
        let mut fixture = Fixture::new(Some(WalVolume::Size(2000 * MIB)));
        fixture.relay.ownership = Ownership::Standby { holder: String::new() };
        let mut holder = None;
        for n in 1..=samples {
            let mut sample = sample_with_lag(5 * n * MIB);
            sample.report.max_slot_wal_keep_size = None;
            sample.oldest_other_slot = Some(("other".to_owned(), Lsn::new(SLOT_LSN)));
            sample.wal_budget = budget;
            sample.is_other_slot_a_shard = is_shard;
            holder = fixture.report_at(5 * n, sample).disk_filled_by;
        }
        holder
    };
    // Both slots belong to shards, and retain only 50 MiB.
    assert_eq!(filled_by(10, Some(60 * MIB), true), None);
    // The other slot belongs to an unrelated client.
    assert_eq!(
        filled_by(10, Some(60 * MIB), false),
        Some(WalHolder::OtherSlot("other".to_owned()))
    );
    // Without a budget, parking does not advance the slot.
    assert_eq!(filled_by(10, None, true), Some(WalHolder::Slot));
    // The slots retain 200 MiB.
    assert_eq!(filled_by(40, Some(60 * MIB), true), Some(WalHolder::Slot));
}

#[test]
fn the_trend_of_an_outage_is_ignored_until_the_slot_has_had_time_to_advance() {
    let mut fixture = Fixture::new(None);
    let budget = BudgetStatus { bytes: 100 * MIB, ..BudgetStatus::default() };
    // The slot never advances. The WAL grows by 1 MiB/s, and its limit is 400 MiB.
    let mut forecast_at = |seconds: u64, state: BudgetState| {
        fixture.relay.wal_budget = Some(BudgetStatus { state, ..budget });
        let mut sample = sample_with_lag(seconds * MIB);
        sample.wal_budget = Some(budget.bytes);
        sample.report.slot.as_mut().unwrap().safe_wal_size = Some(((400 - seconds) * MIB) as i64);
        fixture.report_at(seconds, sample).seconds_to_exhaustion
    };

    // The outage lasts for 50 s. `Waiting` means that events wait for an unavailable destination,
    // and `Idle` that none do.
    for seconds in (5..=50).step_by(5) {
        forecast_at(seconds, BudgetState::Waiting);
    }
    // The slot then has 120 s to advance, after which the forecast returns.
    for seconds in (55..170).step_by(5) {
        assert_eq!(forecast_at(seconds, BudgetState::Idle), None, "after {seconds} s");
    }
    assert_eq!(forecast_at(170, BudgetState::Idle), Some(400.0 - 170.0));
}
