//! Fences in-memory progress to the server process that it was read from.
//!
//! A promoted standby that lagged, or a server after a crash, reuses transaction IDs. A snapshot from before would count
//! their rows as published, so it must be neither used nor written there.

use crate::postgres::client::{SqlSession, is_lasting};
use crate::postgres::replication::quote::literal;
use crate::primitives::failure::Failure;
use crate::primitives::sabotage::{self, Fault};

/// The code of the failure after which only the stored state can be trusted.
pub const RESTARTED: &str = "restarted";

const STARTED: &str = "extract(epoch FROM pg_postmaster_start_time())";
/// A backend crash keeps the postmaster, but resets the statistics.
const STATISTICS: &str = "extract(epoch FROM pg_stat_get_bgwriter_stat_reset_time())";

const DOING: &str = "identifying the server";

/// One run of one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incarnation(String);

impl Incarnation {
    /// Call it outside a transaction and before reading state: behind a pooler, the server can change between statements.
    pub async fn read(session: &SqlSession) -> Result<Self, Failure> {
        match Self::by(session, &format!("concat({STARTED}, '/', {STATISTICS})")).await {
            // Managed services may refuse the statistics function.
            Err(failure) if is_lasting(&failure) => {
                Self::by(session, &format!("{STARTED}::text")).await
            }
            read => read,
        }
    }

    async fn by(session: &SqlSession, expression: &str) -> Result<Self, Failure> {
        let row = session.query_one(DOING, &format!("SELECT {expression}"), &[]).await?;
        Ok(Self::new(expression, row.get(0)))
    }

    /// The incarnation in which the SQL `expression` has this value.
    pub fn new(expression: &str, value: &str) -> Self {
        match sabotage::active(Fault::IgnoreIncarnation) {
            true => Self("true".to_owned()),
            false => Self(format!("{expression} = {}", literal(value))),
        }
    }

    /// An SQL condition that holds only in this incarnation.
    pub fn condition(&self) -> &str {
        &self.0
    }

    /// Fails unless the condition was true.
    pub fn check(holds: bool) -> Result<(), Failure> {
        let message = "the server may have lost transactions: it restarted or failed over; resuming from `pgoutbox.relay`";
        if holds { Ok(()) } else { Err(Failure::transient(message).code(RESTARTED)) }
    }

    /// Fails unless `session` is connected to this incarnation.
    pub async fn verify(&self, session: &SqlSession) -> Result<(), Failure> {
        Self::check(session.query_one(DOING, &format!("SELECT {}", self.0), &[]).await?.get(0))
    }
}
