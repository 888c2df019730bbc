//! Lets tests connect to a running RabbitMQ node and administer it with `rabbitmqctl`.

use std::path::PathBuf;
use std::process::Command;

use super::management::{Management, percent_encode};
use crate::common::process::{run, server_command};

/// The ports and administration tools of one node.
#[derive(Clone, Debug)]
pub struct RabbitNode {
    pub port: u16,
    pub tls_port: u16,
    pub management: Management,
    /// The wrapper script that runs a CLI tool, named by its first argument, against this node.
    pub script: PathBuf,
    /// Whether the node is private. Its tools must then run as the operating system account that
    /// owns its files.
    pub is_private: bool,
}

impl RabbitNode {
    /// Returns an AMQP URL for this node. The arguments are percent-encoded, so they may contain
    /// any character.
    pub fn url(&self, user: &str, password: &str, vhost: &str) -> String {
        url(self.port, user, password, vhost)
    }

    /// Runs `rabbitmqctl`, which takes most of a second, and returns what it printed.
    pub fn ctl(&self, arguments: &[&str]) -> String {
        run(self.command().arg("rabbitmqctl").arg("-q").args(arguments))
    }

    /// Runs a shell command line that begins with `rabbitmqctl`, as an operator would.
    pub fn run_shell_line(&self, line: &str) {
        // The shell function redirects `rabbitmqctl` to the wrapper script, which is passed as
        // `$0`.
        let script = format!("rabbitmqctl() {{ \"$0\" rabbitmqctl \"$@\"; }}\n{line}");
        run(Command::new("bash").arg("-c").arg(script).arg(&self.script));
    }

    /// Closes the connections of one user, as an operator does before an upgrade.
    pub fn close_connections_of(&self, user: &str) {
        self.ctl(&["close_all_user_connections", user, "maintenance"]);
    }

    /// Raises or clears the memory alarm. During the alarm, the broker sends `connection.blocked`
    /// and reads from no publisher.
    pub fn set_memory_alarm(&self, on: bool) {
        // The watermark is the fraction of the machine's memory above which the alarm is raised.
        // Any node exceeds the first value.
        let watermark = if on { "0.000001" } else { "0.6" };
        self.ctl(&["set_vm_memory_high_watermark", watermark]);
    }

    fn command(&self) -> Command {
        if self.is_private { server_command(&self.script) } else { Command::new(&self.script) }
    }
}

/// Returns the AMQP URL of a broker, or of a proxy in front of it, on a loopback port.
pub fn url(port: u16, user: &str, password: &str, vhost: &str) -> String {
    format!(
        "amqp://{}:{}@127.0.0.1:{port}/{}",
        percent_encode(user),
        percent_encode(password),
        percent_encode(vhost)
    )
}
