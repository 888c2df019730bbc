//! The submodules test that the files shipped with the binary agree with it: the manual's examples
//! and its table of metrics, the Prometheus rules and their runbooks, the inhibition rules and the
//! Grafana dashboard.
//!
//! Two submodules are helpers: `promql` checks the metrics and labels in a query, and `promtool`
//! runs Prometheus's rule checker.

mod dashboard;
mod docs;
mod inhibition;
mod metric_table;
mod promql;
mod promtool;
mod rules;
mod runbooks;

use pgoutbox_primitives::metrics::families::{Family, families};
use pgoutbox_service::http::fleet::fleet_metrics_at_start;
use pgoutbox_service::status::metrics_at_start;

/// Returns every metric family that the relay exports.
fn metric_families() -> Vec<Family> {
    // `families` lists only the metrics that have been registered. `metrics_at_start` renders those
    // of a relay that has just started, which registers all of them as a side effect.
    metrics_at_start();
    fleet_metrics_at_start();
    families()
}
