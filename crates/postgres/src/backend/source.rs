//! Implements the relay's [`Source`] by delegating to the session's reader: the slot, the poller or
//! a preview. A preview only queries the tables and stores no position, so it has nothing to
//! confirm.

use std::time::Duration;

use pgoutbox_outbox::Position;
use pgoutbox_postgres_client::CANNOT_CONNECT_NOW;
use pgoutbox_postgres_source::poll::TableSource;
use pgoutbox_postgres_source::preview::Preview;
use pgoutbox_postgres_source::wal::{EndedSession, Wal};
use pgoutbox_primitives::clock::Now;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::source::{Health, Source};

use super::comparison::UncomparedTables;

/// The event source of one session.
///
/// A session starts by comparing each table with its parked events, to find those whose rows it is
/// about to read again. [`UncomparedTables`] lists the tables that the session leaves out because
/// their comparison failed. Once one of those tables is readable again, the source asks for a new
/// session.
#[derive(Debug)]
pub enum PostgresSource {
    Wal(Wal, UncomparedTables),
    Table(TableSource, UncomparedTables),
    Preview(Preview),
}

impl Source for PostgresSource {
    fn confirm(&self, position: Position) {
        match self {
            Self::Wal(wal, _) => wal.confirm(position),
            Self::Table(table, _) => table.confirm(position),
            Self::Preview(_) => {}
        }
    }

    fn health(&self) -> Health {
        let (health, uncompared) = match self {
            Self::Wal(wal, uncompared) => (wal.health(), uncompared),
            Self::Table(table, uncompared) => (table.health(), uncompared),
            Self::Preview(preview) => return preview.health(),
        };
        Health { needs_reopen: health.needs_reopen || uncompared.has_recovered(), ..health }
    }

    async fn wait_for_health_change(&self) {
        // The recovery of an uncompared table is not announced, nor is the health of a poller.
        if let Self::Wal(wal, uncompared) = self
            && uncompared.failures.is_empty()
        {
            wal.wait_for_health_change().await;
        }
    }

    fn owned_until(&self) -> Option<Now> {
        match self {
            Self::Wal(wal, _) => wal.owned_until(),
            Self::Table(table, _) => table.owned_until(),
            Self::Preview(_) => None,
        }
    }

    async fn wait_for_server_shutdown(&self, grace: Duration) -> Failure {
        match self {
            Self::Wal(wal, _) => wal.wait_for_server_shutdown(grace).await,
            // The poller and the preview notice a shutdown themselves, so this future never
            // completes for them. A fast shutdown closes their SQL connections. To notice a smart
            // shutdown, they log in again periodically. When the server refuses that login, the
            // poller ends and the preview disconnects.
            Self::Table(..) | Self::Preview(_) => std::future::pending().await,
        }
        Failure::transient("the server is shutting down").code(CANNOT_CONNECT_NOW)
    }

    async fn ended(&mut self) -> Failure {
        match self {
            Self::Wal(wal, _) => wal.ended().await,
            Self::Table(table, _) => table.ended().await,
            Self::Preview(preview) => preview.ended().await,
        }
    }

    /// Stores the final progress of a streaming session, and returns the last position to confirm.
    async fn close(&mut self) -> Option<Position> {
        match self {
            Self::Wal(wal, _) => wal.close().await,
            Self::Table(..) | Self::Preview(_) => None,
        }
    }

    /// Takes or keeps the lease, so that no standby takes over before the next session starts.
    async fn keep_for_next_session(&mut self) -> bool {
        match self {
            Self::Wal(wal, _) => wal.take_lease().await,
            Self::Table(table, _) => {
                table.keep_lease();
                true
            }
            // A preview has no other instances.
            Self::Preview(_) => true,
        }
    }

    /// Stores the confirmed position, and disconnects. In a clean stop, this follows `close`.
    async fn finish(self) -> Result<(), Failure> {
        match self {
            Self::Wal(wal, _) => wal.finish().await,
            Self::Table(table, _) => table.finish().await,
            Self::Preview(_) => Ok(()),
        }
    }

    async fn abort(self) {
        self.abandon().await;
    }
}

impl PostgresSource {
    /// Ends the source, ignoring any error, and returns what the next session must know about it.
    /// The caller must first drop the receiver of the source's batches, so that the source
    /// cannot be blocked on sending one.
    pub(super) async fn abandon(self) -> EndedSession {
        match self {
            Self::Wal(wal, _) => wal.abandon().await,
            Self::Table(table, _) => table.abandon().await,
            Self::Preview(_) => EndedSession::default(),
        }
    }
}
