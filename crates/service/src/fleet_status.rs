//! Defines what the supervisor of a directory tells its HTTP endpoint, and what that endpoint tells
//! its clients.
//!
//! A *fleet* is the relays of one directory, and each of them is a *member*. The supervisor here is
//! the parent process of the members, and not the loop that runs the sessions of one relay.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use pgoutbox_config::{FleetConfig, Severity};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot, watch};

/// The endpoint's connection to the fleet's supervisor.
#[derive(Clone, Debug)]
pub struct FleetHandle {
    pub view: watch::Receiver<FleetView>,
    pub requests: mpsc::Sender<FleetRequest>,
}

/// Each request is answered immediately. The [`FleetView`] shows when it has been carried out.
#[derive(Debug)]
pub enum FleetRequest {
    /// Applies the directory. The reply is the number of the scan that will do so.
    Reload { reply: oneshot::Sender<u64> },
    /// Stops a member, and keeps it stopped. The reply is false if there is no such member.
    Stop { name: String, reply: oneshot::Sender<bool> },
    /// Starts a stopped relay again, unless it has been dropped. The reply is as for `Stop`.
    Start { name: String, reply: oneshot::Sender<bool> },
}

/// What the fleet's supervisor knows without asking the members.
#[derive(Clone, Debug)]
pub struct FleetView {
    pub directory: PathBuf,
    pub config: Arc<FleetConfig>,
    pub scan: ScanStatus,
    /// Why the directory was not applied: it is unreadable or empty, or `_fleet.yaml` is refused.
    pub problem: Option<FleetProblem>,
    /// The members, sorted by name.
    pub members: Vec<MemberView>,
}

#[derive(Clone, Debug)]
pub struct MemberView {
    pub name: String,
    pub state: MemberState,
    pub pid: Option<u32>,
    /// The address of the child's own endpoint, while that listens.
    pub address: Option<SocketAddr>,
    pub restarts: u64,
    /// Whether the file on disk was refused. The relay may still run with its previous text.
    pub is_file_refused: bool,
    pub problem: Option<FleetProblem>,
}

/// The state of a member's process, which says nothing about whether its relay delivers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberState {
    /// The child waits for its turn to start, or does not listen yet.
    Starting,
    Running,
    /// The child has exited unasked, and its successor does not listen yet.
    Restarting,
    /// The file cannot be applied, and there is no earlier text to run.
    Refused,
    Stopping,
    /// An operator has stopped the relay, usually to drop it.
    Stopped,
    /// The file is gone, but the database may still keep the relay's slot or state.
    Removed,
}

impl MemberState {
    #[cfg(test)]
    pub const ALL: [Self; 7] = [
        Self::Starting,
        Self::Running,
        Self::Restarting,
        Self::Refused,
        Self::Stopping,
        Self::Stopped,
        Self::Removed,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Restarting => "restarting",
            Self::Refused => "refused",
            Self::Stopping => "stopping",
            Self::Stopped => "stopped",
            Self::Removed => "removed",
        }
    }
}

/// A problem as anybody may read it. It never quotes a file, or an error of parsing one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetProblem {
    pub severity: Severity,
    pub cause: String,
    pub fix: Option<String>,
}

/// The progress of the scans that apply the directory, which are numbered from 1.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct ScanStatus {
    pub started: u64,
    /// The latest scan whose children listen or have failed, whose reloads have an outcome, and
    /// whose stopped children have been reaped.
    pub settled: u64,
}

/// The body of the response to a fleet's `GET /status`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FleetStatus {
    /// This is always true, and tells the document from the status of a single relay.
    pub fleet: bool,
    pub version: String,
    pub directory: String,
    pub scan: ScanStatus,
    pub problem: Option<FleetProblem>,
    /// The worst come first: by severity, then those with parked events, and then by name.
    pub relays: Vec<MemberStatus>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MemberStatus {
    pub name: String,
    pub state: MemberState,
    /// The relay's own state, such as `streaming`, or `None` if it has not answered.
    pub relay_state: Option<String>,
    pub pid: Option<u32>,
    pub restarts: u64,
    pub is_file_refused: bool,
    /// The worst of the problems that the fleet's supervisor and the relay itself report.
    pub problem: Option<FleetProblem>,
    pub lag_seconds: Option<f64>,
    pub lag_bytes: Option<u64>,
    pub events_per_second: Option<f64>,
    pub parked: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_has_the_same_name_in_json_and_in_metrics() {
        for state in MemberState::ALL {
            assert_eq!(serde_json::to_value(state).unwrap(), state.name());
        }
    }
}
