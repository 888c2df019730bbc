//! Pauses and resumes sinks, for `pgoutbox pause`, `pgoutbox resume` and their HTTP endpoints.

use std::time::Duration;

use crate::config::Config;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;

#[derive(Clone, Debug)]
pub struct PauseRequest {
    /// The sink to pause, or `None` for every sink.
    pub sink: Option<String>,
    pub reason: Option<String>,
    /// Who asks for the pause.
    pub operator: String,
    /// The time after which the pause ends automatically, if it should.
    pub duration: Option<Duration>,
}

/// What [`pause`] or [`resume`] has stored.
#[derive(Clone, Debug)]
pub struct PauseChange {
    /// The revision of the stored pauses that includes the change.
    pub revision: u64,
    /// The sinks that were paused or resumed.
    pub sinks: Vec<String>,
    /// When a new pause ends, on the database's clock.
    pub until: Option<Timestamp>,
    pub warnings: Vec<String>,
}

/// Stores a pause, without waiting for the relays. An invalid request is a configuration failure.
pub async fn pause(config: &Config, request: &PauseRequest) -> Result<PauseChange, Failure> {
    todo!()
}

/// Removes the pause of `sink`, or with `None` every pause, without waiting for the relays.
pub async fn resume(config: &Config, sink: Option<&str>) -> Result<PauseChange, Failure> {
    todo!()
}
