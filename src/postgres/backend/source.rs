//! An open stream of either mode.

use std::time::Duration;

use crate::outbox::Position;
use crate::postgres::poll::TableSource;
use crate::postgres::wal::{Remains, Wal};
use crate::primitives::failure::Failure;
use crate::relay::source::{Health, Source};

#[derive(Debug)]
pub enum PostgresSource {
    Wal(Wal),
    Table(TableSource),
}

impl Source for PostgresSource {
    fn confirm(&self, position: Position) {
        match self {
            Self::Wal(wal) => wal.confirm(position),
            Self::Table(table) => table.confirm(position),
        }
    }

    fn health(&self) -> Health {
        match self {
            Self::Wal(wal) => wal.health(),
            Self::Table(table) => table.health(),
        }
    }

    async fn server_stops(&self, grace: Duration) -> Failure {
        match self {
            Self::Wal(wal) => wal.server_stops(grace).await,
            // It ends ordinary connections by itself.
            Self::Table(_) => std::future::pending().await,
        }
        Failure::transient("the server is shutting down").code("57P03")
    }

    async fn ended(&mut self) -> Failure {
        match self {
            Self::Wal(wal) => wal.ended().await,
            Self::Table(table) => table.ended().await,
        }
    }

    async fn close(&mut self) -> Option<Position> {
        match self {
            Self::Wal(wal) => wal.close().await,
            Self::Table(_) => None,
        }
    }

    async fn finish(self) -> Result<(), Failure> {
        match self {
            Self::Wal(wal) => wal.finish().await,
            Self::Table(table) => table.finish().await,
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
            Self::Wal(wal) => wal.abandon().await,
            Self::Table(table) => table.abandon().await,
        }
    }
}
