//! Decides when to read the directory, and whether what was read counts as a reload.

use std::collections::BTreeMap;
use std::time::Duration;

use pgoutbox_primitives::failure::Failure;
use tokio::time::Instant;

use super::member::Revision;
use crate::fleet_status::FleetProblem;

/// The time between two scans with `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(5);

/// The time after which `--watch` repeats a reload that a relay has refused. The cause may have
/// passed, and nobody else is going to ask.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The relays' files by name, each parsed or with its mistake.
pub type RelayFiles<T> = BTreeMap<String, Result<Revision<T>, Failure>>;

pub type DirectoryListing<T> = Result<RelayFiles<T>, DirectoryRefusal>;

/// Why nothing of a directory can be applied.
#[derive(Debug)]
pub struct DirectoryRefusal {
    /// The details, which may quote a file, and so are only logged.
    pub failure: Failure,
    pub problem: FleetProblem,
}

/// Equal fingerprints mean that two scans have found the same.
type ScanFingerprint = Vec<String>;

pub(super) struct ScanSchedule {
    /// Whether a request has not been served yet.
    is_requested: bool,
    progress: ScanProgress,
    /// This is `None` without `--watch`.
    next_watch_at: Option<Instant>,
    /// What the latest scan has found.
    latest: ScanFingerprint,
    /// What the latest scan that counted has found.
    counted: ScanFingerprint,
    counted_at: Instant,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ScanProgress {
    Idle,
    Reading,
    /// A request has arrived during the scan, which may have missed the requester's edit.
    Outdated,
}

impl ScanSchedule {
    /// Creates the schedule after a first scan, which has found `files`.
    pub(super) fn new<T>(now: Instant, files: &RelayFiles<T>, watches: bool) -> Self {
        let found = fingerprint(files);
        Self {
            is_requested: false,
            progress: ScanProgress::Idle,
            next_watch_at: watches.then_some(now + WATCH_INTERVAL),
            latest: found.clone(),
            counted: found,
            counted_at: now,
        }
    }

    pub(super) fn request(&mut self) {
        self.is_requested = true;
        if self.progress == ScanProgress::Reading {
            self.progress = ScanProgress::Outdated;
        }
    }

    pub(super) fn is_requested(&self) -> bool {
        self.is_requested
    }

    pub(super) fn next_watch_at(&self) -> Option<Instant> {
        self.next_watch_at.filter(|_| self.progress == ScanProgress::Idle)
    }

    /// Returns whether a scan must begin now.
    pub(super) fn begin_if_due(&mut self, now: Instant) -> bool {
        let is_wanted = self.is_requested || self.next_watch_at.is_some_and(|at| at <= now);
        let is_due = is_wanted && self.progress == ScanProgress::Idle;
        if is_due {
            self.progress = ScanProgress::Reading;
        }
        is_due
    }

    /// Records the end of a scan, and returns whether it counts. Without a request, it does so only
    /// if it has found the same change as the previous scan, since a file may be half written.
    /// With `wants_retry`, an unchanged directory also counts from time to time.
    pub(super) fn finish<T>(
        &mut self,
        now: Instant,
        listing: &DirectoryListing<T>,
        wants_retry: bool,
    ) -> bool {
        let is_outdated = self.progress == ScanProgress::Outdated;
        self.progress = ScanProgress::Idle;
        if is_outdated {
            return false;
        }

        let found = match listing {
            Ok(files) => fingerprint(files),
            Err(refusal) => vec![refusal.failure.to_string()],
        };
        let is_retry_due = wants_retry && now >= self.counted_at + RETRY_INTERVAL;
        let is_needed = found != self.counted || is_retry_due;
        let counts = self.is_requested || (found == self.latest && is_needed);
        if counts {
            self.counted_at = now;
            self.counted.clone_from(&found);
        }
        self.latest = found;
        self.is_requested = false;
        self.next_watch_at = self.next_watch_at.map(|_| now + WATCH_INTERVAL);
        counts
    }
}

fn fingerprint<T>(files: &RelayFiles<T>) -> ScanFingerprint {
    let lines = files.iter().map(|(name, file)| match file {
        Ok(Revision { digest, stream, .. }) => format!("{name} {digest} {stream:?}"),
        Err(failure) => format!("{name} {failure}"),
    });
    lines.collect()
}
