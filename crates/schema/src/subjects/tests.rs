//! Tests which version of a registry subject an event gets, and when the subject is refreshed from
//! the registry.
//!
//! The tests play both the router and the refresh task. Their events are plain numbers, and all
//! times are milliseconds since the start of the test.
//!
//! `refresh_rank_if_due(loaded_at, now)` returns a priority if a refresh is due. `end_refresh`
//! takes the time at which the refresh began, and the versions that it found.
//!
//! `Subjects::single` creates one subject for all topics, whose primary version is the first in its
//! list.
//!
//! `enforcing_rules(loaded_at)` enables encryption holds. The encryption rules that were loaded at
//! that time expire in `expire_preloaded_rules` after `REFRESH_INTERVAL`. A subject's first event
//! then waits for a refresh.

use std::time::Duration;

use super::*;
use crate::{Framing, JsonSchema, RejectionCause, Schema, SchemaTexts};

/// A collection with a single subject ignores the topic.
const ANY_TOPIC: &str = "";
/// No version accepts this event.
const INVALID_EVENT: u32 = 0;

// These say whether a subject that has a version also loads newer ones.
const FOLLOWS_NEW_VERSIONS: bool = true;
const PINNED: bool = false;

/// Returns a version named `v{id}` that accepts the numbers from `id` to twice `id`.
fn version(id: u32) -> SchemaVersion {
    let mut texts = SchemaTexts::default();
    texts
        .add(&format!("v{id}"), &format!(r#"{{"minimum": {id}, "maximum": {}}}"#, 2 * id))
        .unwrap();
    let checks_formats = true;
    let schema = Schema::Json(JsonSchema::compile(&texts, checks_formats).unwrap().into());
    SchemaVersion::new(schema, id, Framing::None)
}

/// Returns the ID of the first version that accepts the event `number`.
fn select(subjects: &Subjects, topic: &str, number: u32) -> Result<u32, Rejection> {
    subjects.try_versions(topic, |version| {
        version.json().unwrap().validate(number.to_string().as_bytes()).map(|()| version.id)
    })
}

/// Routes an invalid event that was read at `read_at`, which may request a refresh. Returns whether
/// it must wait.
fn must_wait(subjects: &Subjects, read_at: Instant) -> bool {
    let rejection = select(subjects, ANY_TOPIC, INVALID_EVENT).unwrap_err();
    rejection.provisional.is_some_and(|verdict| verdict.request_refresh(read_at))
}

/// Returns a function that converts milliseconds since the start of the test to an instant.
fn clock() -> impl Fn(u64) -> Instant {
    let start = Instant::now();
    move |millis| start + Duration::from_millis(millis)
}

#[test]
fn the_initial_version_is_tried_first_and_then_the_five_newest() {
    let fallback = SchemaVersion { is_fallback: true, ..version(2) };
    let subjects = Subjects::single("s", [version(10), fallback].into(), FOLLOWS_NEW_VERSIONS);
    // No version accepts the event 1000. The message cites the schema by its name, as in `v10#`.
    let reason = || match select(&subjects, ANY_TOPIC, 1000).unwrap_err().cause {
        RejectionCause::Violation(it) => it.to_string(),
        cause => panic!("{cause:?}"),
    };

    // A rejection cites the newest version. Only version 2 accepts the event 3, which counts as one
    // use of a fallback.
    assert!(reason().contains("v10#"));
    assert_eq!(select(&subjects, ANY_TOPIC, 3).unwrap(), 2);
    assert_eq!(subjects.take_fallback_count(), 1);

    // Six new versions displace the fallback. Version 10 still takes the event 20, and the newest
    // one takes 21.
    for id in 11..=16 {
        subjects.end_refresh(&subjects.of_topic(ANY_TOPIC), Instant::now(), Ok(vec![version(id)]));
    }
    assert_eq!([20, 21].map(|it| select(&subjects, ANY_TOPIC, it).unwrap()), [10, 16]);
    assert!(reason().contains("v16#") && select(&subjects, ANY_TOPIC, 3).is_err());
    // The subject serves every topic, so the list has `None` instead of a topic's name.
    assert_eq!(subjects.take_changes().topics_with_new_versions, [None]);
}

#[test]
fn a_rejection_is_final_only_after_a_refresh_that_began_after_the_event_was_read() {
    let subjects = Subjects::single("s", [version(1)].into(), FOLLOWS_NEW_VERSIONS);
    let at = clock();
    let subject = subjects.of_topic(ANY_TOPIC);
    let is_due = |millis| subject.refresh_rank_if_due(at(0), at(millis)).is_some();

    // A routine refresh is due after `REFRESH_INTERVAL`, but a waiting event makes one due
    // immediately.
    assert!(!is_due(29_000) && is_due(30_000));
    assert!(must_wait(&subjects, at(10)) && is_due(10));

    // A refresh that fails permanently ends the wait, like a successful one. But an event that was
    // rejected while the refresh was running still waits (`request_refresh` returns true). It must
    // be tried again with whatever the refresh has found.
    subject.begin_refresh(at(20));
    let verdict_before_answer =
        select(&subjects, ANY_TOPIC, INVALID_EVENT).unwrap_err().provisional.unwrap();
    subjects.end_refresh(&subject, at(20), Err(Failure::fixable("forbidden")));
    assert!(subjects.take_changes().should_retry_waiting && subject.refresh_failure().is_some());
    assert!(
        verdict_before_answer.request_refresh(at(10)),
        "the event was rejected without trying what the refresh found"
    );
    assert!(!must_wait(&subjects, at(10)) && !is_due(2000));

    // An event that was read after that refresh began needs another refresh. That is due 1 s after
    // the previous start, at 1020 ms.
    assert!(must_wait(&subjects, at(30)) && !is_due(1019) && is_due(1020));
    assert_eq!(select(&subjects, ANY_TOPIC, 1).unwrap(), 1);

    assert!(!must_wait(&Subjects::single("s", [version(1)].into(), PINNED), at(0)));
}

#[test]
fn events_do_not_wait_after_a_registry_timeout_until_it_answers_again() {
    let subjects = Subjects::single("s", [version(1)].into(), FOLLOWS_NEW_VERSIONS);
    let at = clock();
    let subject = subjects.of_topic(ANY_TOPIC);
    // A refresh fails transiently each second, until `REGISTRY_TIMEOUT` is reached at second 5.
    for second in 0..=5 {
        assert!(must_wait(&subjects, at(0)) && subject.refresh_failure().is_none());
        subject.begin_refresh(at(second * 1000));
        subjects.end_refresh(&subject, at(second * 1000), Err(Failure::transient("refused")));
        subjects.check_timeout(&subject, at(second * 1000));
    }
    assert!(subjects.take_changes().should_retry_waiting && subject.refresh_failure().is_some());
    assert!(!must_wait(&subjects, at(6000)));

    // After a successful refresh, events wait again.
    subjects.end_refresh(&subject, at(5000), Ok(Vec::new()));
    assert!(must_wait(&subjects, at(6000)) && subject.refresh_failure().is_none());
}

#[test]
fn a_hanging_refresh_is_superseded_by_a_second_one_after_two_seconds() {
    let subjects = Subjects::single("s", [version(1)].into(), FOLLOWS_NEW_VERSIONS);
    let at = clock();
    let subject = subjects.of_topic(ANY_TOPIC);
    let is_due = |millis| subject.refresh_rank_if_due(at(0), at(millis)).is_some();
    assert!(must_wait(&subjects, at(0)));
    subject.begin_refresh(at(10));
    assert!(!is_due(2000) && is_due(2010));

    // The second refresh ends first, so the late failure of the first one is ignored.
    subject.begin_refresh(at(2010));
    subjects.end_refresh(&subject, at(2010), Ok(vec![version(5)]));
    subjects.end_refresh(&subject, at(10), Err(Failure::fixable("late")));
    assert!(select(&subjects, ANY_TOPIC, 5).is_ok() && subject.refresh_failure().is_none());
    assert!(!must_wait(&subjects, at(2000)));
}

#[test]
fn each_response_restarts_the_timeout() {
    let subjects = Subjects::single("s", [version(1)].into(), FOLLOWS_NEW_VERSIONS);
    let at = clock();
    let subject = subjects.of_topic(ANY_TOPIC);
    subject.begin_refresh(at(0));
    // A refresh consists of several requests. The registry responds to one of them, but the refresh
    // does not end.
    subject.on_progress(at(4000));
    // The timeout now counts from the response at 4 s.
    let waits = [8999, 9000].map(|millis| {
        subjects.check_timeout(&subject, at(millis));
        must_wait(&subjects, at(0))
    });
    assert_eq!(waits, [true, false]);
}

#[test]
fn missing_subjects_are_evicted_first_and_a_pinned_one_loads_once() {
    let preloaded = vec![("known".to_owned(), Ok([version(1)].into()))];
    // Each topic has its own subject for record keys, named `<topic>-key`. A subject that is not
    // preloaded starts without versions.
    let no_shared_versions = Arc::default();
    let subjects = Subjects::by_topic(RecordPart::Key, preloaded, no_shared_versions, PINNED);
    let at = clock();

    // Overflow the cache with subjects that have no version. The preloaded one survives, although
    // it is unused.
    for topic in 0..3 * MAX_ON_DEMAND_SUBJECTS {
        subjects.of_topic(&topic.to_string());
    }
    assert!(
        subjects.in_use().len() <= MAX_ON_DEMAND_SUBJECTS && select(&subjects, "known", 1).is_ok()
    );

    // A new topic's subject is due immediately, and never again once it has a version.
    let new = subjects.of_topic("new");
    assert!(new.name == "new-key" && new.refresh_rank_if_due(at(0), at(0)).is_some());
    subjects.end_refresh(&new, at(0), Ok(vec![version(1)]));
    assert_eq!(subjects.take_changes().topics_with_new_versions, [Some("new".to_owned())]);
    assert_eq!(new.refresh_rank_if_due(at(0), at(60_000)), None);
}

#[test]
fn a_held_subject_is_evicted_last() {
    let subjects = Subjects::by_topic(RecordPart::Key, Vec::new(), [version(1)].into(), PINNED)
        .enforcing_rules(Instant::now());
    let hold = Some(Failure::fixable("encrypted"));
    subjects.update_hold(&subjects.of_topic("held"), Instant::now(), hold);

    // The held subject is the least recently used one when the cache overflows.
    for topic in 0..MAX_ON_DEMAND_SUBJECTS {
        subjects.of_topic(&topic.to_string());
    }
    assert!(subjects.in_use().len() < MAX_ON_DEMAND_SUBJECTS);
    let cause = select(&subjects, "held", 1).unwrap_err().cause;
    assert!(matches!(cause, RejectionCause::EncryptionRule(_)));
}

#[test]
fn a_pinned_shared_schema_waits_for_current_rules_and_follows_their_changes() {
    let at = clock();
    let subjects = Subjects::by_topic(RecordPart::Key, Vec::new(), [version(1)].into(), PINNED)
        .enforcing_rules(at(0));
    // The topic `early` is first used before the preloaded rules expire, so its events do not wait,
    // even once its refresh is due.
    assert!(select(&subjects, "early", 1).is_ok());
    subjects.expire_preloaded_rules(at(30_000));
    assert!(select(&subjects, "early", 1).is_ok());
    assert!(subjects.of_topic("early").refresh_rank_if_due(at(0), at(30_000)).is_some());

    // The topic `late` is first used after they have expired. It may have got a subject of its own
    // in the registry since the load, so its first event waits.
    let verdict = select(&subjects, "late", 1).unwrap_err().provisional.unwrap();
    assert!(verdict.request_refresh(at(30_000)));
    let subject = subjects.of_topic("late");
    subjects.update_hold(&subject, at(31_000), Some(Failure::fixable("encrypted")));
    subjects.end_refresh(&subject, at(31_000), Ok(Vec::new()));

    // The late answer to an earlier refresh does not release the hold, but a newer one does.
    subjects.update_hold(&subject, at(30_500), None);
    let cause = select(&subjects, "late", 1).unwrap_err().cause;
    assert!(matches!(cause, RejectionCause::EncryptionRule(_)));
    subjects.update_hold(&subject, at(32_000), None);
    assert!(select(&subjects, "late", 1).is_ok());
    // A released topic is listed like one with new versions, so that its events are retried.
    assert_eq!(subjects.take_changes().topics_with_new_versions, [Some("late".to_owned())]);
}

#[test]
fn a_rule_check_that_has_timed_out_does_not_delay_events_again() {
    let at = clock();
    let subjects = Subjects::by_topic(RecordPart::Key, Vec::new(), [version(1)].into(), PINNED)
        .enforcing_rules(at(0));
    subjects.expire_preloaded_rules(at(30_000));
    let subject = subjects.of_topic("late");
    subject.begin_refresh(at(30_000));
    subjects.check_timeout(&subject, at(35_000));
    // The timeout lists the topic like one with new versions, so that its events are retried.
    assert_eq!(subjects.take_changes().topics_with_new_versions, [Some("late".to_owned())]);

    // The registry rate-limits the next refresh until 90 s, so the timeout of that refresh starts
    // only then. The event must not wait for it.
    subject.on_progress(at(90_000));
    subjects.check_timeout(&subject, at(36_000));
    assert!(select(&subjects, "late", 1).is_ok());
}
