//! Names this process as the holder of a polling lease, and recognizes the name of one that has
//! exited on this machine. A restarted relay can then take the lease at once, instead of waiting
//! for it to expire.

use pgoutbox_primitives::host;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

/// Separates the human-readable part of [`ThisProcess::name`] from the part that identifies the
/// process uniquely.
pub(super) const IDENTITY_SEPARATOR: &str = ", process ";

#[derive(Clone, Debug)]
pub(super) struct ThisProcess {
    /// The name under which it holds a lease: `pid 7 on web-1, process <boot ID>/<PID
    /// namespace>/7/<start time>`.
    pub(super) name: String,
    /// The prefix `<boot ID>/<PID namespace>/`, within which PIDs can be compared. It is `None` if
    /// either part is unreadable, because the namespace alone can be the same on different
    /// hosts.
    pid_scope: Option<String>,
}

impl ThisProcess {
    pub(super) fn new() -> Self {
        let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
        Self::with_boot_id(boot_id.ok().as_deref().map(str::trim))
    }

    fn with_boot_id(boot_id: Option<&str>) -> Self {
        let pid = std::process::id();
        let namespace = std::fs::read_link("/proc/self/ns/pid").ok();
        let pid_scope = boot_id
            .zip(namespace)
            .map(|(boot, namespace)| format!("{boot}/{}/", namespace.display()));
        let name = format!(
            "{}{IDENTITY_SEPARATOR}{}{pid}/{}",
            host::describe_process(),
            pid_scope.as_deref().unwrap_or("unknown/"),
            start_time(pid).unwrap_or_default()
        );
        Self { name, pid_scope }
    }

    /// Whether the process with the name `other` ran in the same PID scope as this one, and has
    /// certainly exited.
    pub(super) fn can_prove_exit_of(&self, other: &str) -> bool {
        let parse_local_process = || {
            let (_, identity) = other.split_once(IDENTITY_SEPARATOR)?;
            let pid_and_start = identity.strip_prefix(self.pid_scope.as_ref()?)?;
            let (pid, started) = pid_and_start.split_once('/')?;
            Some((pid.parse::<u32>().ok()?, started))
        };
        let Some((pid, recorded_start)) = parse_local_process() else { return false };

        match start_time(pid) {
            // Another start time means that the PID was reused, or that the process is a zombie.
            Some(current_start) => current_start != recorded_start,
            // The mount option `hidepid` hides other users' processes in `/proc`, so only `ESRCH`
            // from `kill(pid, 0)` is proof.
            None => {
                Pid::from_raw(pid.cast_signed()).map(test_kill_process) == Some(Err(Errno::SRCH))
            }
        }
    }
}

/// Returns when the process started, in clock ticks since boot. It is empty for a zombie, and
/// `None` if it is not visible.
fn start_time(pid: u32) -> Option<String> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The program's name is in parentheses and may contain anything, so the fields are counted from
    // the last `) `.
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    let is_zombie = fields.next()? == "Z";
    // In proc(5), the state that was just read is field 3, and `starttime` is field 22, so 18
    // fields are skipped.
    Some(if is_zombie { "" } else { fields.nth(18)? }.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the name of an earlier process that had the PID of `me`, and started at tick 1.
    fn predecessor(me: &ThisProcess) -> String {
        format!("{}/1", me.name.rsplit_once('/').unwrap().0)
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn only_a_process_of_this_system_is_known_to_have_ended() {
        let me = ThisProcess::with_boot_id(Some("here"));
        assert!(!me.can_prove_exit_of(&me.name), "{me:?}");
        assert!(me.can_prove_exit_of(&predecessor(&me)));
        // This is the name of a process on this machine with the PID `i32::MAX`, which Linux never
        // assigns.
        let unused_pid =
            format!("{IDENTITY_SEPARATOR}{}{}/1", me.pid_scope.as_ref().unwrap(), i32::MAX);
        assert!(me.can_prove_exit_of(&unused_pid));
        assert!(!me.can_prove_exit_of(&predecessor(&ThisProcess::with_boot_id(Some("elsewhere")))));
        assert!(!me.can_prove_exit_of(""));
    }

    #[test]
    fn without_a_boot_id_no_process_is_known_to_have_exited() {
        let me = ThisProcess::with_boot_id(None);
        assert!(!me.can_prove_exit_of(&predecessor(&me)));
    }
}
