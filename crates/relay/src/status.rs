//! Holds what a relay reports about itself to the HTTP endpoint, the web UI and the alerts.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `state` | The relay's state and status, as `/status` shows them |
//! | `snapshot` | The part of the status that the core computes |
//! | `publisher` | The only writer of the status |
//! | `liveness` | The heartbeat behind `/livez` |
//! | `journal` | Recent events, the activity log and the last hour's statistics, for the web UI |
//! | `board` | The traffic statistics of each sink and destination, for the web UI |

pub mod journal;
pub mod state;
pub mod liveness;
pub(super) mod snapshot;
pub(super) mod board;
pub(super) mod publisher;
