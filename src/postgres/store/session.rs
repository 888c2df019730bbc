//! A connection that is opened on demand and renewed regularly, because a server in smart shutdown waits for it.

use std::time::Duration;

use tokio::time::Instant;

use crate::postgres::client::{self, Settings, SqlSession};
use crate::primitives::failure::Failure;

pub struct RenewedSession {
    settings: Settings,
    application_name: String,
    max_age: Duration,
    session: Option<(SqlSession, Instant)>,
}

impl RenewedSession {
    pub fn new(settings: Settings, application_name: String, max_age: Duration) -> Self {
        Self { settings, application_name, max_age, session: None }
    }

    pub async fn get(&mut self) -> Result<&SqlSession, Failure> {
        let young = self.session.take().filter(|(_, since)| since.elapsed() < self.max_age);
        let session = match young {
            Some(session) => session,
            None => {
                (client::connect(&self.settings, &self.application_name).await?, Instant::now())
            }
        };
        Ok(&self.session.insert(session).0)
    }

    pub fn close(&mut self) {
        self.session = None;
    }
}
