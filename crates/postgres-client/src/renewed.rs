//! Keeps a long-lived SQL connection for a background task, without holding up a server shutdown.
//!
//! A server in smart shutdown waits for its clients without telling them, and only refuses new
//! connections. A [`RenewedSession`] therefore opens a new connection at regular intervals, before
//! it closes the old one:
//!
//! | The new connection | The old connection |
//! |---|---|
//! | Is accepted | Is closed |
//! | Is refused with [`CANNOT_CONNECT_NOW`] | Is closed, so that the shutdown can proceed |
//! | Fails otherwise, as on a full server or after a password change | Is kept for another interval |

use std::time::Duration;

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use tokio::time::Instant;

use super::connect::connect;
use super::error::CANNOT_CONNECT_NOW;
use super::session::SqlSession;
use super::settings::Settings;

/// A smart shutdown is noticed after this long at the latest.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(60);

/// Returns the age at which a connection is renewed. A shorter `wal_sender_timeout` in the relay's
/// configuration lowers it, because a user who wants a dead peer to be noticed sooner wants the
/// same for a shutdown.
pub fn renew_after(wal_sender_timeout: Option<Duration>) -> Duration {
    wal_sender_timeout.unwrap_or(MAX_CONNECTION_AGE).min(MAX_CONNECTION_AGE)
}

/// Creates the [`RenewedSession`]s of one relay, each with its own `application_name`.
#[derive(Clone, Debug)]
pub struct Connector {
    settings: Settings,
    relay_name: String,
    max_age: Duration,
}

impl Connector {
    pub fn new(config: &Config<PostgresConfig>, settings: &Settings) -> Self {
        Self {
            settings: settings.clone(),
            relay_name: config.name.clone(),
            max_age: renew_after(config.source.wal_sender_timeout),
        }
    }

    /// Creates a session that connects on first use. `purpose` completes the application name, as
    /// in `pgoutbox:orders monitor`.
    pub fn session(&self, purpose: &str) -> RenewedSession {
        let application_name = format!("pgoutbox:{} {purpose}", self.relay_name);
        RenewedSession::new(self.settings.clone(), application_name, self.max_age)
    }
}

/// A connection that is opened on demand and renewed regularly.
///
/// Only [`get`](Self::get) renews it, so an idle owner must call that at
/// [`renew_at`](Self::renew_at), or close the connection. Transactions, advisory locks and prepared
/// statements do not survive a renewal.
#[derive(Debug)]
pub struct RenewedSession {
    settings: Settings,
    application_name: String,
    max_age: Duration,
    open: Option<OpenConnection>,
    /// The number of connections that have been opened so far.
    generation: u64,
}

#[derive(Debug)]
struct OpenConnection {
    session: SqlSession,
    renew_at: Instant,
    /// Why the last attempt to replace this connection failed, if there was one.
    renewal_failure: Option<Failure>,
}

impl RenewedSession {
    pub fn new(settings: Settings, application_name: String, max_age: Duration) -> Self {
        Self { settings, application_name, max_age, open: None, generation: 0 }
    }

    /// Returns the connection, after opening or renewing it if necessary. If this call fails or is
    /// canceled, no connection remains open.
    #[boxed]
    pub async fn get<'a>(&'a mut self) -> Result<&'a SqlSession, Failure> {
        let (session, _) = self.get_with_generation().await?;
        Ok(session)
    }

    /// Like [`get`](Self::get), but also returns a number that grows with each new connection. It
    /// tells the caller when to discard what belongs to one connection, such as prepared
    /// statements.
    #[boxed]
    pub async fn get_with_generation<'a>(&'a mut self) -> Result<(&'a SqlSession, u64), Failure> {
        let usable = self.open.take().filter(|open| !open.session.is_closed());
        let open = match usable {
            Some(open) if Instant::now() < open.renew_at => open,
            // The future of a login is large. It is boxed so that it does not enlarge every
            // caller's future.
            old => Box::pin(self.renew(old)).await?,
        };
        let open = self.open.insert(open);
        Ok((&open.session, self.generation))
    }

    /// Returns the connection as it is, even if it is lost or due for renewal.
    pub fn current(&self) -> Option<&SqlSession> {
        self.open.as_ref().map(|open| &open.session)
    }

    /// Returns the time at which the open connection is due for renewal.
    pub fn renew_at(&self) -> Option<Instant> {
        self.open.as_ref().map(|open| open.renew_at)
    }

    /// Makes the next [`get`](Self::get) try a new connection. The old one may be kept if that
    /// fails, so call [`close`](Self::close) instead if it may be inside a failed transaction.
    pub fn renew_soon(&mut self) {
        if let Some(open) = &mut self.open {
            open.renew_at = Instant::now();
        }
    }

    /// Returns why the last renewal failed, if the old connection is still in use for that reason.
    pub fn renewal_failure(&self) -> Option<&Failure> {
        self.open.as_ref()?.renewal_failure.as_ref()
    }

    pub fn close(&mut self) {
        self.open = None;
    }

    /// Logs in again, and returns the connection to use from now on, according to the table at the
    /// top of this file.
    async fn renew(&mut self, old: Option<OpenConnection>) -> Result<OpenConnection, Failure> {
        let login = connect(&self.settings, &self.application_name).await;
        let renew_at = Instant::now() + self.max_age;
        match (login, old) {
            (Ok(session), _) => {
                self.generation += 1;
                Ok(OpenConnection { session, renew_at, renewal_failure: None })
            }
            (Err(failure), Some(old)) if failure.error_code() != Some(CANNOT_CONNECT_NOW) => {
                Ok(OpenConnection {
                    session: old.session,
                    renew_at,
                    renewal_failure: Some(failure),
                })
            }
            (Err(failure), _) => Err(failure),
        }
    }
}
