//! Finds what a relay has not sent, for commands and for the monitor.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `unsent`, `skipped` | Counting unprocessed and skipped rows |
//! | `committed` | Whether all rows committed before a given time are settled |
//! | `pending` | Counting and discarding the events that wait outside the outbox tables |
//! | `gaps` | Describing the gaps of the pinned tables |

pub(super) mod unsent;
pub(super) mod skipped;
pub(super) mod committed;
pub(super) mod pending;
pub(crate) mod gaps;
