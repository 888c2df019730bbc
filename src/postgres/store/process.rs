//! Identifies the process that holds a lease.

use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use crate::primitives::host;

/// Separates what people read from what identifies the process.
pub(super) const NUMBERS: &str = ", process ";

#[derive(Clone, Debug)]
pub(super) struct ThisProcess {
    /// `pid 7 on web-1, process BOOT/NAMESPACE/7/STARTED`.
    pub(super) name: String,
    /// The boot ID and the PID namespace. `None` if either is hidden: the namespace alone is the same on all hosts.
    system: Option<String>,
}

impl ThisProcess {
    pub(super) fn new() -> Self {
        let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
        Self::with_boot_id(boot_id.ok().as_deref().map(str::trim))
    }

    fn with_boot_id(boot_id: Option<&str>) -> Self {
        let (pid, namespace) = (std::process::id(), std::fs::read_link("/proc/self/ns/pid").ok());
        let system = boot_id.zip(namespace).map(|(boot, it)| format!("{boot}/{}/", it.display()));
        let name = format!(
            "pid {pid} on {}{NUMBERS}{}{pid}/{}",
            host::name(),
            system.as_deref().unwrap_or("unknown/"),
            start_time(pid).unwrap_or_default()
        );
        Self { name, system }
    }

    /// Whether `other` was a process of this system and has certainly ended.
    pub(super) fn knows_ended(&self, other: &str) -> bool {
        let process = || {
            let numbers = other.split_once(NUMBERS)?.1.strip_prefix(self.system.as_ref()?)?;
            let (pid, started) = numbers.split_once('/')?;
            Some((pid.parse::<u32>().ok()?, started))
        };
        process().is_some_and(|(pid, started)| match start_time(pid) {
            Some(now) => now != started,
            // `hidepid` hides other users' processes.
            None => {
                Pid::from_raw(pid.cast_signed()).map(test_kill_process) == Some(Err(Errno::SRCH))
            }
        })
    }
}

/// In clock ticks since boot; empty for a zombie, and `None` if the process is not visible.
fn start_time(pid: u32) -> Option<String> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The program's name may contain anything; single fields follow it.
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    let is_zombie = fields.next()? == "Z";
    Some(if is_zombie { "" } else { fields.nth(18)? }.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The holder's name for an earlier process with the PID of `me`.
    fn predecessor(me: &ThisProcess) -> String {
        format!("{}/1", me.name.rsplit_once('/').unwrap().0)
    }

    #[test]
    fn only_a_process_of_this_system_is_known_to_have_ended() {
        let me = ThisProcess::with_boot_id(Some("here"));
        assert!(!me.knows_ended(&me.name), "{me:?}");
        assert!(me.knows_ended(&predecessor(&me)));
        let unused_pid = format!("{NUMBERS}{}{}/1", me.system.as_ref().unwrap(), i32::MAX);
        assert!(me.knows_ended(&unused_pid));
        assert!(!me.knows_ended(&predecessor(&ThisProcess::with_boot_id(Some("elsewhere")))));
        assert!(!me.knows_ended(""));
    }

    #[test]
    fn a_hidden_boot_id_proves_nothing() {
        let me = ThisProcess::with_boot_id(None);
        assert!(!me.knows_ended(&predecessor(&me)));
    }
}
