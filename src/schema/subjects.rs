//! The subjects of one key, value or payload of a route: a single one, or one for each topic.

#[cfg(test)]
#[cfg(feature = "schemas")]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use foldhash::HashMap;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::subject::{Rejection, Subject};
use super::version::{SchemaVersion, SchemaVersions};
use super::{RecordPart, Violation};
use crate::primitives::failure::Failure;

/// How many subjects are kept besides the preloaded ones.
const MAX_ADDED: usize = 4000;

#[derive(Debug)]
pub struct Subjects {
    kind: SubjectsKind,
    uses: AtomicU64,
    changes: Mutex<SchemaChanges>,
    fallbacks: AtomicU64,
}

#[derive(Debug)]
enum SubjectsKind {
    Single(Arc<Subject>),
    ByTopic(TopicSubjects),
}

#[derive(Debug)]
struct TopicSubjects {
    by_topic: Mutex<HashMap<String, Arc<Subject>>>,
    part: RecordPart,
    gains_versions: bool,
    /// The first versions of a topic without a subject. Empty unless the route has `shared`.
    shared: SchemaVersions,
    limit: usize,
}

/// Since the relay last asked.
#[derive(Debug, Default)]
pub struct SchemaChanges {
    /// A refresh was answered or has timed out.
    pub ends_wait: bool,
    /// The topics that have gained a version. `None` stands for all topics of the route.
    pub extended: Vec<Option<String>>,
}

impl Subjects {
    pub fn single(name: &str, versions: SchemaVersions, gains_versions: bool) -> Self {
        Self::new(SubjectsKind::Single(Subject::new(name.to_owned(), gains_versions, Ok(versions))))
    }

    /// Other topics' subjects are added at their first use.
    pub fn by_topic(
        part: RecordPart,
        preloaded: Vec<(String, Result<SchemaVersions, Failure>)>,
        shared: SchemaVersions,
        gains_versions: bool,
    ) -> Self {
        let limit = preloaded.len() + MAX_ADDED;
        let subject = |(topic, loaded): (String, _)| {
            let subject = Subject::new(part.subject(&topic), gains_versions, loaded);
            (topic, subject)
        };
        let by_topic = Mutex::new(preloaded.into_iter().map(subject).collect());
        Self::new(SubjectsKind::ByTopic(TopicSubjects {
            by_topic,
            part,
            gains_versions,
            shared,
            limit,
        }))
    }

    fn new(kind: SubjectsKind) -> Self {
        let (uses, changes, fallbacks) = Default::default();
        Self { kind, uses, changes, fallbacks }
    }

    pub fn of_topic(&self, topic: &str) -> Arc<Subject> {
        let subject = match &self.kind {
            SubjectsKind::Single(subject) => Arc::clone(subject),
            SubjectsKind::ByTopic(topics) => topics.get_or_add(topic),
        };
        subject.last_use.store(self.uses.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
        subject
    }

    /// Applies the topic's versions in their order, until one accepts the event.
    pub fn select<T>(
        &self,
        topic: &str,
        mut apply: impl FnMut(&SchemaVersion) -> Result<T, Violation>,
    ) -> Result<T, Rejection> {
        self.of_topic(topic).select(|version| {
            apply(version).inspect(|_| {
                if version.is_fallback {
                    self.fallbacks.fetch_add(1, Ordering::Relaxed);
                }
            })
        })
    }

    /// The subjects that events have used.
    pub fn in_use(&self) -> Vec<Arc<Subject>> {
        let is_used = |it: &&Arc<Subject>| it.last_use.load(Ordering::Relaxed) > 0;
        match &self.kind {
            SubjectsKind::Single(subject) => {
                Some(subject).filter(is_used).cloned().into_iter().collect()
            }
            SubjectsKind::ByTopic(it) => {
                it.by_topic.lock().values().filter(is_used).cloned().collect()
            }
        }
    }

    /// `added` are the new versions, newest first.
    pub fn end_refresh(
        &self,
        subject: &Subject,
        started_at: Instant,
        added: Result<Vec<SchemaVersion>, Failure>,
    ) {
        let is_extended = added.as_ref().is_ok_and(|it| !it.is_empty());
        let is_answer = subject.end_refresh(started_at, added);
        let topic = match &self.kind {
            SubjectsKind::Single(_) => None,
            SubjectsKind::ByTopic(it) => it.part.topic(&subject.name).map(str::to_owned),
        };
        let mut changes = self.changes.lock();
        changes.ends_wait |= is_answer;
        if is_extended && !changes.extended.contains(&topic) {
            changes.extended.push(topic);
        }
    }

    /// Ends the wait for a registry that has not answered in time.
    pub fn check_timeout(&self, subject: &Subject, now: Instant) {
        if subject.time_out(now) {
            self.changes.lock().ends_wait = true;
        }
    }

    pub fn take_changes(&self) -> SchemaChanges {
        std::mem::take(&mut self.changes.lock())
    }

    /// How often a fallback version was used since the last call.
    pub fn take_fallbacks(&self) -> u64 {
        self.fallbacks.swap(0, Ordering::Relaxed)
    }
}

impl TopicSubjects {
    fn get_or_add(&self, topic: &str) -> Arc<Subject> {
        let mut all = self.by_topic.lock();
        if let Some(known) = all.get(topic) {
            return Arc::clone(known);
        }
        if all.len() >= self.limit {
            evict(&mut all);
        }
        let subject = Subject::new(
            self.part.subject(topic),
            self.gains_versions,
            Ok(Arc::clone(&self.shared)),
        );
        all.insert(topic.to_owned(), Arc::clone(&subject));
        subject
    }
}

/// Removes a quarter: the missing subjects, and then the least recently used.
fn evict(all: &mut HashMap<String, Arc<Subject>>) {
    let rank = |(topic, subject): (&String, &Arc<Subject>)| {
        (!subject.versions().is_empty(), subject.last_use.load(Ordering::Relaxed), topic.clone())
    };
    let mut ranked = Vec::from_iter(all.iter().map(rank));
    ranked.sort_unstable();
    for (.., topic) in ranked.iter().take(ranked.len() / 4) {
        all.remove(topic);
    }
}
