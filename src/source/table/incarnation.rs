//! Fences a poller's in-memory progress to the server process that it was read from.
//!
//! A promoted standby that lagged, or a server after a crash, reuses transaction IDs. A snapshot from before would count
//! their rows as published, so it must be neither used nor written there.

use super::page::LIFE;
use crate::failure::Failure;
use crate::postgres::SqlSession;
use crate::replication::quote::literal;

/// The code of the failure after which only the state in `pgoutbox.relay` can be trusted.
pub(super) const RESTARTED: &str = "restarted";

/// One run of one server, as [`LIFE`] reports it.
#[derive(Debug)]
pub struct Incarnation(String);

impl Incarnation {
    /// Read it before the progress: behind a pooler, the server can change between two statements.
    pub async fn read(session: &SqlSession) -> Result<Self, Failure> {
        Ok(Self(session.query_one("identifying the server", LIFE, &[]).await?.get(0)))
    }

    /// An SQL condition that holds only in this incarnation.
    pub(super) fn condition(&self) -> String {
        format!("({LIFE}) = {}", literal(&self.0))
    }

    /// Fails unless `reported`, a result of [`LIFE`], is this incarnation.
    pub(super) fn check(&self, reported: &str) -> Result<(), Failure> {
        if reported == self.0 { Ok(()) } else { Err(restarted("it restarted or failed over")) }
    }

    /// Fails unless `session` is connected to this incarnation.
    pub(super) async fn verify(&self, session: &SqlSession) -> Result<(), Failure> {
        self.check(&Self::read(session).await?.0)
    }
}

pub(super) fn restarted(why: &str) -> Failure {
    let message =
        format!("the server may have lost transactions: {why}; resuming from `pgoutbox.relay`");
    Failure::transient(message).code(RESTARTED)
}
