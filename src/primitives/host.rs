//! The machine that the process runs on.

/// The host name, which in Kubernetes is the pod's name. It does not come from `/proc/sys`, which systemd can hide.
pub fn name() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    if name.is_empty() { "localhost".to_owned() } else { name }
}
