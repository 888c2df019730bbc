//! Identifies the machine that the process runs on.

/// Returns the host name, which in Kubernetes is the pod's name. It calls `uname` instead of
/// reading `/proc/sys/kernel/hostname`, because systemd's sandboxing can hide that file.
pub fn name() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    if name.is_empty() { "localhost".to_owned() } else { name }
}

/// Names this process for operators, as in `pid 7 on web-1`.
pub fn describe_process() -> String {
    format!("pid {} on {}", std::process::id(), name())
}
