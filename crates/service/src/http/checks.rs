//! Runs the checks of `pgoutbox check` in the background when the web UI sends `POST /check`.
//! Only one run is active at a time, and all visitors of the web UI see the same report.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_admin::check::run_all;
use pgoutbox_config::Config;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_report::finding::Finding;
use serde::Serialize;
use tokio::time::timeout;

/// The time limit of a run. A run normally takes a few seconds, and one that hangs must not block
/// later ones.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of the last finished run, and whether another run is in progress.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct CheckReport {
    is_running: bool,
    /// When the last run ended. It is `None` until the first one has.
    at: Option<Timestamp>,
    findings: Vec<Finding>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct CheckRunner(Arc<Mutex<CheckReport>>);

impl CheckRunner {
    pub(super) fn report(&self) -> CheckReport {
        self.0.lock().clone()
    }

    /// Starts a run with the relay's current configuration, and returns immediately. A run that is
    /// already in progress serves this request too.
    pub(super) fn start(&self, config: Arc<Config>) {
        let was_running = std::mem::replace(&mut self.0.lock().is_running, true);
        if was_running {
            return;
        }

        let report = Arc::clone(&self.0);
        tokio::spawn(async move {
            let outcome = timeout(CHECK_TIMEOUT, run_all(&config))
                .await
                .unwrap_or_else(|_| Err(Failure::transient("the check timed out after 60 s")));
            let findings = outcome.unwrap_or_else(|failure| {
                vec![Finding::from_failure(/* subject */ "check", &failure)]
            });
            let at = Some(Timestamp::now());
            *report.lock() = CheckReport { is_running: false, at, findings };
        });
    }
}
