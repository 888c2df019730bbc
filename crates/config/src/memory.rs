//! Estimates the memory that a relay needs during an outage, and finds how much the process may
//! use.

use std::path::{Path, PathBuf};

use super::{Config, SinkConfig};

/// The private memory of a relay that is busy with a tiny window, rounded up.
const BASE_BYTES: u64 = 14 << 20;

/// Returns the memory of a relay whose window is full.
pub(super) fn predicted_bytes(config: &Config) -> u64 {
    let has_kafka = config.sinks.iter().any(|(_, sink)| matches!(sink, SinkConfig::Kafka(_)));
    // Events that are being parked take about three times their size, and Kafka's client keeps
    // another copy.
    let copies = if has_kafka { 4 } else { 3 };
    BASE_BYTES + copies * config.source.limits().window_bytes as u64
}

/// Returns the lowest memory limit, in bytes, of the process's cgroup and those above it. `root` is
/// the root of the file system.
pub(super) fn cgroup_limit(root: &Path) -> Option<u64> {
    let groups = std::fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let files = groups.lines().flat_map(|line| limit_files(root, line));
    // A group without a limit has the text `max`, or in version 1 a huge number.
    files.filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse::<u64>().ok()).min()
}

/// Returns the files that may hold a limit for `line`, which is `ID:CONTROLLERS:PATH`.
fn limit_files(root: &Path, line: &str) -> Vec<PathBuf> {
    let parts: Vec<&str> = line.splitn(3, ':').collect();
    let (mount, file, group) = match *parts.as_slice() {
        [_, "", group] => ("sys/fs/cgroup", "memory.max", group),
        [_, "memory", group] => ("sys/fs/cgroup/memory", "memory.limit_in_bytes", group),
        _ => return Vec::new(),
    };
    let groups = Path::new(group.trim_start_matches('/')).ancestors();
    groups.map(|group| root.join(mount).join(group).join(file)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::extends::tests::directory_with;

    #[test]
    fn the_lowest_limit_of_the_group_and_its_ancestors_applies() {
        let root = directory_with(&[
            ("proc/self/cgroup", "0::/system.slice/relays.service\n"),
            ("sys/fs/cgroup/memory.max", "3000\n"),
            ("sys/fs/cgroup/system.slice/memory.max", "2000\n"),
            ("sys/fs/cgroup/system.slice/relays.service/memory.max", "max\n"),
        ]);
        assert_eq!(cgroup_limit(root.path()), Some(2000));
    }

    #[test]
    fn a_container_with_version_1_has_its_limit_at_the_mount_point() {
        let root = directory_with(&[
            ("proc/self/cgroup", "5:cpu:/docker/a\n4:memory:/docker/a\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "1000\n"),
        ]);
        assert_eq!(cgroup_limit(root.path()), Some(1000));
        assert_eq!(cgroup_limit(directory_with(&[]).path()), None);
    }
}
