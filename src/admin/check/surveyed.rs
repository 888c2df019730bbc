//! The input of the checks for one broker.

use crate::config::Config;
use crate::routing::Destination;

/// A broker sink, and where the rows of the outbox tables would go in it.
pub(super) struct Surveyed<'a> {
    pub(super) config: &'a Config,
    pub(super) index: usize,
    pub(super) subject: String,
    pub(super) of_rows: Vec<Destination>,
    /// Those of them that only routes with `unroutable: drop` lead to.
    pub(super) optional: Vec<Destination>,
}
