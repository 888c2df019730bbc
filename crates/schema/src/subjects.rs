//! Holds the schema registry subjects of one schema setting, which has either a single subject or
//! one for each topic.
//!
//! Refreshes record their results here, and the router collects them as [`SchemaChanges`].

#[cfg(test)]
#[cfg(feature = "schemas")]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use foldhash::HashMap;
use parking_lot::Mutex;
use pgoutbox_primitives::failure::Failure;
use tokio::time::Instant;

use super::subject::{REFRESH_INTERVAL, Rejection, RuleEnforcement, Subject};
use super::version::{SchemaVersion, SchemaVersions};
use super::{RecordPart, Violation};

/// How many subjects are kept besides the *preloaded* ones, which were fetched when the relay
/// started.
const MAX_ON_DEMAND_SUBJECTS: usize = 4000;

#[derive(Debug)]
pub struct Subjects {
    kind: SubjectsKind,
    /// The number of lookups so far. Each subject stores the number of its last one, for
    /// least-recently-used eviction.
    lookup_count: AtomicU64,
    changes: Mutex<SchemaChanges>,
    /// How often a fallback version has accepted an event.
    fallback_count: AtomicU64,
    /// When the subjects' encryption rules were preloaded, or `None` if they are not enforced.
    rules_loaded_at: Option<Instant>,
    /// Whether the preloaded rules are too old to rely on. Unused subjects are not refreshed, so
    /// their first events then wait for a refresh.
    have_rules_expired: AtomicBool,
}

#[derive(Debug)]
enum SubjectsKind {
    Single(Arc<Subject>),
    ByTopic(TopicSubjects),
}

#[derive(Debug)]
struct TopicSubjects {
    by_topic: Mutex<HashMap<String, Arc<Subject>>>,
    /// Whether the subjects describe the records' keys or their values.
    part: RecordPart,
    /// Whether a subject that has a version also loads those that are registered later.
    follows_new_versions: bool,
    /// The initial versions for a topic that was not preloaded. With the setting `shared`, they
    /// are the versions that the other topics have in common. Otherwise the list is empty.
    shared: SchemaVersions,
    /// The number of subjects at which some are evicted.
    max_subjects: usize,
}

/// What has changed since the last call of [`Subjects::take_changes`].
#[derive(Debug, Default)]
pub struct SchemaChanges {
    /// Whether the waiting events should be routed again, because a refresh has succeeded, failed
    /// permanently or timed out.
    pub should_retry_waiting: bool,
    /// The topics that have gained a version, or whose events no longer wait because of encryption
    /// rules. `None` stands for all topics of the route.
    pub topics_with_new_versions: Vec<Option<String>>,
}

impl Subjects {
    /// Creates a collection in which all topics use the subject `name`.
    pub fn single(name: &str, versions: SchemaVersions, follows_new_versions: bool) -> Self {
        Self::new(SubjectsKind::Single(Subject::new(
            name.to_owned(),
            follows_new_versions,
            Ok(versions),
        )))
    }

    /// Creates a collection with one subject per topic. `preloaded` pairs topics with the result of
    /// loading their subjects. Any other topic's subject is added at its first use, with the
    /// versions in `shared`.
    pub fn by_topic(
        part: RecordPart,
        preloaded: Vec<(String, Result<SchemaVersions, Failure>)>,
        shared: SchemaVersions,
        follows_new_versions: bool,
    ) -> Self {
        let limit = preloaded.len() + MAX_ON_DEMAND_SUBJECTS;
        let subject = |(topic, loaded): (String, _)| {
            let subject = Subject::new(part.subject_of_topic(&topic), follows_new_versions, loaded);
            (topic, subject)
        };
        let by_topic = Mutex::new(preloaded.into_iter().map(subject).collect());
        Self::new(SubjectsKind::ByTopic(TopicSubjects {
            by_topic,
            part,
            follows_new_versions,
            shared,
            max_subjects: limit,
        }))
    }

    fn new(kind: SubjectsKind) -> Self {
        Self {
            kind,
            lookup_count: AtomicU64::new(0),
            changes: Mutex::default(),
            fallback_count: AtomicU64::new(0),
            rules_loaded_at: None,
            have_rules_expired: AtomicBool::new(false),
        }
    }

    /// Makes encryption rules hold events. `loaded_at` is when the subjects were loaded.
    pub fn enforcing_rules(self, loaded_at: Instant) -> Self {
        Self { rules_loaded_at: Some(loaded_at), ..self }
    }

    pub fn enforces_rules(&self) -> bool {
        self.rules_loaded_at.is_some()
    }

    /// Stops relying on the preloaded rules once they are as old as the interval between refreshes.
    pub fn expire_preloaded_rules(&self, now: Instant) {
        if self.rules_loaded_at.is_none_or(|loaded_at| now < loaded_at + REFRESH_INTERVAL) {
            return;
        }
        self.have_rules_expired.store(true, Ordering::Relaxed);
        // Only subjects in use are refreshed. If there is just one subject, mark it as used:
        // refreshing it is cheap, and saves its first event the wait.
        if let SubjectsKind::Single(subject) = &self.kind {
            self.record_use(subject);
        }
    }

    /// Returns the topic's subject, adding it if necessary, and records that it is in use.
    pub fn of_topic(&self, topic: &str) -> Arc<Subject> {
        let subject = match &self.kind {
            SubjectsKind::Single(subject) => Arc::clone(subject),
            SubjectsKind::ByTopic(topics) => topics.get_or_add(topic),
        };
        self.record_use(&subject);
        subject
    }

    fn record_use(&self, subject: &Subject) {
        if self.enforces_rules() && subject.last_use.load(Ordering::Acquire) == 0 {
            let enforcement = if self.have_rules_expired.load(Ordering::Relaxed) {
                RuleEnforcement::AfterRefresh
            } else {
                RuleEnforcement::On
            };
            subject.enforce_rules(enforcement);
        }
        // The numbers begin at 1, because a `last_use` of 0 means that a subject is unused.
        let lookup_number = self.lookup_count.fetch_add(1, Ordering::Relaxed) + 1;
        subject.last_use.store(lookup_number, Ordering::Release);
    }

    /// Calls `apply`, which encodes or validates an event, with each version of the topic's subject
    /// in order, and returns its first success.
    pub fn try_versions<T>(
        &self,
        topic: &str,
        mut apply: impl FnMut(&SchemaVersion) -> Result<T, Violation>,
    ) -> Result<T, Rejection> {
        self.of_topic(topic).try_versions(|version| {
            let result = apply(version);
            // No event may be sent with a version that has an encryption rule, so such a match does
            // not count as a use of the fallback.
            if result.is_ok() && version.is_fallback && version.encryption_failure.is_none() {
                self.fallback_count.fetch_add(1, Ordering::Relaxed);
            }
            result
        })
    }

    /// Returns the subjects that events have used.
    pub fn in_use(&self) -> Vec<Arc<Subject>> {
        let is_used = |subject: &&Arc<Subject>| subject.last_use.load(Ordering::Relaxed) > 0;
        match &self.kind {
            SubjectsKind::Single(subject) if is_used(&subject) => vec![Arc::clone(subject)],
            SubjectsKind::Single(_) => Vec::new(),
            SubjectsKind::ByTopic(topics) => {
                topics.by_topic.lock().values().filter(is_used).cloned().collect()
            }
        }
    }

    /// Records the result of the refresh of `subject` that began at `started_at`. `added` holds the
    /// new versions, newest first.
    pub fn end_refresh(
        &self,
        subject: &Subject,
        started_at: Instant,
        added: Result<Vec<SchemaVersion>, Failure>,
    ) {
        let has_new_versions = added.as_ref().is_ok_and(|it| !it.is_empty());
        // This is false after a transient failure, and if a later refresh has already superseded
        // this result.
        let registry_has_answered = subject.end_refresh(started_at, added);
        if has_new_versions {
            self.retry_rejected_events(subject);
        }
        if registry_has_answered {
            self.retry_waiting_events(subject);
        }
    }

    /// Records whether the refresh that began at `started_at` has found an encryption rule that
    /// holds the events of `subject`.
    pub fn update_hold(&self, subject: &Subject, started_at: Instant, hold: Option<Failure>) {
        let is_released = subject.update_hold(started_at, hold);
        if is_released {
            self.retry_rejected_events(subject);
        }
    }

    /// Records in [`SchemaChanges`] that the events which wait for a refresh must be routed again.
    fn retry_waiting_events(&self, subject: &Subject) {
        // If the wait was for the first check of the subject's encryption rules, retry the rejected
        // events too. A parked event that was retried during that wait may have been rejected again
        // instead of waiting, and then has the longest backoff.
        if subject.end_rule_wait() {
            self.retry_rejected_events(subject);
        }
        self.changes.lock().should_retry_waiting = true;
    }

    /// Records in [`SchemaChanges`] that the rejected events of the subject's topics must be
    /// retried.
    fn retry_rejected_events(&self, subject: &Subject) {
        let topic = match &self.kind {
            SubjectsKind::Single(_) => None,
            SubjectsKind::ByTopic(topics) => {
                topics.part.topic_of_subject(&subject.name).map(str::to_owned)
            }
        };
        let mut changes = self.changes.lock();
        if !changes.topics_with_new_versions.contains(&topic) {
            changes.topics_with_new_versions.push(topic);
        }
    }

    /// Makes the router retry the events that wait for a refresh of `subject`, if the registry has
    /// not answered in time.
    pub fn check_timeout(&self, subject: &Subject, now: Instant) {
        let has_just_timed_out = subject.update_timeout(now);
        if has_just_timed_out {
            self.retry_waiting_events(subject);
        }
    }

    pub fn take_changes(&self) -> SchemaChanges {
        std::mem::take(&mut self.changes.lock())
    }

    /// Returns how often a fallback version was used since the last call.
    pub fn take_fallback_count(&self) -> u64 {
        self.fallback_count.swap(0, Ordering::Relaxed)
    }
}

impl TopicSubjects {
    fn get_or_add(&self, topic: &str) -> Arc<Subject> {
        let mut by_topic = self.by_topic.lock();
        if let Some(known) = by_topic.get(topic) {
            return Arc::clone(known);
        }
        if by_topic.len() >= self.max_subjects {
            evict(&mut by_topic);
        }
        let subject = Subject::new(
            self.part.subject_of_topic(topic),
            self.follows_new_versions,
            Ok(Arc::clone(&self.shared)),
        );
        by_topic.insert(topic.to_owned(), Arc::clone(&subject));
        subject
    }
}

/// Removes a quarter of the subjects: first those without any version, and then the least recently
/// used. Subjects with an encryption hold go last, because a forgotten hold cannot be restored
/// during a registry outage.
fn evict(by_topic: &mut HashMap<String, Arc<Subject>>) {
    let rank = |(topic, subject): (&String, &Arc<Subject>)| {
        let has_versions = !subject.versions().is_empty();
        (has_versions, subject.is_held(), subject.last_use.load(Ordering::Relaxed), topic.clone())
    };
    let mut ranked = Vec::from_iter(by_topic.iter().map(rank));
    ranked.sort_unstable();
    for (.., topic) in ranked.iter().take(ranked.len() / 4) {
        by_topic.remove(topic);
    }
}
