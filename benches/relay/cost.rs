//! Measures what a relay costs its database: CPU time, statements, WAL and temporary files. These
//! are the benchmarks `cost/…`.
//!
//! Each case runs at two sizes, ten times apart. Each size is measured for every [`Contender`], in
//! a [`Trial`] with a server and a thread of its own. A trial that fails therefore loses only its
//! own figures.
//!
//! A result is named `cost/CASE/SIZE/FIGURE`, where `SIZE` is `small` or `large`. Its reference is
//! the baseline's figure, unless that is almost zero.

#[path = "cost/meter.rs"]
mod meter;
#[path = "cost/trial.rs"]
mod trial;
#[path = "cost/backlog.rs"]
mod backlog;
#[path = "cost/waiting.rs"]
mod waiting;

use std::thread;

use tokio::runtime::Handle;

use self::backlog::{LINES_FOR_5_KB, LINES_FOR_200_KB};
use self::meter::{Figure, Figures};
use self::trial::{Contender, Trial};
use self::waiting::{Connection, Sink};
use crate::load::env_number;
use crate::report::{Report, median};
use crate::run::{Runs, old_build};

/// A smaller figure of the baseline is no reference, because the report would print it as zero. It
/// is usually the rounding error of a subtraction, as in `cpu/other` for `pg_recvlogical`.
const MIN_REFERENCE: f64 = 0.0005;

/// What a trial does. The functions in [`Case::measure`] describe each scenario.
#[derive(Clone, Copy)]
enum Scenario {
    BesideBusyDatabase,
    WithoutWrites(Sink),
    ManyRelays,
    SteadyPolling(Connection),
    Backfill { order_lines: u32 },
    PolledBacklog { order_lines: u32 },
    Resend,
    Parking,
    CatchUp,
    Marking,
    Scheduling,
    Retention,
    Audit,
}

/// A scenario at one size.
struct Case {
    name: String,
    scenario: Scenario,
    size: u64,
}

/// Measures the selected cases, and returns the names of the trials that have failed.
pub(crate) fn run_selected(report: &mut Report) -> Vec<String> {
    let rows = env_number("BENCH_ROWS", 1_000_000);

    // Each case has a name, a scenario and its large size. These cases mostly wait, so all trials
    // of one group run at the same time. One group for all of them would saturate two cores.
    let concurrent_groups = [
        vec![
            ("idle", Scenario::BesideBusyDatabase, 300),
            ("quiet/stdout", Scenario::WithoutWrites(Sink::Stdout), 10),
            ("quiet/kafka", Scenario::WithoutWrites(Sink::Kafka), 10),
        ],
        vec![("relays", Scenario::ManyRelays, 20)],
        vec![
            ("polling/direct", Scenario::SteadyPolling(Connection::Direct), 100),
            ("polling/pooled", Scenario::SteadyPolling(Connection::Pooled), 100),
        ],
        vec![("parking", Scenario::Parking, rows / 5), ("catch-up", Scenario::CatchUp, rows / 5)],
    ];
    let serial_cases = [
        ("backfill/5kB", Scenario::Backfill { order_lines: LINES_FOR_5_KB }, rows / 5),
        ("backfill/200kB", Scenario::Backfill { order_lines: LINES_FOR_200_KB }, rows / 200),
        ("polling/5kB", Scenario::PolledBacklog { order_lines: LINES_FOR_5_KB }, rows / 5),
        ("polling/200kB", Scenario::PolledBacklog { order_lines: LINES_FOR_200_KB }, rows / 200),
        ("resend", Scenario::Resend, rows),
        ("marking", Scenario::Marking, rows / 2),
        ("scheduling", Scenario::Scheduling, rows / 5),
        ("retention", Scenario::Retention, rows),
        ("audit", Scenario::Audit, rows),
    ];

    let mut failed_trials = Vec::new();
    for group in concurrent_groups {
        let cases = selected_cases(report, &group);
        let trials_at_once = usize::MAX;
        failed_trials.extend(measure_and_record(report, &cases, trials_at_once));
    }
    for case in selected_cases(report, &serial_cases) {
        let trials_at_once = 1;
        failed_trials.extend(measure_and_record(report, &[case], trials_at_once));
    }
    failed_trials
}

impl Case {
    async fn measure(&self, contender: Contender) -> Figures {
        let trial = &Trial::start(contender).await;
        let size = self.size;
        match self.scenario {
            Scenario::BesideBusyDatabase => waiting::beside_busy_database(trial, size).await,
            Scenario::WithoutWrites(sink) => waiting::without_writes(trial, size, sink).await,
            Scenario::ManyRelays => waiting::many_relays(trial, size).await,
            Scenario::SteadyPolling(connection) => waiting::polling(trial, size, connection).await,
            Scenario::Backfill { order_lines } => backlog::backfill(trial, size, order_lines).await,
            Scenario::PolledBacklog { order_lines } => {
                backlog::polling(trial, size, order_lines).await
            }
            Scenario::Resend => backlog::resend(trial, size).await,
            Scenario::Parking => backlog::parking(trial, size).await,
            Scenario::CatchUp => backlog::catch_up(trial, size).await,
            Scenario::Marking => backlog::marking(trial, size).await,
            Scenario::Scheduling => backlog::scheduling(trial, size).await,
            Scenario::Retention => backlog::retention(trial, size).await,
            Scenario::Audit => backlog::audit(trial, size).await,
        }
    }

    fn trial_name(&self, contender: Contender) -> String {
        format!("{}/{contender:?}", self.name)
    }

    /// Returns whether an application writes during the measurement.
    fn has_writer(&self) -> bool {
        matches!(
            self.scenario,
            Scenario::BesideBusyDatabase | Scenario::ManyRelays | Scenario::SteadyPolling(_)
        )
    }
}

/// Turns each name, scenario and large size into two cases, and returns those that are selected.
fn selected_cases(report: &Report, definitions: &[(&str, Scenario, u64)]) -> Vec<Case> {
    let mut cases = Vec::new();
    for &(name, scenario, large_size) in definitions {
        for (size_name, size) in [("small", large_size / 10), ("large", large_size)] {
            let name = format!("cost/{name}/{size_name}");
            if report.selects_any_in(&name) {
                cases.push(Case { name, scenario, size: size.max(1) });
            }
        }
    }
    cases
}

/// Runs each case for each contender, and records the results. Returns the names of the trials that
/// have failed.
fn measure_and_record(report: &mut Report, cases: &[Case], trials_at_once: usize) -> Vec<String> {
    let mut trials = Vec::new();
    for case in cases {
        trials.push((case, Contender::Baseline));
        trials.push((case, Contender::CurrentBuild));
        if old_build().is_some() {
            trials.push((case, Contender::OldBuild));
        }
    }

    let mut results = Vec::new();
    let mut failed_trials = Vec::new();
    for _ in 0..env_number("BENCH_RUNS", 3) {
        for batch in trials.chunks(trials_at_once) {
            for (&(case, contender), outcome) in batch.iter().zip(run_in_threads(batch)) {
                match outcome {
                    Some(figures) => results.push((case, contender, figures)),
                    None => failed_trials.push(case.trial_name(contender)),
                }
            }
        }
    }

    for case in cases {
        let results_of = |wanted: Contender| -> Vec<Figures> {
            let of_case = results.iter().filter(|(measured, ..)| measured.name == case.name);
            let of_contender = of_case.filter(|(_, contender, _)| *contender == wanted);
            of_contender.map(|(.., figures)| figures.clone()).collect()
        };
        let runs = Runs {
            current_build: results_of(Contender::CurrentBuild),
            old_build: results_of(Contender::OldBuild),
        };
        record(report, case, &runs, &results_of(Contender::Baseline));
    }
    failed_trials
}

/// Runs the trials at the same time. Returns the figures of each, or `None` if it has panicked.
fn run_in_threads(trials: &[(&Case, Contender)]) -> Vec<Option<Figures>> {
    let runtime = &Handle::current();
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for &(case, contender) in trials {
            // A panic's message includes the name of its thread.
            let builder = thread::Builder::new().name(case.trial_name(contender));
            let measure = move || runtime.block_on(case.measure(contender));
            threads.push(builder.spawn_scoped(scope, measure).unwrap());
        }
        threads.into_iter().map(|thread| thread.join().ok()).collect()
    })
}

/// Records the median of each figure that the current build has.
fn record(report: &mut Report, case: &Case, runs: &Runs<Figures>, baselines: &[Figures]) {
    let Some(first_run) = runs.current_build.first() else { return };
    report.note(&format!("{} has the size {}", case.name, case.size));
    for &Figure { name, unit, .. } in &first_run.0 {
        let values: Vec<f64> = baselines.iter().filter_map(|run| run.value(name)).collect();
        let baseline = (!values.is_empty()).then(|| median(values));
        let reference = baseline.filter(|value| *value >= MIN_REFERENCE);
        let value_of = |run: &Figures| run.value(name).unwrap();
        report.record_median(&format!("{}/{name}", case.name), unit, reference, runs, value_of);

        // The baseline only reads, so its WAL is the application's, and the rest is the relay's.
        if name == "wal"
            && case.has_writer()
            && let Some(application_wal) = reference
        {
            let added_wal = |run: &Figures| value_of(run) - application_wal;
            let result_name = format!("{}/added-wal", case.name);
            report.record_median(&result_name, unit, reference, runs, added_wal);
        }
    }
}
