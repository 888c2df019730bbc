//! `pgoutbox audit`: compares all published rows with their receipts, and accepts unaccounted ones.

use super::connection;
use crate::config::{Config, PostgresConfig};
use crate::postgres::client::{RenewedSession, Settings, renew_after};
use crate::postgres::jobs::audit::Audit;
use crate::postgres::store::receipts::schema::ReceiptAccess;
use crate::postgres::store::receipts::{self, UnaccountedRow};
use crate::primitives::advice::INIT;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::relay::receipt::{Disposition, FinalOutcome, Receipts};

const APPLICATION_NAME: &str = "pgoutbox audit";

/// Fails unless the relay's role can use the receipts.
pub async fn open(config: &Config<PostgresConfig>) -> Result<Audit, Failure> {
    if config.source.slot.is_none() {
        return Err(Failure::configuration("`audit` requires `source.postgres.slot`"));
    }
    let settings = Settings::of(config)?;
    let session = connection::to_state(config, &settings, APPLICATION_NAME).await?;
    if ReceiptAccess::read(&session, None).await? != ReceiptAccess::Ready {
        return Err(Failure::fixable("receipts are not enabled for this relay")
            .fix(format!("as an administrator: `{INIT} --url ADMIN`")));
    }
    let session = RenewedSession::new(settings, APPLICATION_NAME.to_owned(), renew_after(None));
    Ok(Audit::new(session, &config.source))
}

/// Gives these rows a receipt, so that retention may delete them although they may never have been sent.
pub async fn accept(
    audit: &mut Audit,
    rows: &[UnaccountedRow],
    by: String,
    reason: String,
) -> Result<(), Failure> {
    let mut accepted = Receipts::default();
    let now = Timestamp::now();
    let disposition = Disposition::new(FinalOutcome::Accepted, Some(by), Some(reason));
    rows.iter().for_each(|row| {
        accepted.add_key(("", &row.table), row.key, row.created_at, &disposition, now);
    });
    let findings = audit.findings().await?;
    receipts::insert(findings.session, findings.relay, accepted.batches()).await?;
    findings.remove(rows).await
}
