//! Creates a network namespace behind a veth pair. The benchmarks run PostgreSQL in it, so that its
//! packets cross a link with an Ethernet MTU instead of loopback. Dropping the namespace deletes
//! it.

use std::process::{self, Command};

use super::Result;
use super::process::try_run;

#[derive(Debug)]
pub struct Namespace {
    /// The name of the namespace, and of the veth device outside it.
    pub name: String,
    /// The IP address inside the namespace. Both addresses are from the range for benchmarks (RFC
    /// 2544).
    pub inner_address: String,
    /// The IP address of the host's end of the link.
    pub outer_address: String,
}

impl Namespace {
    /// Creates the namespace and its link, which requires root.
    pub fn create() -> Result<Self> {
        // The process ID selects the subnet, so that concurrent runs are unlikely to collide.
        let address = |host| format!("198.18.{}.{host}", process::id() % 256);
        let this = Self {
            name: format!("pgoutbox{}", process::id()),
            outer_address: address(1),
            inner_address: address(2),
        };

        let Self { name, inner_address: inner, outer_address: outer } = &this;
        for arguments in [
            format!("netns add {name}"),
            format!("link add name {name} up type veth peer name eth0 netns {name}"),
            format!("address add {outer}/30 dev {name}"),
            format!("-n {name} address add {inner}/30 dev eth0"),
            format!("-n {name} link set eth0 up"),
            // Make PostgreSQL's connections use CUBIC congestion control, so that measurements do
            // not depend on the host's default.
            format!("-n {name} route add {outer}/32 dev eth0 congctl cubic"),
        ] {
            try_run(Command::new("ip").args(arguments.split(' ')))?;
        }
        Ok(this)
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        for kind in ["link", "netns"] {
            drop(try_run(Command::new("ip").args([kind, "delete", &self.name])));
        }
    }
}
