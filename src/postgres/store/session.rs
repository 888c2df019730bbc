//! A connection that is opened on demand and renewed regularly, because a server in smart shutdown waits for it.

use std::time::Duration;

use tokio::time::Instant;

use crate::postgres::client::{self, Settings, SqlSession};
use crate::primitives::failure::Failure;

/// SQLSTATE of a server that is starting up or shutting down.
pub const CANNOT_CONNECT_NOW: &str = "57P03";

pub struct RenewedSession {
    settings: Settings,
    application_name: String,
    max_age: Duration,
    /// With the time of its renewal.
    session: Option<(SqlSession, Instant)>,
}

impl RenewedSession {
    pub fn new(settings: Settings, application_name: String, max_age: Duration) -> Self {
        Self { settings, application_name, max_age, session: None }
    }

    /// Keeps the old connection if the server refuses a new one for any reason but a shutdown: it may be full, or the
    /// password may have changed.
    pub async fn get(&mut self) -> Result<&SqlSession, Failure> {
        let session = match self.session.take().filter(|(session, _)| !session.is_closed()) {
            Some(young) if Instant::now() < young.1 => young,
            old => {
                let session =
                    match (client::connect(&self.settings, &self.application_name).await, old) {
                        (Err(failure), Some((old, _)))
                            if failure.peer_code() != Some(CANNOT_CONNECT_NOW) =>
                        {
                            old
                        }
                        (new, _) => new?,
                    };
                (session, Instant::now() + self.max_age)
            }
        };
        Ok(&self.session.insert(session).0)
    }

    /// When the open connection is due for renewal.
    pub fn renew_at(&self) -> Option<Instant> {
        self.session.as_ref().map(|(_, at)| *at)
    }

    /// Makes the next call try a new connection. After a failure inside a transaction, close the session instead.
    pub fn renew_soon(&mut self) {
        self.session.iter_mut().for_each(|(_, at)| *at = Instant::now());
    }

    pub fn close(&mut self) {
        self.session = None;
    }
}
