//! Measures the resources that one PostgreSQL server spends on a relay or a baseline.
//!
//! The administrator's connections play the application and the observer, so their CPU time and
//! statements do not count. Such a connection must stay open until the measurement ends. The WAL is
//! that of the whole server.

use std::collections::HashMap;
use std::fs;
use std::time::Instant;

use crate::common::process::children_of;
use crate::support::{PrivatePostgres, Sql};
use crate::usage;

/// Returns the number of statements, the bytes of WAL, and the bytes of temporary files so far.
/// `pg_stat_database` has the temporary files too, but only up to 10 s later.
const COUNTERS_QUERY: &str = "
    SELECT coalesce(sum(calls), 0), pg_current_wal_insert_lsn() - '0/0',
      coalesce(sum(temp_blks_written), 0) * current_setting('block_size')::int
    FROM pg_stat_statements(false) WHERE userid <> 'postgres'::regrole";

/// Selects the processes whose CPU time does not count. The background writers are among them,
/// because their work for the application would be added to both sides of a ratio.
const IGNORED_PROCESSES: &str = "usename = 'postgres'
    OR backend_type IN ('walwriter', 'background writer', 'checkpointer')";

/// One result of a trial.
#[derive(Clone, Copy)]
pub(super) struct Figure {
    pub(super) name: &'static str,
    pub(super) value: f64,
    pub(super) unit: &'static str,
}

/// All results of a trial, in the order in which they are reported.
#[derive(Clone, Default)]
pub(super) struct Figures(pub(super) Vec<Figure>);

impl Figures {
    pub(super) fn add(&mut self, name: &'static str, value: f64, unit: &'static str) {
        self.0.push(Figure { name, value, unit });
    }

    pub(super) fn value(&self, name: &str) -> Option<f64> {
        self.0.iter().find(|figure| figure.name == name).map(|figure| figure.value)
    }
}

/// A measurement in progress.
pub(super) struct Meter<'a> {
    admin: &'a Sql,
    postmaster: u32,
    started_at: Instant,
    counters_before: [f64; 3],
    cpu_before: CpuSample,
}

impl<'a> Meter<'a> {
    /// Starts measuring `postgres`. The database of `admin` must have `pg_stat_statements`.
    pub(super) async fn start(postgres: &PrivatePostgres, admin: &'a Sql) -> Self {
        let pid_file = fs::read_to_string(postgres.data_directory().join("postmaster.pid"));
        let postmaster = pid_file.unwrap().lines().next().unwrap().parse().unwrap();
        let counters_before = read_counters(admin).await;
        let cpu_before = CpuSample::take(postmaster);
        Self { admin, postmaster, started_at: Instant::now(), counters_before, cpu_before }
    }

    /// Ends the measurement. The relays must still run, or their walsenders do not count as such.
    pub(super) async fn finish(self) -> Costs {
        let seconds = self.started_at.elapsed().as_secs_f64();
        let cpu = CpuSample::take(self.postmaster);
        let [statements, wal_bytes, temp_bytes] = read_counters(self.admin).await;
        let [statements_before, wal_bytes_before, temp_bytes_before] = self.counters_before;

        let ignored = self.pids_where(IGNORED_PROCESSES).await;
        let walsenders = self.pids_where("backend_type = 'walsender'").await;
        let used_by = |pids: &[u32]| cpu.seconds_of(pids) - self.cpu_before.seconds_of(pids);
        Costs {
            seconds,
            cpu_seconds: cpu.total_seconds() - self.cpu_before.total_seconds() - used_by(&ignored),
            decoding_seconds: (!walsenders.is_empty()).then(|| used_by(&walsenders)),
            statements: statements - statements_before,
            wal_bytes: wal_bytes - wal_bytes_before,
            temp_bytes: temp_bytes - temp_bytes_before,
        }
    }

    async fn pids_where(&self, condition: &str) -> Vec<u32> {
        let query = format!("SELECT pid FROM pg_stat_activity WHERE {condition}");
        let rows = self.admin.rows(&query).await;
        rows.iter().map(|row| row[0].as_ref().unwrap().parse().unwrap()).collect()
    }
}

/// What the server has used during a measurement.
pub(super) struct Costs {
    /// The length of the measurement.
    pub(super) seconds: f64,
    cpu_seconds: f64,
    /// The walsenders' part of `cpu_seconds`, or `None` if there is no walsender.
    decoding_seconds: Option<f64>,
    statements: f64,
    wal_bytes: f64,
    temp_bytes: f64,
}

impl Costs {
    /// Returns the figures for a load that is constant over time.
    pub(super) fn over_time(&self) -> Figures {
        let mut figures = self.cpu_figures(100.0 / self.seconds, "% of a core");
        figures.add("statements", self.statements * 60.0 / self.seconds, "per minute");
        figures.add("wal", self.wal_bytes / self.seconds, "bytes/s");
        figures.add("temp", self.temp_bytes / self.seconds, "bytes/s");
        figures
    }

    /// Returns the figures for work on a fixed number of `events`.
    pub(super) fn per_event(&self, events: u64) -> Figures {
        let events = events as f64;
        let mut figures = self.cpu_figures(1e6 / events, "us/event");
        figures.add("statements", self.statements * 1000.0 / events, "per 1,000 events");
        figures.add("wal", self.wal_bytes / events, "bytes/event");
        figures.add("temp", self.temp_bytes / events, "bytes/event");
        figures
    }

    /// Returns the CPU times, multiplied by the `scale` that converts seconds to `unit`.
    fn cpu_figures(&self, scale: f64, unit: &'static str) -> Figures {
        let mut figures = Figures::default();
        figures.add("cpu", self.cpu_seconds * scale, unit);
        if let Some(decoding_seconds) = self.decoding_seconds {
            figures.add("cpu/decoding", decoding_seconds * scale, unit);
            figures.add("cpu/other", (self.cpu_seconds - decoding_seconds) * scale, unit);
        }
        figures
    }
}

/// The CPU seconds that a server's processes have used so far.
struct CpuSample {
    /// The seconds of the postmaster and of each child, by process ID.
    running: HashMap<u32, f64>,
    /// The seconds of all children that have exited, such as the backends of renewed connections.
    exited: f64,
}

impl CpuSample {
    fn take(postmaster: u32) -> Self {
        // A child that exits during the sample could count twice or not at all, so repeat it then.
        loop {
            let children = children_of(postmaster);
            let pids = children.iter().copied().chain([postmaster]);
            let running = pids.filter_map(|pid| Some((pid, usage::main_thread_cpu_seconds(pid)?)));
            let running = running.collect();
            let exited = usage::exited_children_cpu_seconds(postmaster).unwrap();
            if children_of(postmaster) == children {
                return Self { running, exited };
            }
        }
    }

    fn total_seconds(&self) -> f64 {
        self.running.values().sum::<f64>() + self.exited
    }

    fn seconds_of(&self, pids: &[u32]) -> f64 {
        pids.iter().filter_map(|pid| self.running.get(pid)).sum()
    }
}

async fn read_counters(admin: &Sql) -> [f64; 3] {
    let rows = admin.rows(COUNTERS_QUERY).await;
    [0, 1, 2].map(|column| rows[0][column].as_ref().unwrap().parse().unwrap())
}
