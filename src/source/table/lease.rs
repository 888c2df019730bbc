//! Who polls: one process at a time, since a session that holds a lock may not exist behind a pooler.
//!
//! The lease is two columns of the relay's row in `pgoutbox.relay`, and lasts for a while after its last renewal. What keeps
//! two processes apart is not the lease but the epoch, which whoever gets it raises: nothing that polling writes is written
//! under an older one.

use std::time::Duration;

use crate::failure::Failure;
use crate::postgres::SqlSession;

/// For how long it is valid after a renewal: a process that is gone without a word is waited for so long.
pub(super) const LEASE: Duration = Duration::from_secs(15);

const TAKE: &str = "\
UPDATE pgoutbox.relay SET held_by = $2, held_until = clock_timestamp() + $3 * interval '1 second'
WHERE slot = $1
  AND (held_by IS NULL OR held_by IN ($2, $4) OR held_until IS NULL OR held_until < clock_timestamp())
RETURNING slot";

const HELD_BY: &str = "SELECT coalesce(held_by, '') FROM pgoutbox.relay WHERE slot = $1";

/// Takes the lease of the relay `name`. Gives who has it, if that is another process.
pub async fn take(session: &SqlSession, name: &str) -> Result<Option<String>, Failure> {
    let me = ThisProcess::new();
    let (doing, seconds) = ("acquiring the polling lease", LEASE.as_secs().cast_signed());
    let mut gone = String::new();
    loop {
        let taken = session.query_opt(doing, TAKE, &[&name, &me.0, &seconds, &gone]).await?;
        if taken.is_some() {
            return Ok(None);
        }
        let Some(row) = session.query_opt(doing, HELD_BY, &[&name]).await? else {
            let message = format!("`pgoutbox.relay` has no relay named `{name}`");
            return Err(Failure::fixable(message).fix("`pgoutbox init`"));
        };
        let holder: String = row.get(0);
        // One that has ended on this machine need not be waited for.
        if holder == gone || !me.knows_ended(&holder) {
            return Ok(holder.split(NUMBERS).next().map(str::to_owned));
        }
        gone = holder;
    }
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
