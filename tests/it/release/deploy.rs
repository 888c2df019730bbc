//! The submodules test that the files shipped with the binary agree with it: the manual and its
//! table of metrics, the Prometheus rules and their runbooks, the inhibition rules, the Grafana
//! dashboard, the Helm chart and the systemd units.
//!
//! Two submodules are helpers: `promql` checks the metrics and labels in a query, and `promtool`
//! runs Prometheus's rule checker.

mod dashboard;
mod docs;
pub(crate) mod helm;
mod inhibition;
mod metric_table;
mod promql;
mod promtool;
mod rules;
mod runbooks;
mod units;

use std::fs;
use std::path::{Path, PathBuf};

use pgoutbox::internals::metrics::{self, Family};

/// Returns the absolute path of `name`, which is relative to the repository's root.
fn repo_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

pub(crate) fn read_repo_file(name: &str) -> String {
    fs::read_to_string(repo_path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// Returns every metric family that the relay exports.
fn metric_families() -> Vec<Family> {
    // `families` lists only the metrics that have been registered. `metrics_at_start` renders those
    // of a relay that has just started, which registers all of them as a side effect.
    metrics::metrics_at_start();
    metrics::fleet_metrics_at_start();
    metrics::families()
}
