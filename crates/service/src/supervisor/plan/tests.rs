//! Tests the plan's decisions, one situation at a time.

use pgoutbox_config::Severity;

use super::*;
use crate::fleet_status::MemberState;

const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The first letter of `text` is its stream, so `x1` and `x2` are two versions with one slot.
pub(super) fn revision(text: &str) -> Revision<()> {
    Revision {
        digest: text.to_owned(),
        stream: Some(StreamKey(text.chars().take(1).collect())),
        grace_period: GRACE_PERIOD,
        content: (),
    }
}

/// Parses a file, which is invalid if its text starts with `!`.
pub(super) fn parse(text: &str) -> Result<Revision<()>, Failure> {
    if text.starts_with('!') { Err(Failure::configuration(text)) } else { Ok(revision(text)) }
}

/// Parses a directory such as `a=x1 b=y1`.
fn files(directory: &str) -> RelayFiles<()> {
    let files = directory.split_whitespace().map(|file| file.split_once('=').unwrap());
    files.map(|(name, text)| (name.to_owned(), parse(text))).collect()
}

struct Fixture {
    plan: FleetPlan<()>,
    now: Instant,
}

impl Fixture {
    fn new(directory: &str, watches: bool) -> Self {
        let now = Instant::now();
        Self { plan: FleetPlan::new(now, files(directory), watches), now }
    }

    /// Returns a fleet whose children all listen.
    fn running(directory: &str) -> Self {
        let mut fleet = Self::new(directory, /* watches */ false);
        for name in files(directory).keys() {
            assert!(fleet.after(START_INTERVAL).starts_with(&format!("start {name} ")));
            fleet.plan.child_listens(name);
        }
        fleet
    }

    /// Lets `delay` pass, and describes the actions other than probes and logging.
    fn after(&mut self, delay: Duration) -> String {
        self.now += delay;
        let words = self.plan.advance(self.now).into_iter().filter_map(|action| match action {
            FleetAction::Scan => Some("scan".to_owned()),
            FleetAction::Start { name, revision } => {
                Some(format!("start {name} {}", revision.digest))
            }
            FleetAction::Reload { name } => Some(format!("reload {name}")),
            FleetAction::Stop { name } => Some(format!("stop {name}")),
            FleetAction::KillUnresponsive { name } | FleetAction::KillOverdue { name } => {
                Some(format!("kill {name}"))
            }
            FleetAction::CheckState { relays } => Some(format!("check {}", relays[0].0)),
            _ => None,
        });
        Vec::from_iter(words).join(", ")
    }

    fn step(&mut self) -> String {
        self.after(START_INTERVAL)
    }

    fn reload(&mut self, directory: &str) -> String {
        self.plan.request_reload();
        assert_eq!(self.after(Duration::ZERO), "scan");
        assert!(self.plan.scanned(self.now, Ok(files(directory))));
        self.step()
    }

    fn exit(&mut self, name: &str) -> String {
        self.plan.child_exited(self.now, name);
        self.step()
    }

    fn answer(&mut self, name: &str, has_state: Option<bool>) -> String {
        self.plan.state_checked(vec![(name.to_owned(), has_state)]);
        self.step()
    }

    fn probe(&mut self, is_alive: bool) -> String {
        self.plan.probed(self.now, vec![("a".to_owned(), is_alive)]);
        self.step()
    }

    fn states(&self) -> Vec<MemberState> {
        self.plan.summaries().iter().map(|member| member.state).collect()
    }

    fn troubles(&self, name: &str) -> Vec<MemberTrouble> {
        self.plan.summaries().into_iter().find(|member| member.name == name).unwrap().troubles
    }

    fn is_settled(&self) -> bool {
        self.plan.scan().settled == self.plan.scan().started
    }
}

fn conflict_with(rival: &str) -> FileRefusal {
    FileRefusal::Conflict { rival: rival.to_owned() }
}

#[test]
fn starts_are_staggered_and_settle_the_scan_once_they_listen_or_fail() {
    let mut fleet = Fixture::new("a=x1 b=y1", false);
    assert_eq!(fleet.after(Duration::ZERO), "start a x1");
    assert_eq!(fleet.after(Duration::ZERO), "");
    assert_eq!(fleet.plan.next_wakeup(), Some(fleet.now + START_INTERVAL));
    assert_eq!(fleet.step(), "start b y1");

    fleet.plan.child_listens("a");
    fleet.step();
    assert!(!fleet.is_settled());
    fleet.exit("b");
    assert!(fleet.is_settled());
    assert_eq!(fleet.states(), [MemberState::Running, MemberState::Restarting]);
}

#[test]
fn a_reload_affects_only_the_files_that_have_changed() {
    let mut fleet = Fixture::running("a=x1 b=y1 c=z1");
    assert_eq!(fleet.reload("a=x1 b=y2 d=w1"), "stop c, reload b, start d w1");
}

#[test]
fn a_crashed_child_restarts_with_the_text_that_it_has_last_applied() {
    let mut fleet = Fixture::running("a=x1");
    fleet.plan.child_reloaded("a", revision("x2"));
    assert_eq!(fleet.reload("a=!"), "");
    assert_eq!(fleet.troubles("a"), [MemberTrouble::EditRefused(FileRefusal::Invalid)]);
    assert_eq!(fleet.exit("a"), "");
    assert_eq!(fleet.after(Duration::from_secs(1)), "start a x2");
}

#[test]
fn a_crash_loop_backs_off_and_ends_after_a_stable_run() {
    let mut fleet = Fixture::running("a=x1");
    for (exits, seconds) in (1..).zip([1, 2, 4, 8, 16, 32, 60, 60]) {
        fleet.plan.child_exited(fleet.now, "a");
        assert_eq!(fleet.troubles("a") == [MemberTrouble::CrashLoop], exits >= 3);
        assert_eq!(fleet.after(Duration::from_secs(seconds).saturating_sub(START_INTERVAL)), "");
        assert_eq!(fleet.step(), "start a x1");
    }
    fleet.plan.child_listens("a");
    fleet.probe(true);
    assert_eq!(fleet.troubles("a"), [MemberTrouble::CrashLoop]);
    fleet.after(Duration::from_secs(60));
    fleet.probe(true);
    assert_eq!(fleet.troubles("a"), []);
}

#[test]
fn a_correction_is_not_lost_if_the_child_exits_before_it_reloads() {
    let mut fleet = Fixture::running("a=x1");
    assert_eq!(fleet.reload("a=x2"), "reload a");
    fleet.exit("a");
    assert_eq!(fleet.after(Duration::from_secs(1)), "start a x2");
}

#[test]
fn only_six_failed_probes_in_a_row_kill_a_child() {
    let mut fleet = Fixture::running("a=x1");
    for is_alive in [[false; 5].as_slice(), &[true], &[false; 5]].concat() {
        assert_eq!(fleet.probe(is_alive), "");
    }
    assert_eq!(fleet.probe(false), "kill a");
    // Its successor waits until it has been reaped.
    assert_eq!(fleet.after(Duration::from_secs(600)), "");
    assert!(!fleet.plan.child_exited(fleet.now, "a"));
}

#[test]
fn a_refused_reload_is_reported_until_the_child_applies_another() {
    let mut fleet = Fixture::running("a=x1");
    assert_eq!(fleet.reload("a=x2"), "reload a");
    assert!(!fleet.is_settled());
    fleet.plan.child_refused_reload("a");
    fleet.step();
    assert!(fleet.is_settled());
    assert_eq!(fleet.troubles("a"), [MemberTrouble::EditRefused(FileRefusal::ByRelay)]);
    // The edit is undone, and only a reload ends the child's own alert.
    assert_eq!(fleet.reload("a=x1"), "reload a");
    assert_eq!(fleet.troubles("a"), []);
}

#[test]
fn of_two_files_with_one_stream_only_the_running_one_stays() {
    let mut cold = Fixture::new("a=x1 b=x2", false);
    assert_eq!(cold.step(), "");
    assert_eq!(cold.troubles("a"), [MemberTrouble::Refused(conflict_with("b"))]);
    assert_eq!(cold.troubles("b"), [MemberTrouble::Refused(conflict_with("a"))]);

    let mut fleet = Fixture::running("b=x1");
    // A relay whose file is invalid keeps its stream too.
    for directory in ["a=x2 b=x1", "a=x2 b=!"] {
        assert_eq!(fleet.reload(directory), "");
        assert_eq!(fleet.states(), [MemberState::Refused, MemberState::Running]);
    }
}

#[test]
fn a_renamed_relay_starts_after_its_predecessor_and_leaves_no_alert() {
    let mut fleet = Fixture::running("old=x1");
    assert_eq!(fleet.reload("new=x2"), "stop old");
    assert_eq!(fleet.exit("old"), "start new x2");
    assert_eq!(fleet.states(), [MemberState::Starting]);
}

#[test]
fn relays_that_swap_their_streams_both_stop_first() {
    let mut fleet = Fixture::running("a=x1 b=y1");
    assert_eq!(fleet.reload("a=y2 b=x2"), "stop a, stop b");
    assert_eq!(fleet.exit("a"), "");
    assert_eq!(fleet.exit("b"), "start a y2");
    assert_eq!(fleet.step(), "start b x2");
}

#[test]
fn a_child_that_reloads_itself_to_a_taken_stream_is_replaced() {
    let mut fleet = Fixture::running("a=x1 b=y1");
    fleet.plan.child_reloaded("a", revision("y2"));
    assert_eq!(fleet.step(), "stop a");
    assert_eq!(fleet.exit("a"), "start a x1");
    assert_eq!(fleet.troubles("a"), [MemberTrouble::EditRefused(conflict_with("b"))]);
}

#[test]
fn a_removed_relay_is_listed_until_it_has_been_dropped() {
    let mut fleet = Fixture::running("a=x1 b=y1");
    assert_eq!(fleet.reload("b=y1"), "stop a");
    assert_eq!(fleet.exit("a"), "check a");
    assert_eq!(fleet.troubles("a"), []);
    for has_state in [None, Some(true)] {
        fleet.answer("a", has_state);
        assert_eq!(fleet.troubles("a"), [MemberTrouble::Leftover]);
        assert_eq!(fleet.after(LEFTOVER_INTERVAL), "check a");
        assert!(fleet.is_settled());
    }
    fleet.answer("a", Some(false));
    assert_eq!(fleet.states(), [MemberState::Running]);
}

#[test]
fn a_stopped_relay_starts_again_only_if_it_was_not_dropped() {
    let mut fleet = Fixture::running("a=x1");
    assert!(!fleet.plan.request_stop("unknown"));
    assert!(fleet.plan.request_stop("a"));
    assert_eq!(fleet.step(), "stop a");
    assert_eq!(fleet.exit("a"), "");
    assert_eq!(fleet.states(), [MemberState::Stopped]);
    for (has_state, expected) in [(Some(false), ""), (None, ""), (Some(true), "start a x1")] {
        assert_eq!(fleet.reload("a=x1"), "check a");
        assert!(!fleet.is_settled());
        assert_eq!(fleet.answer("a", has_state), expected);
    }
}

/// Returns a fleet of `a=x1 b=y1`, in which `a` has been stopped for a drop.
fn with_stopped_relay() -> Fixture {
    let mut fleet = Fixture::running("a=x1 b=y1");
    fleet.plan.request_stop("a");
    fleet.exit("a");
    fleet
}

#[test]
fn a_stopped_relay_is_unlisted_with_its_file_only_if_it_was_dropped() {
    let mut fleet = with_stopped_relay();
    assert_eq!(fleet.reload("b=y1"), "check a");
    fleet.answer("a", Some(true));
    assert_eq!(fleet.troubles("a"), [MemberTrouble::Leftover]);
    assert_eq!(fleet.after(LEFTOVER_INTERVAL), "check a");
    fleet.answer("a", Some(false));
    assert_eq!(fleet.states(), [MemberState::Running]);
}

#[test]
fn neither_an_edit_nor_a_request_starts_a_dropped_relay() {
    let mut fleet = with_stopped_relay();
    assert_eq!(fleet.reload("a=x2 b=y1"), "check a");
    assert_eq!(fleet.answer("a", Some(false)), "");
    assert!(!fleet.plan.request_start("unknown"));
    for (has_state, expected) in [(false, ""), (true, "start a x2")] {
        assert!(fleet.plan.request_start("a"));
        assert_eq!(fleet.step(), "check a");
        assert_eq!(fleet.answer("a", Some(has_state)), expected);
    }
}

#[test]
fn a_relay_that_stays_stopped_is_reported_until_it_has_been_dropped() {
    let mut fleet = with_stopped_relay();
    for _ in 0..member::MAX_UNCONFIRMED_DROPS {
        assert_eq!(fleet.troubles("a"), []);
        assert_eq!(fleet.after(LEFTOVER_INTERVAL), "check a");
        assert_eq!(fleet.answer("a", Some(true)), "");
    }
    assert_eq!(fleet.troubles("a"), [MemberTrouble::LeftStopped]);

    assert_eq!(fleet.after(LEFTOVER_INTERVAL), "check a");
    fleet.answer("a", Some(false));
    assert_eq!(fleet.troubles("a"), []);
    assert_eq!(fleet.after(LEFTOVER_INTERVAL), "");
}

#[test]
fn removing_a_file_that_was_never_valid_causes_a_warning() {
    let mut fleet = Fixture::new("a=! b=y1 c=z1", false);
    fleet.plan.request_reload();
    fleet.step();
    fleet.plan.scanned(fleet.now, Ok(files("c=z1")));
    let warned = fleet.plan.advance(fleet.now).into_iter().filter_map(|action| match action {
        FleetAction::LogUnknownLeftover { name } => Some(name),
        _ => None,
    });
    assert_eq!(Vec::from_iter(warned), ["a"]);
}

#[test]
fn a_watcher_retries_a_refused_reload_each_minute_without_ending_its_alert() {
    let mut fleet = Fixture::new("a=x1", true);
    fleet.step();
    fleet.plan.child_listens("a");
    assert_eq!(fleet.reload("a=x2"), "reload a");
    fleet.plan.child_refused_reload("a");
    let scan_after = |fleet: &mut Fixture, seconds: u64| {
        assert_eq!(fleet.after(Duration::from_secs(seconds)), "scan");
        fleet.plan.scanned(fleet.now, Ok(files("a=x2")))
    };

    assert!(!scan_after(&mut fleet, 30));
    assert!(scan_after(&mut fleet, 30));
    assert_eq!(fleet.step(), "reload a");
    assert_eq!(fleet.troubles("a"), [MemberTrouble::EditRefused(FileRefusal::ByRelay)]);

    fleet.plan.child_reloaded("a", revision("x2"));
    assert_eq!(fleet.troubles("a"), []);
    assert!(!scan_after(&mut fleet, 60));
}

#[test]
fn a_watched_change_counts_once_two_scans_agree() {
    let mut fleet = Fixture::new("a=x1", true);
    fleet.step();
    let scans = [("a=x1", false), ("a=!", false), ("a=x2", false), ("a=x2", true), ("a=x2", false)];
    for (directory, is_applied) in scans {
        assert!(fleet.after(Duration::from_secs(5)).ends_with("scan"));
        assert_eq!(fleet.plan.scanned(fleet.now, Ok(files(directory))), is_applied, "{directory}");
    }
}

#[test]
fn a_scan_that_began_before_a_request_does_not_serve_it() {
    let mut fleet = Fixture::running("a=x1");
    assert_eq!(fleet.plan.request_reload(), 2);
    assert_eq!(fleet.step(), "scan");
    assert_eq!(fleet.plan.request_reload(), 2);
    assert!(!fleet.plan.scanned(fleet.now, Ok(files("a=x2"))));
    assert_eq!(fleet.step(), "scan");
    assert!(fleet.plan.scanned(fleet.now, Ok(files("a=x3"))));
    assert_eq!(fleet.plan.scan().started, 2);
}

#[test]
fn an_unreadable_directory_stops_nothing() {
    let mut fleet = Fixture::running("a=x1");
    fleet.plan.request_reload();
    fleet.step();
    let problem = FleetProblem { severity: Severity::Warning, cause: "gone".to_owned(), fix: None };
    let failure = Failure::configuration("gone");
    fleet.plan.scanned(fleet.now, Err(DirectoryRefusal { failure, problem: problem.clone() }));
    assert_eq!(fleet.step(), "");
    assert_eq!(fleet.plan.problem(), Some(&problem));
    assert!(fleet.is_settled());

    fleet.reload("a=x1");
    assert_eq!(fleet.plan.problem(), None);
}

#[test]
fn a_shutdown_drains_all_children_and_kills_those_that_are_late() {
    let mut fleet = Fixture::running("a=x1 b=y1");
    fleet.plan.request_shutdown();
    assert_eq!(fleet.step(), "stop a, stop b");
    assert_eq!(fleet.exit("a"), "");
    assert_eq!(fleet.after(GRACE_PERIOD), "");
    assert_eq!(fleet.after(Duration::from_secs(5)), "kill b");
    assert!(!fleet.plan.is_finished());
    fleet.exit("b");
    assert!(fleet.plan.is_finished());
}

#[test]
fn a_second_shutdown_kills_without_waiting() {
    let mut fleet = Fixture::running("a=x1");
    fleet.plan.request_shutdown();
    fleet.step();
    fleet.plan.request_shutdown();
    assert_eq!(fleet.step(), "kill a");
    assert!(fleet.plan.is_finished());
}

/// Each wake-up visits every member, so their number must not depend on the fleet's size.
#[test]
fn an_idle_fleet_wakes_as_rarely_with_a_hundred_relays_as_with_ten() {
    for count in [10, 100] {
        let mut fleet = Fixture::new("", false);
        let file = |index: u32| {
            let name = index.to_string();
            let stream = Some(StreamKey(name.clone()));
            (name, Ok(Revision { stream, ..revision("x1") }))
        };
        fleet.plan = FleetPlan::new(fleet.now, (0..count).map(file).collect(), false);
        for _ in 0..count {
            assert!(fleet.step().starts_with("start"));
        }

        let end = fleet.now + Duration::from_secs(60);
        let mut wakeups = 0;
        while let Some(wakeup) = fleet.plan.next_wakeup().filter(|wakeup| *wakeup <= end) {
            assert!(fleet.plan.advance(wakeup).len() <= 1);
            wakeups += 1;
        }
        assert_eq!(wakeups, 12, "{count} relays");
    }
}
