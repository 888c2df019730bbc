//! Adds new versions and subjects to the routes of a running relay. Each [`Subject`] decides when it is due.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::info;

use super::load::describe;
use super::versions::VersionSource;
use crate::config::RouteConfig;
use crate::primitives::failure::Failure;
use crate::schema::{Subject, Subjects};

/// Together, at most 20 refreshes per second.
const TICK: Duration = Duration::from_millis(100);
const REFRESHES_PER_TICK: usize = 2;

#[derive(Debug, Default)]
pub struct RefreshReport {
    /// The subjects that may be outdated, by name.
    pub failures: Vec<(String, Failure)>,
    /// Since the previous report.
    pub fallbacks: u64,
}

/// Runs until it is cancelled. The schemas of `routes` must be loaded.
pub async fn refresh(routes: &[RouteConfig], mut report: impl FnMut(RefreshReport)) {
    let sources = Vec::from_iter(routes.iter().flat_map(VersionSource::loaded));
    let mut tick = interval(TICK);
    let mut running = FuturesUnordered::new();
    let loaded_at = Instant::now();
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Some(()) = running.next() => continue,
            _ = tick.tick() => {}
        }
        let now = Instant::now();
        let mut due = Vec::new();
        let mut found = RefreshReport::default();
        for &(source, subjects) in &sources {
            found.fallbacks += subjects.take_fallbacks();
            for subject in subjects.in_use() {
                subjects.check_timeout(&subject, now);
                found
                    .failures
                    .extend(subject.refresh_failure().map(|it| (subject.name.clone(), it)));
                due.extend(
                    subject
                        .refresh_rank(loaded_at, now)
                        .map(|rank| (rank, source, subjects, subject)),
                );
            }
        }
        due.sort_unstable_by_key(|(rank, ..)| *rank);
        for (_, source, subjects, subject) in due.into_iter().take(REFRESHES_PER_TICK) {
            subject.begin_refresh(now);
            running.push(refresh_subject(source.proven(), subjects, subject, now));
        }
        found.failures.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        report(found);
    }
}

async fn refresh_subject(
    source: VersionSource<'_>,
    subjects: &Subjects,
    subject: Arc<Subject>,
    started_at: Instant,
) {
    let source = source.reporting_to(&subject);
    let added = Box::pin(source.new_versions(&subject.name, &subject.versions())).await;
    for version in added.iter().flatten().filter(|it| !it.is_fallback) {
        info!(version = describe(version), "loaded a new schema version");
    }
    subjects.end_refresh(&subject, started_at, added);
}
