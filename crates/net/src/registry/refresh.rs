//! Polls the schema registries for new versions and subjects, and adds them to the routes of a
//! running relay.
//!
//! Each [`Subject`] decides when its refresh is due, and this module makes the requests at a
//! limited rate.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use pgoutbox_config::RouteConfig;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{info, warn};
use pgoutbox_schema::{Subject, Subjects};
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::load::{describe_version, warnings_of};
use super::versions::VersionSource;

/// How often to look for due subjects. Together with [`REFRESHES_PER_TICK`], this limits the rate
/// of refreshes.
const TICK: Duration = Duration::from_millis(100);
const REFRESHES_PER_TICK: usize = 2;

/// The state of the schemas at one tick, for the relay's status and metrics.
#[derive(Debug, Default)]
pub struct RefreshReport {
    /// The name of each subject whose loaded versions may be outdated, with the reason, sorted by
    /// name.
    pub failures: Vec<(String, Failure)>,
    /// How often a fallback version has encoded an event since the previous report.
    pub fallbacks: u64,
}

/// Refreshes the subjects in use until it is cancelled, and calls `on_report` at every tick. The
/// schemas of `routes` must already be loaded.
pub async fn refresh(routes: &[RouteConfig], mut on_report: impl FnMut(RefreshReport)) {
    let sources = Vec::from_iter(routes.iter().flat_map(VersionSource::all_of_route));
    let mut tick = interval(TICK);
    let mut running = FuturesUnordered::new();
    let loaded_at = Instant::now();
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        // Drive the running refreshes until the next tick.
        tokio::select! {
            Some(()) = running.next() => continue,
            _ = tick.tick() => {}
        }

        let now = Instant::now();
        let mut due = Vec::new();
        let mut report = RefreshReport::default();
        for &(source, subjects) in &sources {
            report.fallbacks += subjects.take_fallback_count();
            // The encryption rules that were loaded at startup are trusted for only one refresh
            // interval.
            subjects.expire_preloaded_rules(now);
            for subject in subjects.in_use() {
                // Events may be waiting for this subject's refresh. If the registry has not
                // answered in time, this ends their wait.
                subjects.check_timeout(&subject, now);
                if let Some(failure) = subject.refresh_failure() {
                    report.failures.push((subject.name.clone(), failure));
                }
                if let Some(rank) = subject.refresh_rank_if_due(loaded_at, now) {
                    due.push((rank, source, subjects, subject));
                }
            }
        }

        // The rank puts the most urgent subjects first. Those beyond this tick's limit wait for a
        // later tick.
        due.sort_unstable_by_key(|(rank, ..)| *rank);
        for (_, source, subjects, subject) in due.into_iter().take(REFRESHES_PER_TICK) {
            subject.begin_refresh(now);
            // The initial load has verified the URL, so an unexpected response now counts as an
            // outage of the registry.
            running.push(refresh_subject(source.with_verified_url(), subjects, subject, now));
        }

        report.failures.sort_unstable_by(|(name, _), (other_name, _)| name.cmp(other_name));
        on_report(report);
    }
}

/// Fetches the new versions of `subject`. It records them in `subjects`, along with any
/// [encryption hold](pgoutbox_schema#terms).
async fn refresh_subject(
    source: VersionSource<'_>,
    subjects: &Subjects,
    subject: Arc<Subject>,
    started_at: Instant,
) {
    // A refresh can take several requests, and each fetched version restarts the subject's timeout.
    let source = source.reporting_progress_to(&subject);
    let update_hold = |hold| subjects.update_hold(&subject, started_at, hold);
    let added =
        Box::pin(source.fetch_new_versions(&subject.name, &subject.versions(), update_hold)).await;
    if let Ok(versions) = &added {
        // A fallback is an earlier version, so it does not count as new.
        for version in versions.iter().filter(|version| !version.is_fallback) {
            info!(version = describe_version(version), "loaded a new schema version");
            for warning in warnings_of(version) {
                warn!("{warning}");
            }
        }
    }
    subjects.end_refresh(&subject, started_at, added);
}
