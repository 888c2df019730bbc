//! Takes the snapshot with which a polling round begins.

use pgoutbox_postgres_client::{Limits, Recurring, SqlSession};
use pgoutbox_postgres_table::{PgSnapshot, ServerRun};
use pgoutbox_primitives::failure::Failure;

const ERROR_CONTEXT: &str = "checking for new transactions";

pub(super) struct RoundStart {
    pub(super) snapshot: PgSnapshot,
    /// The server's time, as PostgreSQL prints it.
    pub(super) time: String,
    /// The catalog's signature in that snapshot, if it was requested.
    pub(super) signature: Option<String>,
}

impl RoundStart {
    /// Takes a snapshot, and runs the query `signature_sql` in it. Fails if the server has
    /// restarted since `server_run` was read.
    pub(super) async fn read(
        session: &SqlSession,
        server_run: &ServerRun,
        signature_sql: Option<String>,
    ) -> Result<Self, Failure> {
        let label = if signature_sql.is_some() { "snapshot_and_signature" } else { "snapshot" };
        let query = format!(
            "SELECT {}, pg_current_snapshot()::text, now()::text, ({})",
            server_run.condition(),
            signature_sql.as_deref().unwrap_or("NULL")
        );
        let statement = Recurring::new(session, label);
        let sql = statement
            .into_sql(session, ERROR_CONTEXT, Limits::INHERITED, /* tables */ &[], query)
            .await?;
        let rows = session.query_text_rows(ERROR_CONTEXT, Limits::INHERITED, &sql).await?;

        let field = |column: usize| rows.first().and_then(|row| row.get(column));
        ServerRun::require_same(field(0) == Some("t"))?;
        Ok(Self {
            snapshot: field(1).unwrap_or_default().parse().map_err(Failure::transient)?,
            time: field(2).unwrap_or_default().to_owned(),
            signature: field(3).map(str::to_owned),
        })
    }
}
