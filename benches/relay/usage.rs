//! Reads the CPU time and memory usage of processes from Linux's `/proc`, for the benchmarks.

use std::collections::HashMap;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

/// The unit of CPU time in `/proc/PID/stat`, which is the same on every Linux that Rust runs on.
const CLOCK_TICKS_PER_SECOND: f64 = 100.0;

/// Returns the CPU seconds that a process has used so far, or `None` if it no longer exists.
pub(crate) fn cpu_seconds(pid: u32) -> Option<f64> {
    // `utime` is field 14 in proc(5).
    user_and_system_seconds(pid, 14)
}

/// Returns the CPU seconds of the children that a process has waited for, or `None` if it no longer
/// exists.
pub(crate) fn exited_children_cpu_seconds(pid: u32) -> Option<f64> {
    // `cutime` is field 16 in proc(5).
    user_and_system_seconds(pid, 16)
}

/// Returns the sum of a user time in `/proc/PID/stat`, and of the system time that follows it.
fn user_and_system_seconds(pid: u32, user_field: usize) -> Option<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The fields are counted from the end of the command name, which is in parentheses and can
    // contain spaces. The first one after it is field 3.
    let (_, after_command) = stat.rsplit_once(')')?;
    let mut fields = after_command.split_whitespace().skip(user_field - 3);
    let user_ticks: u64 = fields.next()?.parse().ok()?;
    let system_ticks: u64 = fields.next()?.parse().ok()?;
    Some((user_ticks + system_ticks) as f64 / CLOCK_TICKS_PER_SECOND)
}

/// Returns the CPU seconds of a process with one thread, such as a PostgreSQL backend, or `None` if
/// it no longer exists. It is more precise than [`cpu_seconds`].
pub(crate) fn main_thread_cpu_seconds(pid: u32) -> Option<f64> {
    let schedstat = fs::read_to_string(format!("/proc/{pid}/schedstat")).ok()?;
    let cpu_nanos: f64 = schedstat.split(' ').next()?.parse().ok()?;
    Some(cpu_nanos / 1e9)
}

/// Returns the idle time of all cores so far, which shows whether a run has saturated the machine.
pub(crate) fn idle_seconds() -> f64 {
    let stat = fs::read_to_string("/proc/stat").unwrap();
    // The file begins with `cpu user nice system idle iowait`.
    let idle_and_iowait = stat.split_whitespace().skip(4).take(2);
    idle_and_iowait.map(|ticks| ticks.parse::<f64>().unwrap() / CLOCK_TICKS_PER_SECOND).sum()
}

/// Returns the peak resident memory of a process, in bytes.
pub(crate) fn peak_memory(pid: u32) -> f64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim_end_matches("kB").trim().parse::<f64>().unwrap() * 1024.0
}

/// Resets the peak memory of a process that serves several runs, and returns its CPU seconds so
/// far.
pub(crate) fn reset_peak_memory_and_read_cpu(pid: u32) -> f64 {
    // The value 5 resets the peak resident set size; see proc(5).
    fs::write(format!("/proc/{pid}/clear_refs"), "5").unwrap();
    cpu_seconds(pid).unwrap()
}

/// Returns the IDs of the running processes whose command line contains `pattern`.
pub(crate) fn pids_matching(pattern: &str) -> Vec<u32> {
    let all_pids = fs::read_dir("/proc")
        .unwrap()
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok());
    all_pids
        .filter(|pid| {
            let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            String::from_utf8_lossy(&line).replace('\0', " ").contains(pattern)
        })
        .collect()
}

/// The scheduler's counters for the threads of a process, except those that have exited. They are
/// more precise than [`cpu_seconds`], whose clock ticks are too coarse for a mostly idle process.
pub(crate) struct CpuUsage {
    pub(crate) cpu_seconds: f64,
    /// How often one of the threads was scheduled on a core.
    pub(crate) context_switches: f64,
}

impl CpuUsage {
    /// Reads the totals that the process `pid` has accumulated so far.
    pub(crate) fn of(pid: u32) -> Self {
        let mut sum = Self { cpu_seconds: 0.0, context_switches: 0.0 };
        for thread in fs::read_dir(format!("/proc/{pid}/task")).unwrap() {
            // The fields are the nanoseconds on a core, the nanoseconds spent waiting for one, and
            // the number of time slices.
            let Ok(text) = fs::read_to_string(thread.unwrap().path().join("schedstat")) else {
                continue;
            };
            let fields: Vec<f64> = text.split_whitespace().map(|n| n.parse().unwrap()).collect();
            sum.cpu_seconds += fields[0] / 1e9;
            sum.context_switches += fields[2];
        }
        sum
    }

    pub(crate) fn since(&self, earlier: &Self) -> Self {
        Self {
            cpu_seconds: self.cpu_seconds - earlier.cpu_seconds,
            context_switches: self.context_switches - earlier.context_switches,
        }
    }
}

/// Returns how often the threads of a process have gone to sleep, and so have been woken. Unlike
/// [`CpuUsage::context_switches`], this does not count a thread that has only lost its core to
/// another.
pub(crate) fn wakeups(pid: u32) -> f64 {
    let mut sum = 0.0;
    for thread in fs::read_dir(format!("/proc/{pid}/task")).unwrap() {
        let Ok(status) = fs::read_to_string(thread.unwrap().path().join("status")) else {
            continue;
        };
        let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        sum += count.unwrap().trim().parse::<f64>().unwrap();
    }
    sum
}

/// Returns the name of the default TCP congestion control algorithm.
pub(crate) fn congestion_control() -> String {
    let name = fs::read_to_string("/proc/sys/net/ipv4/tcp_congestion_control");
    name.map_or_else(|_| "unknown".to_owned(), |name| name.trim().to_owned())
}

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// A meter searches `/proc` for new processes only once in this many samples.
const SAMPLES_PER_PROCESS_SEARCH: u32 = 5;

/// Measures the CPU time of a group of processes. A thread samples them, so that those that exit
/// meanwhile count too.
pub(crate) struct CpuMeter {
    stop: Arc<AtomicBool>,
    /// For each process ID, the CPU seconds when the meter started and at the latest sample.
    samples: Arc<Mutex<HashMap<u32, (f64, f64)>>>,
    thread: thread::JoinHandle<()>,
}

impl CpuMeter {
    /// Starts measuring the processes whose command lines contain `pattern`, including those that
    /// start later.
    pub(crate) fn for_processes_matching(pattern: String) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let samples: Arc<Mutex<HashMap<u32, (f64, f64)>>> = Arc::default();
        let thread_stop = Arc::clone(&stop);
        let thread_samples = Arc::clone(&samples);
        let initial_seconds: HashMap<u32, f64> = pids_matching(&pattern)
            .into_iter()
            .filter_map(|pid| Some((pid, cpu_seconds(pid)?)))
            .collect();

        let thread = thread::spawn(move || {
            let mut pids = Vec::new();
            for sample_number in 0u32.. {
                let is_last_sample = thread_stop.load(Ordering::Relaxed);
                if is_last_sample || sample_number.is_multiple_of(SAMPLES_PER_PROCESS_SEARCH) {
                    pids = pids_matching(&pattern);
                }
                for pid in &pids {
                    if let Some(latest) = cpu_seconds(*pid) {
                        // A process that has started after the meter counts with all of its CPU
                        // time.
                        let initial = initial_seconds.get(pid).copied().unwrap_or(0.0);
                        thread_samples.lock().unwrap().insert(*pid, (initial, latest));
                    }
                }
                if is_last_sample {
                    return;
                }
                thread::sleep(SAMPLE_INTERVAL);
            }
        });
        Self { stop, samples, thread }
    }

    /// Stops measuring, and returns the CPU seconds that all the processes have used since the
    /// start.
    pub(crate) fn finish(self) -> f64 {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap();
        let samples = self.samples.lock().unwrap();
        samples.values().map(|(initial, latest)| latest - initial).sum()
    }
}
