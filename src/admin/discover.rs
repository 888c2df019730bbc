//! Inspects a database for `run --url` and `init --example`, which have no configuration file.

mod frameworks;
mod guess;

pub use self::guess::{Guess, has_default_columns};
use super::trial::describe_relay;
use crate::config::SourceMode;
use crate::outbox::Role;
use crate::postgres::client::{self, Settings, SqlSession};
use crate::postgres::preflight::{large_object, suitable_server};
use crate::postgres::replication::quote::TableName;
use crate::postgres::setup::discovery::{self, FoundOutbox, FoundServer};
use crate::postgres::store::NamedRelay;
use crate::primitives::failure::{Class, Failure};
use crate::report::finding::{Finding, Level};

/// The roles that the default route needs.
pub const STANDARD: [Role; 4] = [Role::Id, Role::AggregateType, Role::AggregateId, Role::Payload];

/// Read-only access to the catalog of a server that supports at least the preview.
pub struct Catalog {
    session: SqlSession,
    /// Why logical replication is unavailable, with the fix.
    pub unreadable: Option<Failure>,
}

impl Catalog {
    pub async fn open(settings: &Settings, accepts_standby: bool) -> Result<Self, Failure> {
        let session = client::connect(settings, "pgoutbox").await?;
        let polled = suitable_server(&session, settings, SourceMode::Table).await?;
        // Only a standby is a transient problem, because it may be promoted.
        let is_standby = polled.class == Class::Transient;
        if polled.severity == Level::Error && !(is_standby && accepts_standby) {
            return Err(polled.failure());
        }
        let streamed = suitable_server(&session, settings, SourceMode::Wal).await?;
        let unreadable = (streamed.severity == Level::Error).then(|| streamed.failure());
        Ok(Self { session, unreadable })
    }

    pub async fn server(&self) -> Result<FoundServer, Failure> {
        discovery::server(&self.session).await
    }

    /// The name of a relay for which the user has not chosen one.
    pub async fn default_name(&self, dbname: &str, mode: SourceMode) -> Result<String, Failure> {
        match mode {
            SourceMode::Wal => discovery::free_slot(&self.session, dbname).await,
            SourceMode::Table => discovery::polling_name(&self.session, dbname).await,
        }
    }

    /// Describes the relay that is stored under `name`, if there is one and the role can see it.
    pub async fn existing_relay(&self, name: &str) -> Result<Option<String>, Failure> {
        Ok(match NamedRelay::find(&self.session, name).await? {
            NamedRelay::Found { deployment, .. } => Some(describe_relay(name, &deployment)),
            NamedRelay::Absent | NamedRelay::Unreadable(_) => None,
        })
    }

    /// The tables that are most likely outboxes; the usual one comes first.
    pub async fn outboxes(&self) -> Result<Vec<FoundOutbox>, Failure> {
        discovery::candidates(&self.session, &guess::telling_columns()).await.map(guess::likeliest)
    }

    pub async fn named(&self, table: &str) -> Result<Vec<FoundOutbox>, Failure> {
        discovery::named(&self.session, table).await
    }

    pub async fn publication(&self, table: &TableName) -> Result<Option<String>, Failure> {
        discovery::publication(&self.session, table).await
    }
}

/// The warning for a table whose payload is a reference to a large object.
pub fn large_object_payload(table: &FoundOutbox) -> Option<Finding> {
    let guess = Guess::of(table);
    let payload =
        guess.as_ref().and_then(|it| it.column(Role::Payload)).unwrap_or(Role::Payload.name());
    table
        .oid_columns
        .iter()
        .find(|it| *it == payload)
        .map(|it| large_object::warning(&table.name, it))
}
