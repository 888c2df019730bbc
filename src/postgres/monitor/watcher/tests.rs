//! Reports made of looks that no server gave.

use serde_json::json;

use super::*;
use crate::postgres::monitor::{HoldingTransaction, WalHolder};
use crate::relay::report::state::{BudgetState, BudgetStatus};

const MIB: u64 = 1 << 20;
/// Where the made-up slots begin.
const START: u64 = 1 << 30;

fn relay() -> RelayStatus {
    RelayStatus { slot: Some("mine".to_owned()), ..RelayStatus::default() }
}

/// A look that finds the WAL `ahead` bytes past what the slot keeps and has confirmed.
fn look(ahead: u64) -> Look {
    let start = Lsn::new(START).to_string();
    let look = json!({
        "wal_position": Lsn::new(START + ahead).to_string(),
        "version": 150_000,
        "max_slot_wal_keep_size": 100 * MIB,
        "sees_others": true,
        "lists_wal": true,
        "max_wal_size": 1024 * MIB,
        "slot": {
            "name": "mine",
            "restart_lsn": start,
            "confirmed_flush_lsn": start,
            "retained_wal_bytes": ahead,
            "confirmed_lag_bytes": ahead,
            "wal_status": "reserved",
            "safe_wal_size": 100 * MIB as i64 - ahead as i64,
        },
    });
    serde_json::from_value(look).unwrap()
}

struct Scene {
    watcher: Watcher,
    relay: RelayStatus,
    disk: Disk,
}

impl Scene {
    fn new(wal_volume: Option<WalVolume>) -> Self {
        let interval = Duration::from_secs(5);
        let config = MonitorConfig { interval, all_slots: false, wal_volume };
        let watcher = Watcher::new(config, "relay".to_owned());
        Self { watcher, relay: relay(), disk: Disk::default() }
    }

    fn report(&mut self, seconds: u64, look: Look) -> SlotReport {
        let now = Duration::from_secs(seconds);
        self.watcher.remember(now, &look);
        self.watcher.report(now, look, &self.disk, &self.relay)
    }

    /// A look every five seconds at WAL that grows by 1 MiB a second.
    fn reports(&mut self, count: u64) -> Vec<SlotReport> {
        (1..=count).map(|n| self.report(5 * n, look(5 * n * MIB))).collect()
    }
}

#[test]
fn what_the_relay_has_not_read_counts_from_the_position_it_has_heard_of() {
    let mut scene = Scene::new(None);
    let unread = |report: SlotReport| report.unread_wal_bytes;
    assert_eq!(unread(scene.report(5, look(7 * MIB))), Some(7 * MIB), "nothing was read yet");
    scene.relay.received = Lsn::new(START + 5 * MIB).into();
    assert_eq!(unread(scene.report(10, look(7 * MIB))), Some(2 * MIB));
}

#[test]
fn files_are_asked_for_only_where_something_hangs_on_them() {
    let mut scene = Scene::new(None);
    let mut asks =
        |seconds, look| scene.watcher.remember(Duration::from_secs(seconds), &look).is_some();
    assert!(!asks(1, Look { lists_wal: false, ..look(MIB) }), "they may not be listed");
    assert!(asks(2, look(MIB)), "before the first look something was left");
    assert!(!asks(3, look(0)), "all is confirmed: another server's position, in truth");
    assert!(!asks(8, look(MIB)), "this was seen to come");
    let mut sized = Scene::new(Some(WalVolume::Size(MIB)));
    assert!(sized.watcher.remember(Duration::ZERO, &look(0)).is_some());
}

#[test]
fn wal_from_before_the_first_look_is_as_old_as_its_file_or_its_event() {
    let mut scene = Scene::new(None);
    scene.disk.files = Some(WalFiles { used_bytes: None, segment_age_seconds: Some(600.0) });
    assert_eq!(scene.report(10, look(MIB)).lag.lag_seconds, Some(600.0));
    scene.disk.files = None;
    assert_eq!(scene.report(20, look(MIB)).lag.lag_seconds, Some(610.0));

    let hour_ago = Timestamp::now().as_micros() - 3_600_000_000;
    scene.relay.oldest_unacknowledged = Some(Timestamp::from_micros(hour_ago));
    let lag = scene.report(30, look(MIB)).lag.lag_seconds.unwrap();
    assert!((3600.0..3610.0).contains(&lag), "{lag}");
}

#[test]
fn what_is_confirmed_has_no_lag() {
    let mut scene = Scene::new(None);
    assert_eq!(scene.report(10, look(0)).lag.lag_seconds, Some(0.0));
    assert_eq!(scene.report(15, look(1)).lag.lag_seconds, Some(0.0));
    assert_eq!(scene.report(20, look(1)).lag.lag_seconds, Some(5.0));
}

#[test]
fn a_lost_slot_has_no_time_left() {
    let mut lost = look(0);
    let slot = json!({"name": "mine", "wal_status": "lost", "restart_lsn": null});
    lost.report.slot = serde_json::from_value(slot).unwrap();
    let report = Scene::new(None).report(5, lost);
    assert_eq!(report.seconds_to_exhaustion, Some(0.0));
    assert_eq!((report.lag.lag_seconds, report.unread_wal_bytes), (None, None));
}

#[test]
fn without_a_limit_there_is_a_warning_and_no_forecast() {
    let mut scene = Scene::new(None);
    for n in 1..20 {
        let mut look = look(5 * n * MIB);
        look.report.max_slot_wal_keep_size = None;
        look.report.slot.as_mut().unwrap().safe_wal_size = None;
        let report = scene.report(5 * n, look);
        assert_eq!(report.seconds_to_exhaustion, None);
        assert!(report.warnings[0].contains("max_slot_wal_keep_size"), "{:?}", report.warnings);
    }
}

#[test]
fn the_disk_is_full_when_the_volume_is() {
    let left = |wal_volume, disk| {
        let mut scene = Scene { disk, ..Scene::new(wal_volume) };
        scene.reports(10)[9].seconds_to_full_disk
    };
    // What the files take counts, 200 MiB; if they may not be listed, what the slots keep.
    let size = || Some(WalVolume::Size(1000 * MIB));
    let files = WalFiles { used_bytes: Some(200 * MIB), segment_age_seconds: None };
    assert_eq!(left(size(), Disk { files: Some(files), free: None }), Some(800.0));
    assert_eq!(left(size(), Disk::default()), Some(950.0));
    let free = Disk { files: None, free: Some(Ok(70 * MIB)) };
    assert_eq!(left(Some(WalVolume::Path("/wal".into())), free), Some(70.0));
    assert_eq!(left(None, Disk::default()), None);
}

#[test]
fn before_17_a_slot_is_inactive_since_it_was_seen_so() {
    let mut scene = Scene::new(None);
    let inactive = |report: SlotReport| report.slot.unwrap().inactive_seconds;
    assert_eq!(inactive(scene.report(10, look(0))), 0.0);
    assert_eq!(inactive(scene.report(25, look(0))), 15.0);
    let mut active = look(0);
    active.report.slot.as_mut().unwrap().active = true;
    assert_eq!(inactive(scene.report(30, active)), 0.0);
    assert_eq!(inactive(scene.report(35, look(0))), 0.0);
}

#[test]
fn a_slot_that_is_not_there_is_said_to_be_missing() {
    let mut gone = look(0);
    gone.report.slot = None;
    let report = Scene::new(None).report(5, gone);
    assert!(report.slot.is_none() && report.lag.lag_seconds.is_none());
    assert!(report.missing.iter().any(|line| line.contains("`mine`")), "{:?}", report.missing);
}

/// The report after 50 s at 1 MiB/s, on a volume of 2,000 MiB.
fn forecast(budget: Option<BudgetStatus>, change: impl Fn(&mut Look)) -> SlotReport {
    let mut scene = Scene::new(Some(WalVolume::Size(2000 * MIB)));
    scene.relay.wal_budget = budget;
    (1..=10).fold(SlotReport::default(), |_, n| {
        let mut look = look(5 * n * MIB);
        change(&mut look);
        scene.report(5 * n, look)
    })
}

#[test]
fn the_slot_limit_bounds_slots_but_not_the_archiver() {
    let with = |file: &str, has_failed| {
        let archiver = json!({"file": file, "has_failed": has_failed, "segment_size": 16 * MIB});
        forecast(None, |it| {
            it.archiver = serde_json::from_value(archiver.clone()).unwrap();
            it.oldest_other_slot = Some(("other".to_owned(), Lsn::new(START)));
        })
    };
    let healthy = with("000000010000000000000042", false);
    assert_eq!((healthy.seconds_to_exhaustion, healthy.seconds_to_full_disk), (Some(50.0), None));
    for report in [with("000000010000000000000040", true), with("00000001000000000000003F", false)]
    {
        assert_eq!(
            (report.seconds_to_full_disk, report.disk_filled_by),
            (Some(1950.0), Some(WalHolder::Archiver))
        );
    }
    assert!(
        with("00000002.history", true).missing.iter().any(|it| it.contains("omits the archiver"))
    );
}

#[test]
fn parking_postpones_only_what_it_can_prevent() {
    let budget = Some(BudgetStatus {
        bytes: 60 * MIB,
        parking_headroom: Some(5000 * MIB),
        ..BudgetStatus::default()
    });
    let unlimited = |change: fn(&mut Look)| {
        forecast(budget, |it| {
            it.report.max_slot_wal_keep_size = None;
            change(it);
        })
    };
    let report = unlimited(|_| {});
    assert_eq!(
        (report.seconds_to_full_parking, report.seconds_to_full_disk),
        (Some(5000.0), Some(6950.0))
    );
    assert_eq!(
        forecast(budget, |_| {}).seconds_to_exhaustion,
        Some(50.0),
        "the limit is reached first"
    );
    let held = unlimited(|it| {
        it.report.holding.push(HoldingTransaction { age_seconds: 90.0, ..Default::default() });
    });
    assert_eq!(held.seconds_to_full_disk, Some(1950.0));
    let other = unlimited(|it| it.oldest_other_slot = Some(("other".to_owned(), Lsn::new(START))));
    assert_eq!(other.disk_filled_by, Some(WalHolder::OtherSlot("other".to_owned())));
}

#[test]
fn full_parking_has_a_forecast_although_the_slot_has_just_advanced() {
    let budget = BudgetStatus { state: BudgetState::StoreUnavailable, ..BudgetStatus::default() };
    let advancing =
        |it: &mut Look| it.report.slot.as_mut().unwrap().restart_lsn = Some(it.report.wal_position);
    assert_eq!(
        [None, Some(budget)].map(|it| forecast(it, advancing).seconds_to_exhaustion),
        [None, Some(50.0)]
    );
}

#[test]
fn a_standby_expects_its_own_and_other_shards_to_park_until_the_peak_is_exceeded() {
    let filled_by = |samples: u64, budget: Option<u64>, is_shard: bool| {
        let mut scene = Scene::new(Some(WalVolume::Size(2000 * MIB)));
        scene.relay.state = State::Standby { holder: String::new() };
        (1..=samples).fold(None, |_, n| {
            let mut look = look(5 * n * MIB);
            look.report.max_slot_wal_keep_size = None;
            look.oldest_other_slot = Some(("other".to_owned(), Lsn::new(START)));
            look.wal_budget = budget;
            look.is_other_slot_a_shard = is_shard;
            scene.report(5 * n, look).disk_filled_by
        })
    };
    assert_eq!(filled_by(10, Some(60 * MIB), true), None);
    assert_eq!(
        filled_by(10, Some(60 * MIB), false),
        Some(WalHolder::OtherSlot("other".to_owned()))
    );
    assert_eq!(filled_by(10, None, true), Some(WalHolder::Slot));
    assert_eq!(filled_by(40, Some(60 * MIB), true), Some(WalHolder::Slot));
}

#[test]
fn the_trend_of_an_outage_is_ignored_until_the_slot_has_had_time_to_advance() {
    let mut scene = Scene::new(None);
    let budget = BudgetStatus { bytes: 100 * MIB, ..BudgetStatus::default() };
    // The slot never advances. The WAL grows by 1 MiB/s, and its limit is 400 MiB.
    let mut forecast_at = |seconds: u64, state: BudgetState| {
        scene.relay.wal_budget = Some(BudgetStatus { state, ..budget });
        let mut look = look(seconds * MIB);
        look.wal_budget = Some(budget.bytes);
        look.report.slot.as_mut().unwrap().safe_wal_size = Some(((400 - seconds) * MIB) as i64);
        scene.report(seconds, look).seconds_to_exhaustion
    };

    for seconds in (5..=50).step_by(5) {
        forecast_at(seconds, BudgetState::Waiting);
    }
    for seconds in (55..170).step_by(5) {
        assert_eq!(forecast_at(seconds, BudgetState::Idle), None, "after {seconds} s");
    }
    assert_eq!(forecast_at(170, BudgetState::Idle), Some(230.0));
}
