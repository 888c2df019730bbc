//! Implements `pgoutbox audit` for PostgreSQL, which compares all processed rows with their
//! receipts.
//!
//! An operator can *accept* unaccounted rows, which gives them a receipt without sending them.

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_postgres_client::{RenewedSession, Settings, renew_after};
use pgoutbox_postgres_jobs::audit::Audit;
use pgoutbox_postgres_store::receipts::schema::ReceiptAccess;
use pgoutbox_postgres_store::receipts::{self, UnaccountedRow};
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::receipt::{Disposition, FinalOutcome, Receipts};

use super::connection;

const APPLICATION_NAME: &str = "pgoutbox audit";

/// Prepares an audit. Fails unless the relay's database role can use the receipts.
#[boxed]
pub async fn open(config: &Config<PostgresConfig>) -> Result<Audit, Failure> {
    // A relay without a slot name is temporary, and stores no receipts.
    if config.source.slot.is_none() {
        return Err(Failure::configuration("`audit` requires `source.postgres.slot`"));
    }
    let settings = Settings::from_config(config)?;
    let session = connection::open_for_state(config, &settings, APPLICATION_NAME).await?;
    // `None` selects the connected role.
    let other_role = None;
    if ReceiptAccess::read(&session, other_role).await? != ReceiptAccess::Ready {
        return Err(Failure::fixable("receipts are not enabled for this relay")
            .fix(format!("as an administrator: `{INIT} --url ADMIN`")));
    }

    // A running relay renews its SQL sessions sooner if its `wal_sender_timeout` is short. This
    // command does not replicate, so it uses the default interval.
    let wal_sender_timeout = None;
    let renewal_interval = renew_after(wal_sender_timeout);
    let session = RenewedSession::new(settings, APPLICATION_NAME.to_owned(), renewal_interval);
    Ok(Audit::new(session, &config.source))
}

/// Gives these rows a receipt, so that retention may delete them although they may never have been
/// sent.
#[boxed]
pub async fn accept(
    audit: &mut Audit,
    rows: &[UnaccountedRow],
    accepted_by: String,
    reason: String,
) -> Result<(), Failure> {
    let mut accepted = Receipts::default();
    let now = Timestamp::now();
    let disposition = Disposition::new(FinalOutcome::Accepted, Some(accepted_by), Some(reason));
    for row in rows {
        // The schema is left empty, because `row.table` is already a qualified name.
        let schema = "";
        // `row.key` is the key under which the row's receipt is looked up, not its ordering key.
        accepted.add_key((schema, &row.table), row.key, row.created_at, &disposition, now);
    }

    // Store the receipts, and then take the rows off the stored list of unaccounted rows.
    let audit_store = audit.findings().await?;
    receipts::insert(audit_store.session, audit_store.relay, accepted.batches()).await?;
    audit_store.remove_unaccounted(rows).await
}
