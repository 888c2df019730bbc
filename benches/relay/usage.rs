//! What processes use, by /proc.

use std::collections::HashMap;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

/// Clock ticks a second in /proc/PID/stat: 100 on every Linux that Rust runs on.
const TICKS: f64 = 100.0;

/// CPU seconds of a process so far; `None` once it is gone.
pub(crate) fn cpu_seconds(pid: u32) -> Option<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks: u64 = fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?;
    Some(ticks as f64 / TICKS)
}

/// The idle time of all cores so far, which shows whether a run has saturated the machine.
pub(crate) fn idle_seconds() -> f64 {
    let stat = fs::read_to_string("/proc/stat").unwrap();
    stat.split_whitespace().skip(4).take(2).map(|ticks| ticks.parse::<f64>().unwrap() / TICKS).sum()
}

/// The peak resident memory of a process, in bytes.
pub(crate) fn peak_memory(pid: u32) -> f64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim_end_matches("kB").trim().parse::<f64>().unwrap() * 1024.0
}

/// Resets the peak memory of a process that serves several runs, and returns its CPU seconds so far.
pub(crate) fn restart_count(pid: u32) -> f64 {
    fs::write(format!("/proc/{pid}/clear_refs"), "5").unwrap();
    cpu_seconds(pid).unwrap()
}

/// Pids of running processes whose command line contains `words`.
pub(crate) fn pids_of(words: &str) -> Vec<u32> {
    let numbers = fs::read_dir("/proc")
        .unwrap()
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok());
    numbers
        .filter(|pid| {
            let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            String::from_utf8_lossy(&line).replace('\0', " ").contains(words)
        })
        .collect()
}

/// What the threads of a process have used so far, as the scheduler counts it: ticks are too coarse for
/// a process that rests most of the time. Threads that have ended are not among them.
pub(crate) struct Usage {
    /// CPU seconds.
    pub(crate) cpu: f64,
    /// How often one of them was given a core.
    pub(crate) switches: f64,
}

impl Usage {
    pub(crate) fn of(pid: u32) -> Self {
        let mut sum = Self { cpu: 0.0, switches: 0.0 };
        for thread in fs::read_dir(format!("/proc/{pid}/task")).unwrap() {
            // Nanoseconds on a core, nanoseconds in wait for one, turns.
            let Ok(text) = fs::read_to_string(thread.unwrap().path().join("schedstat")) else {
                continue;
            };
            let figures: Vec<f64> = text.split_whitespace().map(|n| n.parse().unwrap()).collect();
            sum.cpu += figures[0] / 1e9;
            sum.switches += figures[2];
        }
        sum
    }

    pub(crate) fn since(&self, earlier: &Self) -> Self {
        Self { cpu: self.cpu - earlier.cpu, switches: self.switches - earlier.switches }
    }
}

pub(crate) fn congestion_control() -> String {
    let name = fs::read_to_string("/proc/sys/net/ipv4/tcp_congestion_control");
    name.map_or_else(|_| "unknown".to_owned(), |name| name.trim().to_owned())
}

/// CPU seconds that processes use while this runs, also of those that end meanwhile.
pub(crate) struct Meter {
    stop: Arc<AtomicBool>,
    used: Arc<Mutex<HashMap<u32, (f64, f64)>>>,
    thread: thread::JoinHandle<()>,
}

impl Meter {
    /// Watches the processes whose command lines contain `words`, those that begin later too.
    pub(crate) fn start(words: String) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let used: Arc<Mutex<HashMap<u32, (f64, f64)>>> = Arc::default();
        let stopped = Arc::clone(&stop);
        let seen = Arc::clone(&used);
        let before: HashMap<u32, f64> =
            pids_of(&words).into_iter().filter_map(|pid| Some((pid, cpu_seconds(pid)?))).collect();
        let thread = thread::spawn(move || {
            let mut pids = Vec::new();
            for turn in 0u32.. {
                let last = stopped.load(Ordering::Relaxed);
                if last || turn.is_multiple_of(5) {
                    pids = pids_of(&words);
                }
                for pid in &pids {
                    if let Some(now) = cpu_seconds(*pid) {
                        let begun = before.get(pid).copied().unwrap_or(0.0);
                        seen.lock().unwrap().insert(*pid, (begun, now));
                    }
                }
                if last {
                    return;
                }
                thread::sleep(Duration::from_millis(100));
            }
        });
        Self { stop, used, thread }
    }

    /// What they used, together.
    pub(crate) fn finish(self) -> f64 {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap();
        let used = self.used.lock().unwrap();
        used.values().map(|(begun, now)| now - begun).sum()
    }
}
