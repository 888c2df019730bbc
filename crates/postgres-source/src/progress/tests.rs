//! Tests the tracker against a server without tables, which answers every query immediately. The
//! time is simulated, so the counts are exact.

use pgoutbox_config::Config;
use pgoutbox_postgres_table::Progress;

use super::*;

const STEP: Duration = Duration::from_millis(10);
const STEPS_PER_SECOND: u32 = 100;

fn tracker() -> Tracker {
    let text = "source: {postgres: {url: postgres://relay@db/shop, slot: orders}}";
    let config = Config::parse(text, /* file */ None, /* env */ &|_| None).unwrap();
    let config = TrackerConfig {
        source: config.postgres().unwrap().source,
        role: String::new(),
        interval: Duration::from_secs(5),
        quiet_pause: QUIET_PAUSE,
        final_snapshot: None,
    };
    Tracker::new(config, Some(OwnedState::empty()))
}

/// A session on a server whose WAL grows with every step. The relay confirms each event in the step
/// after the one that reads it.
struct Session {
    tracker: Tracker,
    effects: Effects,
    now: Instant,
    reader: ReaderProgress,
    /// The server's next transaction ID.
    next_xid: u64,
    /// For how many steps a transaction of another client stays open, and so holds the horizon
    /// back.
    horizon_lag: u64,
    /// Whether the relay confirms events.
    is_confirming: bool,
    checks: u32,
    writes: u32,
}

impl Session {
    /// Returns a session that has run for a minute with `events_per_second`, with its counts reset.
    fn running(events_per_second: u32) -> Self {
        let mut session = Self {
            tracker: tracker(),
            effects: Effects::default(),
            now: Instant::now(),
            reader: ReaderProgress::default(),
            next_xid: 1,
            horizon_lag: 0,
            is_confirming: true,
            checks: 0,
            writes: 0,
        };
        session.send(Input::Connected);
        session.run_for_a_minute(events_per_second);
        Self { checks: 0, writes: 0, ..session }
    }

    fn run_for_a_minute(&mut self, events_per_second: u32) {
        for step in 0..60 * STEPS_PER_SECOND {
            self.step(step * events_per_second % STEPS_PER_SECOND < events_per_second);
        }
    }

    /// Returns how long it takes until `is_done` holds, without further events.
    fn time_until(&mut self, is_done: impl Fn(&Tracker) -> bool) -> Duration {
        let began = self.now;
        while !is_done(&self.tracker) && self.now < began + Duration::from_secs(60) {
            self.step(/* has_event */ false);
        }
        self.now - began
    }

    fn step(&mut self, has_event: bool) {
        self.now += STEP;
        self.next_xid += 1;
        if self.is_confirming {
            self.send(Input::Confirmed(self.reader.last_event_end));
        }
        self.reader.received = self.wal_end();
        self.reader.idle_position = self.wal_end();
        if has_event {
            self.reader.last_event_end = self.wal_end();
            self.reader.transactions += 1;
            self.reader.events += 1;
        }
        self.send(Input::ReaderProgress(self.reader.clone()));
        self.send(Input::CheckRequested(Urgency::Deferred));
        if self.effects.wake_at.is_some_and(|at| at <= self.now) {
            self.send(Input::Tick);
        }
    }

    fn wal_end(&self) -> Lsn {
        Lsn::new(self.next_xid * 8)
    }

    /// Passes `input` to the tracker, and answers the queries that follow.
    fn send(&mut self, input: Input) {
        self.tracker.step(self.now, input, &mut self.effects);
        while let Some(query) = self.effects.query.take() {
            let response = self.answer(query);
            self.tracker.step(self.now, Input::Response(response), &mut self.effects);
        }
    }

    fn answer(&mut self, query: Query) -> Response {
        match query {
            Query::Statistics(_) => Response::Statistics(0),
            Query::Snapshot => {
                self.checks += 1;
                let xid = self.next_xid;
                let horizon = xid - self.horizon_lag;
                let json = format!(r#"{{"snapshot": "{xid}:{xid}:", "horizon": {horizon}}}"#);
                let progress: Progress = serde_json::from_str(&json).unwrap();
                // A real snapshot is slightly ahead of the stream.
                let wal_end = Lsn::new(self.wal_end().as_u64() + 8);
                Response::Snapshot(WalSnapshot { progress, wal_end, ..WalSnapshot::default() })
            }
            Query::Catalog { .. } => Response::Catalog(None),
            Query::Survey { .. } => Response::Surveys(Vec::new()),
            Query::Coverage => Response::Coverage(None),
            Query::Write(change) => {
                self.writes += 1;
                let mut state = self.tracker.state.clone();
                change.apply(&mut state);
                Response::Written { state, own_transactions: OwnTransactions::default() }
            }
            Query::WalEnd => Response::WalEnd(self.wal_end()),
            Query::Slot => unreachable!("only `large_transactions: stream` samples the slot"),
        }
    }
}

/// Returns the numbers of checks and writes in a minute.
fn work_per_minute(events_per_second: u32) -> (u32, u32) {
    let mut session = Session::running(events_per_second);
    session.run_for_a_minute(events_per_second);
    (session.checks, session.writes)
}

#[test]
fn wal_without_events_causes_one_check_per_quiet_pause_and_no_write() {
    assert_eq!(work_per_minute(0), (30, 0));
}

#[test]
fn a_few_events_cause_two_checks_and_one_write_per_quiet_pause() {
    assert_eq!(work_per_minute(2), (60, 30));
}

#[test]
fn many_events_are_stored_about_every_second() {
    let (_, writes) = work_per_minute(100);
    assert!((48..=60).contains(&writes), "{writes}");
}

#[test]
fn an_idle_position_is_released_within_the_quiet_pause() {
    let mut session = Session::running(0);
    // Each position follows a check, so it waits the longest.
    for _ in 0..3 {
        session.step(/* has_event */ false);
        let position = session.wal_end();
        let delay = session.time_until(|tracker| tracker.permit.covered_until >= position);
        assert!(delay <= QUIET_PAUSE, "{delay:?}");
    }
}

#[test]
fn an_event_after_a_quiet_minute_is_stored_within_a_second_of_being_reported() {
    let mut session = Session::running(0);
    session.step(/* has_event */ true);
    let xid = session.next_xid;
    let delay = session.time_until(|tracker| tracker.state.checkpoint.progress.horizon >= xid);
    assert!(delay < Duration::from_secs(1), "{delay:?}");
}

/// Returns a session whose snapshot has been pending for half a second, because its one event is
/// unconfirmed.
fn session_with_an_unconfirmed_event() -> Session {
    let mut session = Session { is_confirming: false, ..Session::running(0) };
    assert!(!session.tracker.awaits_confirmation());
    session.step(/* has_event */ true);
    session.time_until(Tracker::awaits_confirmation);
    for _ in 0..STEPS_PER_SECOND / 2 {
        session.step(/* has_event */ false);
    }
    assert!(session.tracker.awaits_confirmation());
    session
}

#[test]
fn an_awaited_confirmation_stores_the_snapshot_immediately() {
    let mut session = session_with_an_unconfirmed_event();
    let writes_before = session.writes;
    session.send(Input::Confirmed(session.reader.last_event_end));
    session.send(Input::Tick);
    assert_eq!(session.writes, writes_before + 1);
    assert!(!session.tracker.awaits_confirmation());
}

#[test]
fn confirmations_do_not_wake_the_driver_while_many_events_arrive() {
    let mut session = session_with_an_unconfirmed_event();
    for _ in 0..STEPS_PER_SECOND {
        session.step(/* has_event */ true);
    }
    assert!(!session.tracker.awaits_confirmation());
}

#[test]
fn only_a_row_without_an_xid_gets_its_second_snapshot_before_the_quiet_pause() {
    let is_covered_within_the_pause = |has_table_without_xid| {
        let mut session = Session { horizon_lag: 50, ..Session::running(0) };
        session.tracker.has_table_without_xid = has_table_without_xid;
        session.step(/* has_event */ true);
        let xid = session.next_xid;
        let delay = session.time_until(|tracker| tracker.state.checkpoint.progress.horizon >= xid);
        delay <= QUIET_PAUSE
    };
    assert_eq!([true, false].map(is_covered_within_the_pause), [true, false]);
}

#[test]
fn a_transient_failure_is_reported_only_once_it_lasts() {
    let mut tracker = tracker();
    let start = Instant::now();
    let is_reported_after_seconds = |seconds| {
        let input = Input::Failed(Failure::transient("too many connections"));
        tracker.step(start + Duration::from_secs(seconds), input, &mut Effects::default());
        tracker.permit.state_error.is_some()
    };
    assert_eq!([0, 1, 59, 60].map(is_reported_after_seconds), [false, false, false, true]);
}
