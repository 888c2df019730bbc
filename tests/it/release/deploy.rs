//! What ships beside the program must agree with it: the table of metrics, Prometheus' rules, the
//! dashboard, the runbooks, the service.

mod dashboard;
mod docs;
pub(crate) mod helm;
mod metric_table;
mod promql;
mod promtool;
mod rules;
mod runbooks;
mod units;

use std::fs;
use std::path::{Path, PathBuf};

use pgoutbox::internals::metrics::{self, Family};

/// A path of this repository.
fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

pub(crate) fn read(name: &str) -> String {
    fs::read_to_string(path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// Everything that the program has.
fn families() -> Vec<Family> {
    metrics::metrics_at_start();
    metrics::families()
}
