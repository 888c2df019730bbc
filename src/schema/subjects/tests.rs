//! Selection among versions, and the schedule of refreshes.

use std::time::Duration;

use super::*;
use crate::schema::{Framing, JsonSchema, RejectionCause, Schema, SchemaTexts};

/// It accepts the numbers from its ID to twice that.
fn version(id: u32) -> SchemaVersion {
    let mut texts = SchemaTexts::default();
    texts
        .add(&format!("v{id}"), &format!(r#"{{"minimum": {id}, "maximum": {}}}"#, 2 * id))
        .unwrap();
    let schema = Schema::Json(JsonSchema::compile(&texts, true).unwrap().into());
    SchemaVersion::new(schema, id, Framing::None)
}

fn select(subjects: &Subjects, topic: &str, number: u32) -> Result<u32, Rejection> {
    subjects.select(topic, |it| {
        it.json().unwrap().validate(number.to_string().as_bytes()).map(|()| it.id)
    })
}

fn must_wait(subjects: &Subjects, read_at: Instant) -> bool {
    select(subjects, "", 0).unwrap_err().provisional.is_some_and(|it| it.request_refresh(read_at))
}

fn clock() -> impl Fn(u64) -> Instant {
    let start = Instant::now();
    move |millis| start + Duration::from_millis(millis)
}

#[test]
fn the_first_version_precedes_the_five_newest() {
    let fallback = SchemaVersion { is_fallback: true, ..version(2) };
    let subjects = Subjects::single("s", [version(10), fallback].into(), true);
    let reason = || match select(&subjects, "", 1000).unwrap_err().cause {
        RejectionCause::Violation(it) => it.to_string(),
        RejectionCause::NoVersion(_) => panic!("it has versions"),
    };
    assert!(reason().contains("v10#"));
    assert_eq!((select(&subjects, "", 3).unwrap(), subjects.take_fallbacks()), (2, 1));
    for id in 11..=16 {
        subjects.end_refresh(&subjects.of_topic(""), Instant::now(), Ok(vec![version(id)]));
    }
    assert_eq!([20, 21].map(|it| select(&subjects, "", it).unwrap()), [10, 16]);
    assert!(reason().contains("v16#") && select(&subjects, "", 3).is_err());
    assert_eq!(subjects.take_changes().extended, [None]);
}

#[test]
fn only_a_refresh_that_begins_after_the_read_decides() {
    let (subjects, at) = (Subjects::single("s", [version(1)].into(), true), clock());
    let subject = subjects.of_topic("");
    let is_due = |millis| subject.refresh_rank(at(0), at(millis)).is_some();
    assert!(!is_due(29_000) && is_due(30_000));
    assert!(must_wait(&subjects, at(10)) && is_due(10));
    subject.begin_refresh(at(20));
    let earlier = select(&subjects, "", 0).unwrap_err().provisional.unwrap();
    subjects.end_refresh(&subject, at(20), Err(Failure::fixable("forbidden")));
    assert!(subjects.take_changes().ends_wait && subject.refresh_failure().is_some());
    assert!(earlier.request_refresh(at(10)), "it has not tried what the refresh found");
    assert!(!must_wait(&subjects, at(10)) && !is_due(2000));
    assert!(must_wait(&subjects, at(30)) && !is_due(1019) && is_due(1020));
    assert_eq!(select(&subjects, "", 1).unwrap(), 1);
    assert!(!must_wait(&Subjects::single("s", [version(1)].into(), false), at(0)));
}

#[test]
fn nothing_waits_from_the_timeout_until_the_next_answer() {
    let (subjects, at) = (Subjects::single("s", [version(1)].into(), true), clock());
    let subject = subjects.of_topic("");
    for second in 0..=5 {
        assert!(must_wait(&subjects, at(0)) && subject.refresh_failure().is_none());
        subject.begin_refresh(at(second * 1000));
        subjects.end_refresh(&subject, at(second * 1000), Err(Failure::transient("refused")));
        subjects.check_timeout(&subject, at(second * 1000));
    }
    assert!(subjects.take_changes().ends_wait && subject.refresh_failure().is_some());
    assert!(!must_wait(&subjects, at(6000)));
    subjects.end_refresh(&subject, at(5000), Ok(Vec::new()));
    assert!(must_wait(&subjects, at(6000)) && subject.refresh_failure().is_none());
}

#[test]
fn a_second_refresh_passes_one_that_hangs() {
    let (subjects, at) = (Subjects::single("s", [version(1)].into(), true), clock());
    let subject = subjects.of_topic("");
    let is_due = |millis| subject.refresh_rank(at(0), at(millis)).is_some();
    assert!(must_wait(&subjects, at(0)));
    subject.begin_refresh(at(10));
    assert!(!is_due(2000) && is_due(2010));
    subject.begin_refresh(at(2010));
    subjects.end_refresh(&subject, at(2010), Ok(vec![version(5)]));
    subjects.end_refresh(&subject, at(10), Err(Failure::fixable("late")));
    assert!(select(&subjects, "", 5).is_ok() && subject.refresh_failure().is_none());
    assert!(!must_wait(&subjects, at(2000)));
}

#[test]
fn each_response_restarts_the_timeout() {
    let (subjects, at) = (Subjects::single("s", [version(1)].into(), true), clock());
    let subject = subjects.of_topic("");
    subject.begin_refresh(at(0));
    subject.on_progress(at(4000));
    let waits = [8999, 9000].map(|millis| {
        subjects.check_timeout(&subject, at(millis));
        must_wait(&subjects, at(0))
    });
    assert_eq!(waits, [true, false]);
}

#[test]
fn missing_subjects_are_evicted_first_and_a_pinned_one_loads_once() {
    let preloaded = vec![("known".to_owned(), Ok([version(1)].into()))];
    let (subjects, at) =
        (Subjects::by_topic(RecordPart::Key, preloaded, Arc::default(), false), clock());
    (0..3 * MAX_ADDED).for_each(|it| drop(subjects.of_topic(&it.to_string())));
    assert!(subjects.in_use().len() <= MAX_ADDED && select(&subjects, "known", 1).is_ok());
    let new = subjects.of_topic("new");
    assert!(new.name == "new-key" && new.refresh_rank(at(0), at(0)).is_some());
    subjects.end_refresh(&new, at(0), Ok(vec![version(1)]));
    assert_eq!(subjects.take_changes().extended, [Some("new".to_owned())]);
    assert_eq!(new.refresh_rank(at(0), at(60_000)), None);
}
