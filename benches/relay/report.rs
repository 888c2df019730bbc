//! What is printed and written.

use std::fs::{self, File};
use std::io::Write;

use serde_json::json;

use crate::run::Runs;

/// The figures of one run of the benchmark.
pub(crate) struct Report {
    file: File,
    only: Option<Vec<String>>,
}

impl Report {
    pub(crate) fn new() -> Self {
        fs::create_dir_all("target").unwrap();
        let only = std::env::var("BENCH_ONLY").ok();
        let only = only.map(|list| list.split(',').map(str::to_owned).collect());
        Self { file: File::create("target/bench.jsonl").unwrap(), only }
    }

    /// Whether the figure `name` is wanted.
    pub(crate) fn wants(&self, name: &str) -> bool {
        self.only.as_ref().is_none_or(|only| only.iter().any(|prefix| name.starts_with(prefix)))
    }

    /// Whether a figure is wanted whose name begins with `group`.
    pub(crate) fn wants_some(&self, group: &str) -> bool {
        let within = |prefix: &String| prefix.starts_with(group) || group.starts_with(prefix);
        self.only.as_ref().is_none_or(|only| only.iter().any(within))
    }

    /// Whether no figure outside of `group` is wanted.
    pub(crate) fn wants_only(&self, group: &str) -> bool {
        self.only.as_ref().is_some_and(|only| only.iter().all(|prefix| prefix.starts_with(group)))
    }

    pub(crate) fn note(&self, text: &str) {
        println!("# {text}");
    }

    /// One figure, with what it is compared to.
    pub(crate) fn figure(&mut self, name: &str, value: f64, unit: &str, reference: Option<f64>) {
        let ratio = reference.map(|reference| value / reference);
        match (reference, ratio) {
            (Some(reference), Some(ratio)) => {
                println!(
                    "{name:42} {value:12.3} {unit:10} reference {reference:12.3}  ratio {ratio:.2}"
                );
            }
            _ => println!("{name:42} {value:12.3} {unit}"),
        }
        let line = json!({
            "name": name, "value": value, "unit": unit, "reference": reference, "ratio": ratio,
        });
        writeln!(self.file, "{line}").unwrap();
    }

    /// The median of a figure of the relay's runs, beside `reference` and the old build.
    pub(crate) fn runs<T>(
        &mut self,
        name: &str,
        unit: &str,
        reference: Option<f64>,
        runs: &Runs<T>,
        of: impl Fn(&T) -> f64,
    ) {
        let middle = |runs: &[T]| median(runs.iter().map(&of).collect());
        let new = middle(&runs.new);
        self.figure(name, new, unit, reference);
        if !runs.old.is_empty() {
            self.figure(&format!("{name}/beside-old"), new, unit, Some(middle(&runs.old)));
        }
    }

    pub(crate) fn finish(mut self) {
        self.file.flush().unwrap();
        println!("# written to target/bench.jsonl");
    }
}

/// The middle value, or the mean of the two middle values.
pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    f64::midpoint(values[(values.len() - 1) / 2], values[values.len() / 2])
}
