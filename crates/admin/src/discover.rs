//! Inspects a database for `run --url` and `init --example`, which have no configuration file.
//!
//! It finds the tables that look like outboxes, a usable publication and a name for the relay. It
//! changes nothing.
//!
//! - `frameworks` lists the outbox tables of well-known application frameworks.
//! - `guess` derives from a table's column names which column has which role. The result is a
//!   [`Guess`].

mod frameworks;
mod guess;

use pgoutbox_config::SourceMode;
use pgoutbox_outbox::Role;
use pgoutbox_postgres::preflight::{check_server, large_object};
use pgoutbox_postgres::setup::discovery::{self, FoundOutbox, FoundServer};
use pgoutbox_postgres_client::{self as client, Settings, SqlSession};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_store::NamedRelay;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_report::finding::{Finding, Level};

pub use self::guess::{Guess, RabbitMqColumns, has_default_columns};
use super::trial::describe_relay;

/// The roles that the default route needs.
pub const STANDARD_ROLES: [Role; 4] =
    [Role::Id, Role::AggregateType, Role::AggregateId, Role::Payload];

/// Read-only access to the catalog of a server whose tables can be polled, even if its WAL cannot
/// be streamed.
pub struct Catalog {
    session: SqlSession,
    /// Why logical replication is unavailable, with the fix.
    pub replication_failure: Option<Failure>,
}

impl Catalog {
    /// Connects, and fails unless the server supports polling. With `accepts_standby`, a standby
    /// server passes too.
    #[boxed]
    pub async fn open(settings: &Settings, accepts_standby: bool) -> Result<Self, Failure> {
        let session = client::connect(settings, "pgoutbox").await?;
        let polling_check = check_server(&session, settings, SourceMode::Table).await?;
        // The only transient problem is that the server is a standby, which may yet be promoted.
        let is_standby = polling_check.class == FailureClass::Transient;
        if polling_check.severity == Level::Error && !(is_standby && accepts_standby) {
            return Err(polling_check.to_failure());
        }

        let streaming_check = check_server(&session, settings, SourceMode::Wal).await?;
        let replication_failure =
            (streaming_check.severity == Level::Error).then(|| streaming_check.to_failure());
        Ok(Self { session, replication_failure })
    }

    /// Reads the server's version and `wal_level`, and the TLS version of the connection.
    #[boxed]
    pub async fn server(&self) -> Result<FoundServer, Failure> {
        discovery::describe_server(&self.session).await
    }

    /// Chooses a name for a relay that the user has not named.
    #[boxed]
    pub async fn default_name(&self, dbname: &str, mode: SourceMode) -> Result<String, Failure> {
        match mode {
            SourceMode::Wal => discovery::free_slot_name(&self.session, dbname).await,
            SourceMode::Table => discovery::polling_relay_name(&self.session, dbname).await,
        }
    }

    /// Describes the relay that is stored under `name`, if there is one and the connected database
    /// role may read it.
    #[boxed]
    pub async fn existing_relay(&self, name: &str) -> Result<Option<String>, Failure> {
        Ok(match NamedRelay::find(&self.session, name).await? {
            NamedRelay::Found { deployment, .. } => Some(describe_relay(name, &deployment)),
            NamedRelay::Absent | NamedRelay::Unreadable(_) => None,
        })
    }

    /// Finds the tables that are most likely outboxes. The configuration's default table comes
    /// first.
    #[boxed]
    pub async fn outboxes(&self) -> Result<Vec<FoundOutbox>, Failure> {
        let candidates = discovery::candidates(&self.session, &guess::candidate_columns()).await?;
        Ok(guess::likeliest_outboxes(candidates))
    }

    /// Finds the tables whose `schema.table` is exactly `table`, with or without quotes.
    #[boxed]
    pub async fn tables_named(&self, table: &str) -> Result<Vec<FoundOutbox>, Failure> {
        discovery::tables_named(&self.session, table).await
    }

    /// Finds an existing publication that the relay could use for `table` without altering that
    /// publication.
    #[boxed]
    pub async fn publication(&self, table: &TableName) -> Result<Option<String>, Failure> {
        discovery::reusable_publication(&self.session, table).await
    }
}

/// Returns a finding if the table's payload column has the type `oid`, and so only refers to a
/// large object.
pub fn large_object_payload(table: &FoundOutbox) -> Option<Finding> {
    let guess = Guess::of(table);
    let payload = guess.column(Role::Payload)?;
    let column = table.oid_columns.iter().find(|column| *column == payload)?;
    Some(large_object::finding(&table.name, column))
}
