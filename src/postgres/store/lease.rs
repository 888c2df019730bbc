//! Who polls: one process at a time, since a session that holds a lock may not exist behind a pooler.
//!
//! The lease is two columns of the relay's row in `pgoutbox.relay`, and lasts for a while after its last renewal. What keeps
//! two processes apart is not the lease but the epoch, which whoever gets it raises: nothing that polling writes is written
//! under an older one.

use std::time::Duration;

use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;

/// For how long it is valid after a renewal: a process that is gone without a word is waited for so long.
pub const LEASE: Duration = Duration::from_secs(15);

/// The other process that holds the lease of the relay `name`. One that has ended on this machine does not count.
pub async fn other_holder(session: &SqlSession, name: &str) -> Result<Option<String>, Failure> {
    let sql = "SELECT held_by FROM pgoutbox.relay WHERE slot = $1 AND held_by IS NOT NULL AND held_until > clock_timestamp()";
    let (me, row) =
        (ThisProcess::new(), session.query_opt("reading the polling lease", sql, &[&name]).await?);
    let holder = row
        .as_ref()
        .map(|row| row.get::<_, &str>(0))
        .filter(|it| *it != me.0 && !me.knows_ended(it));
    Ok(holder.and_then(|it| it.split(NUMBERS).next()).map(str::to_owned))
}

/// Stands between what people read and what tells one process from another.
const NUMBERS: &str = ", process ";

/// This process, as no other is called: `pid 7 on web-1, process BOOT/NAMESPACE/7/STARTED`.
#[derive(Clone, Debug)]
pub(super) struct ThisProcess(pub(super) String);

impl ThisProcess {
    pub(super) fn new() -> Self {
        let pid = std::process::id();
        let host = read("/proc/sys/kernel/hostname");
        Self(format!("pid {pid} on {host}{NUMBERS}{}{pid}/{}", place(), started(pid)))
    }

    /// Whether `other` was a process of this very system and is no more.
    fn knows_ended(&self, other: &str) -> bool {
        let Some((_, numbers)) = other.split_once(NUMBERS) else { return false };
        let Some(process) = numbers.strip_prefix(&place()) else { return false };
        let Some((pid, start)) = process.split_once('/') else { return false };
        other != self.0 && pid.parse().is_ok_and(|pid| started(pid) != start)
    }
}

/// The machine since its start, and what numbers processes on it.
fn place() -> String {
    let namespace = std::fs::read_link("/proc/self/ns/pid").unwrap_or_default();
    format!("{}/{}/", read("/proc/sys/kernel/random/boot_id"), namespace.display())
}

/// When a process was started, in the kernel's own measure; empty if there is none, or only its remains.
fn started(pid: u32) -> String {
    let stat = read(&format!("/proc/{pid}/stat"));
    // The program's name may hold anything; what follows it are single fields.
    let fields = stat.rsplit_once(") ").map(|(_, fields)| fields.split(' '));
    let field = fields.filter(|fields| fields.clone().next() != Some("Z"));
    field.and_then(|mut fields| fields.nth(19)).unwrap_or_default().to_owned()
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_process_of_this_system_is_known_to_have_ended() {
        let me = ThisProcess::new();
        let pid = std::process::id();
        assert!(!me.knows_ended(&me.0), "{me:?}");
        let (_, start) = me.0.rsplit_once('/').unwrap();
        let other = |start: &str| format!("pid {pid} on x{NUMBERS}{}{pid}/{start}", place());
        assert!(!me.knows_ended(&other(start)));
        assert!(me.knows_ended(&other("1")));
        assert!(!me.knows_ended(&format!("pid 1 on x{NUMBERS}elsewhere/1/1")));
        assert!(!me.knows_ended(""));
    }
}
