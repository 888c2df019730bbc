//! `POST /check`: what `pgoutbox check` finds, asked for on the page. One at a time, and all who look see the same.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::timeout;

use crate::admin::check::everything;
use crate::config::Config;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::report::finding::Finding;

/// It takes a few seconds; one that hangs must not keep others out.
const PATIENCE: Duration = Duration::from_secs(60);

/// The last check.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct CheckReport {
    is_running: bool,
    /// When it ended; `None` before the first one.
    at: Option<Timestamp>,
    findings: Vec<Finding>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Checks(Arc<Mutex<CheckReport>>);

impl Checks {
    pub(super) fn report(&self) -> CheckReport {
        self.0.lock().clone()
    }

    /// Begins one with the configuration in force, and does not wait for its end.
    pub(super) fn begin(&self, config: Arc<Config>) -> Result<(), Failure> {
        if std::mem::replace(&mut self.0.lock().is_running, true) {
            return Err(Failure::definite("a check is already running"));
        }
        let report = Arc::clone(&self.0);
        tokio::spawn(async move {
            let found = timeout(PATIENCE, everything(&config)).await;
            let late = |_| Err(Failure::transient("the check timed out after 60 s"));
            let found = found.unwrap_or_else(late);
            let failed = |failure: Failure| vec![Finding::from_failure("check", &failure)];
            let findings = found.unwrap_or_else(failed);
            let at = Some(Timestamp::now());
            *report.lock() = CheckReport { is_running: false, at, findings };
        });
        Ok(())
    }
}
