//! The machine that the process runs on.

use std::{env, fs};

/// The host name, which in Kubernetes is the pod's name.
pub fn name() -> String {
    let names = [fs::read_to_string("/proc/sys/kernel/hostname").ok(), env::var("HOSTNAME").ok()];
    let mut names = names.iter().flatten().map(|name| name.trim());
    names.find(|name| !name.is_empty()).unwrap_or("localhost").to_owned()
}
