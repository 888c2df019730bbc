use super::*;
use crate::instances::InstanceState;
use crate::status::state::State;

const CONFIG: &str = "same";
const SECOND: Duration = Duration::from_secs(1);
const WAITING: Ownership = Ownership::Standby { holder: String::new() };

/// An instance whose sinks have the same names as their faults.
struct Subject {
    tracker: FitnessTracker,
    ownership: Ownership,
    down_sinks: Vec<String>,
    now: Instant,
}

impl Subject {
    fn new(ownership: Ownership) -> Self {
        Self {
            tracker: FitnessTracker::default(),
            ownership,
            down_sinks: vec![],
            now: Instant::now(),
        }
    }

    /// Returns an instance that has passed a test, and has then lost these sinks.
    fn having_lost(sinks: &[&str], ownership: Ownership) -> Self {
        let mut subject = Self::new(ownership);
        subject.test_finds(&[]);
        subject.down_sinks = names(sinks);
        subject.test_finds(sinks);
        subject
    }

    fn test_finds(&mut self, sinks: &[&str]) {
        self.tracker.record_test(sinks.iter().map(|sink| outage_of(sink)).collect());
    }

    /// Observes the `others` now, and again after `duration`.
    fn watch(&mut self, others: &[InstanceEntry], duration: Duration) {
        for step in [Duration::ZERO, duration] {
            self.now += step;
            let Self { tracker, ownership, down_sinks, now } = self;
            tracker.observe(Observation { others, ownership, down_sinks, now: *now });
        }
    }

    fn is_worse(&self) -> bool {
        matches!(self.tracker.fitness, Fitness::Worse(_))
    }

    fn makes_way(&self, others: &[InstanceEntry]) -> bool {
        self.tracker.reason_to_make_way(CONFIG, others, self.now).is_some()
    }
}

pub(super) fn outage_of(sink: &str) -> TestedFault {
    let id = FaultId { digest: sink.to_owned(), sink: sink.to_owned(), is_whole_sink: true };
    TestedFault { id, ..TestedFault::default() }
}

fn names(sinks: &[&str]) -> Vec<String> {
    sinks.iter().map(|&sink| sink.to_owned()).collect()
}

fn standby_with(faults: &[&str]) -> InstanceEntry {
    InstanceEntry {
        state: InstanceState::Standby,
        config_digest: CONFIG.to_owned(),
        faults: Some(names(faults)),
        ..InstanceEntry::default()
    }
}

fn active_with(faults: &[&str]) -> InstanceEntry {
    InstanceEntry { state: (&State::Streaming).into(), is_active: true, ..standby_with(faults) }
}

#[test]
fn a_new_instance_with_a_fault_that_the_active_one_lacks_is_worse_until_it_passes() {
    let mut subject = Subject::new(WAITING);
    subject.test_finds(&["typo"]);
    subject.watch(&[active_with(&["outage"])], Duration::ZERO);
    assert!(subject.is_worse());

    // It stays worse when the active instance reconnects, and when that disappears.
    for others in [&[standby_with(&["outage"])][..], &[]] {
        subject.watch(others, PATIENCE);
        assert!(subject.tracker.must_yield(CONFIG, others));
    }

    // Once it has delivered alone, it no longer yields.
    subject.ownership = Ownership::Owner;
    subject.watch(&[], SECOND);
    assert!(subject.is_worse());
    assert!(!subject.tracker.must_yield(CONFIG, &[]));

    subject.test_finds(&[]);
    assert_eq!(subject.tracker.fitness, Fitness::Fit);
}

#[test]
fn a_fit_standby_becomes_worse_only_if_its_fault_outlasts_the_shared_outage() {
    let mut subject = Subject::having_lost(&["kafka"], WAITING);
    subject.watch(&[active_with(&["kafka"])], 10 * PATIENCE);
    assert!(subject.tracker.shares_outage());

    subject.watch(&[active_with(&[])], PATIENCE - SECOND);
    assert!(!subject.is_worse());
    subject.watch(&[active_with(&[])], SECOND);
    assert!(subject.is_worse());
}

#[test]
fn the_active_instance_makes_way_only_for_a_ready_and_better_standby_with_its_configuration() {
    let better = standby_with(&["kafka"]);
    for (standby, makes_way) in [
        (better.clone(), true),
        (standby_with(&["kafka", "webhook"]), false),
        (standby_with(&["another"]), false),
        (InstanceEntry { faults: None, ..better.clone() }, false),
        (
            InstanceEntry { state: InstanceState::Other("halted".to_owned()), ..better.clone() },
            false,
        ),
        (InstanceEntry { config_digest: "changed".to_owned(), ..better }, false),
    ] {
        let others = [standby];
        let mut subject = Subject::having_lost(&["kafka", "webhook"], Ownership::Owner);
        subject.watch(&others, PATIENCE);
        assert_eq!(subject.makes_way(&others), makes_way, "{others:?}");
    }
}

#[test]
fn a_sink_that_works_again_for_a_moment_moves_nothing() {
    let others = [standby_with(&[])];
    let mut subject = Subject::having_lost(&["kafka"], Ownership::Owner);
    subject.watch(&others, PATIENCE);
    assert!(subject.makes_way(&others));

    subject.down_sinks.clear();
    subject.watch(&others, SECOND);
    assert!(!subject.makes_way(&others));

    subject.down_sinks = names(&["kafka"]);
    subject.watch(&others, PATIENCE - SECOND);
    assert!(!subject.makes_way(&others));
}

#[test]
fn a_missing_topic_is_better_than_no_broker() {
    let topic =
        FaultId { digest: "topic".to_owned(), sink: "kafka".to_owned(), is_whole_sink: false };
    let standbys = [InstanceEntry { fault_ids: vec![topic.clone()], ..standby_with(&["topic"]) }];
    let mut active = Subject::having_lost(&["kafka"], Ownership::Owner);
    active.watch(&standbys, PATIENCE);
    assert!(active.makes_way(&standbys));

    let fault_ids = active.tracker.fault_ids().unwrap();
    let mut standby = Subject::new(WAITING);
    standby.tracker.record_test(vec![TestedFault { id: topic, ..TestedFault::default() }]);
    standby.watch(&[InstanceEntry { fault_ids, ..active_with(&["kafka"]) }], PATIENCE);
    assert_eq!(standby.tracker.fitness, Fitness::Fit);
}

#[test]
fn of_two_instances_with_different_faults_the_active_one_is_fit() {
    let mut subject = Subject::having_lost(&["kafka"], Ownership::Owner);
    subject.watch(&[standby_with(&[])], PATIENCE);
    assert!(subject.is_worse());
    subject.watch(&[standby_with(&["webhook"])], Duration::ZERO);
    assert!(!subject.is_worse());
}

#[test]
fn tests_run_only_beside_another_instance_and_while_there_is_trouble() {
    let mut lone = Subject::having_lost(&["kafka"], Ownership::Owner);
    lone.watch(&[], SECOND);
    assert!(!lone.tracker.needs_test);
    assert_eq!(lone.tracker.fault_ids(), None);

    let mut standby = Subject::new(WAITING);
    standby.watch(&[], SECOND);
    assert!(standby.tracker.needs_test);
    standby.test_finds(&[]);
    for (active, needs_test) in [(active_with(&[]), false), (active_with(&["kafka"]), true)] {
        standby.watch(&[active], SECOND);
        assert_eq!(standby.tracker.needs_test, needs_test);
    }
}

#[test]
fn an_uncompared_instance_yields_only_to_another_configuration() {
    let mut subject = Subject::new(WAITING);
    subject.test_finds(&["outage"]);
    assert!(!subject.tracker.must_yield(CONFIG, &[]));
    assert!(!subject.tracker.must_yield(CONFIG, &[active_with(&[])]));
    assert!(subject.tracker.must_yield("changed", &[active_with(&[])]));
}

#[test]
fn a_fit_instance_whose_sink_cannot_start_is_tested_again() {
    for (ownership, needs_test) in [(Ownership::Unowned, false), (Ownership::LacksBroker, true)] {
        let mut subject = Subject::new(ownership);
        subject.test_finds(&[]);
        subject.watch(&[active_with(&[])], SECOND);
        assert_eq!(subject.tracker.needs_test, needs_test);
    }
}
