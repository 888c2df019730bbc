//! An open stream of either mode.

use std::time::Duration;

use super::comparison::UncomparedTables;
use crate::outbox::Position;
use crate::postgres::poll::TableSource;
use crate::postgres::wal::{Remains, Wal};
use crate::primitives::clock::Now;
use crate::primitives::failure::Failure;
use crate::relay::source::{Health, Source};

#[derive(Debug)]
pub enum PostgresSource {
    Wal(Wal, UncomparedTables),
    Table(TableSource, UncomparedTables),
}

impl Source for PostgresSource {
    fn confirm(&self, position: Position) {
        match self {
            Self::Wal(wal, _) => wal.confirm(position),
            Self::Table(table, _) => table.confirm(position),
        }
    }

    fn health(&self) -> Health {
        let (health, uncompared) = match self {
            Self::Wal(wal, uncompared) => (wal.health(), uncompared),
            Self::Table(table, uncompared) => (table.health(), uncompared),
        };
        Health { needs_reopen: health.needs_reopen || uncompared.has_recovered(), ..health }
    }

    fn owned_until(&self) -> Option<Now> {
        match self {
            Self::Wal(wal, _) => wal.owned_until(),
            Self::Table(table, _) => table.owned_until(),
        }
    }

    async fn server_stops(&self, grace: Duration) -> Failure {
        match self {
            Self::Wal(wal, _) => wal.server_stops(grace).await,
            // It ends ordinary connections by itself.
            Self::Table(..) => std::future::pending().await,
        }
        Failure::transient("the server is shutting down").code("57P03")
    }

    async fn ended(&mut self) -> Failure {
        match self {
            Self::Wal(wal, _) => wal.ended().await,
            Self::Table(table, _) => table.ended().await,
        }
    }

    async fn close(&mut self) -> Option<Position> {
        match self {
            Self::Wal(wal, _) => wal.close().await,
            Self::Table(..) => None,
        }
    }

    async fn finish(self) -> Result<(), Failure> {
        match self {
            Self::Wal(wal, _) => wal.finish().await,
            Self::Table(table, _) => table.finish().await,
        }
    }

    async fn abort(self) {
        self.abandon().await;
    }
}

impl PostgresSource {
    /// Ends without another word, and leaves what a later session must know. Drop its changes before.
    pub(super) async fn abandon(self) -> Remains {
        match self {
            Self::Wal(wal, _) => wal.abandon().await,
            Self::Table(table, _) => table.abandon().await,
        }
    }
}
