//! Reads everything that the monitor needs from `pgoutbox.relay` in one statement, because it does
//! so at every interval for as long as the process lives.

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::{HasSqlState as _, Recurring, SqlSession, SqlState};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::instances::StoredToken;
use pgoutbox_relay::pause::Pauses;
use tokio_postgres::Row;

use super::extra_row::incomplete::{self, IncompleteEntry};
use super::extra_row::pause::StoredPauses;
use super::extra_row::token;
use super::relay_row::stored::StoredState;
use super::resend_job::{self, ResendJob};
use super::schema::{TableState, table_state};
use super::shards::members::Members;

const READING: &str = "reading `pgoutbox.relay`";

/// A relay's rows at one moment. Each is parsed separately, so that an invalid one does not hide
/// the others.
#[derive(Debug)]
pub struct StoreSample {
    pub state: Result<Option<StoredState>, Failure>,
    pub resend: Result<Option<ResendJob>, Failure>,
    pub incomplete_keys: Result<Vec<IncompleteEntry>, Failure>,
    pub pauses: Result<Pauses, Failure>,
    pub token: Result<Option<StoredToken>, Failure>,
    pub members: Result<Members, Failure>,
}

#[derive(Debug, Default)]
pub struct StoreSampler {
    /// Whether the last sample has succeeded, so that the table need not be looked up again.
    has_table: bool,
}

impl StoreSampler {
    /// Returns `None` for a relay without stored state, and while `pgoutbox.relay` does not exist.
    #[boxed]
    pub async fn sample(
        &mut self,
        session: &SqlSession,
        source: &PostgresConfig,
    ) -> Result<Option<StoreSample>, Failure> {
        let (Some(slot), Some(set)) = (&source.slot, &source.sharding.set_name) else {
            return Ok(None);
        };
        // A relay can start before `init`. Asking first keeps an error out of the server's log.
        if !self.has_table
            && table_state(session, "relay", /* required_columns */ &[]).await?
                == TableState::Missing
        {
            return Ok(None);
        }

        let statement = Recurring::new(session, "store_sample");
        let row = statement.query_one(session, READING, sample_sql(slot, set)).await;
        self.has_table = row.is_ok();
        match row {
            Ok(row) => Ok(Some(parse(session, &row, set).await)),
            Err(failure) if failure.is(SqlState::UNDEFINED_TABLE) => Ok(None),
            Err(failure) => Err(failure),
        }
    }
}

/// The column `resend` is read through `to_jsonb`, because an old table may lack it.
fn sample_sql(slot: &str, set: &str) -> String {
    let state = StoredState::json_sql(slot);
    let incomplete_keys = incomplete::json_sql(set);
    let pauses = StoredPauses::columns_sql(set);
    let token = token::columns_sql(set);
    let members = Members::json_sql(set);
    format!(
        "SELECT {state} AS state,
                (SELECT to_jsonb(relay) ->> 'resend' FROM pgoutbox.relay WHERE slot = {}) AS resend,
                {incomplete_keys} AS incomplete_keys, {pauses}, {token}, {members} AS members",
        literal(slot)
    )
}

async fn parse(session: &SqlSession, row: &Row, set: &str) -> StoreSample {
    let text = |column: &str| row.get::<_, Option<&str>>(column);
    let incomplete_keys = incomplete::from_json(session, text("incomplete_keys")).await;
    let members = serde_json::from_str(text("members").unwrap_or_default());
    StoreSample {
        state: text("state").map(StoredState::from_json).transpose(),
        resend: text("resend").map(resend_job::parse).transpose(),
        incomplete_keys,
        pauses: StoredPauses::from_row(row, set).map(|stored| stored.pauses),
        token: token::parse(set, text("token"), text("token_database").unwrap_or_default()),
        members: members.map(Members).map_err(|error| Failure::definite(READING).cause(error)),
    }
}
