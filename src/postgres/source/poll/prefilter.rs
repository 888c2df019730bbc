//! Rules out idle tables with prepared statements, because planning is most of the cost of a [`probe`](super::probe).
//!
//! Not behind a pooler, where the statements would stay in sessions that other clients use.

use std::collections::BTreeSet;
use std::time::Duration;

use super::probe::CHUNK;
use super::{Polling, is_of_table};
use crate::postgres::client::{
    HasSqlState as _, Limits, Settings, SqlSession, SqlState, Switch, connect,
};
use crate::postgres::store::state::State;
use crate::postgres::table::Table;
use crate::primitives::failure::Failure;

const DOING: &str = "checking for new rows";
const LIMITS: Limits =
    Limits::LOOKUP.with(Switch::GenericPlan).with_lock(Duration::from_millis(20));
/// A statement is missing or exists already, so the session is shared after all.
const SHARED_SESSION: [SqlState; 2] =
    [SqlState::INVALID_SQL_STATEMENT_NAME, SqlState::DUPLICATE_PSTATEMENT];

/// Belongs to one connection.
#[derive(Debug, Default)]
pub(super) struct Prefilter {
    /// `None` until it matters.
    is_direct: Option<bool>,
    /// The query that is prepared for each chunk of tables.
    prepared: Vec<Option<String>>,
}

impl Prefilter {
    /// Those of `tables` that certainly have no row of a transaction after their progress.
    pub(super) async fn idle_tables(
        &mut self,
        session: &SqlSession,
        polling: &Polling,
        state: &State,
        tables: &[&Table],
    ) -> Result<BTreeSet<u32>, Failure> {
        let mut idle = BTreeSet::new();
        if tables.len() <= CHUNK || !self.is_direct(polling).await {
            return Ok(idle);
        }
        self.prepared.resize(tables.len().div_ceil(CHUNK).max(self.prepared.len()), None);
        for (index, (chunk, prepared)) in tables.chunks(CHUNK).zip(&mut self.prepared).enumerate() {
            match execute(session, &format!("pgoutbox_idle_{index}"), prepared, state, chunk).await
            {
                Ok(oids) => idle.extend(oids),
                Err(failure) if failure.is_any(&SHARED_SESSION) => {
                    self.is_direct = Some(false);
                    return Ok(BTreeSet::new());
                }
                Err(failure) if is_of_table(&failure) => {}
                Err(failure) => return Err(failure),
            }
        }
        Ok(idle)
    }

    /// A pooler fails the login of a session that asks to be direct.
    async fn is_direct(&mut self, polling: &Polling) -> bool {
        if self.is_direct.is_none() {
            let direct = Settings { may_be_pooled: false, ..polling.settings.clone() };
            self.is_direct =
                Some(Box::pin(connect(&direct, &polling.application_name)).await.is_ok());
        }
        self.is_direct == Some(true)
    }
}

async fn execute(
    session: &SqlSession,
    name: &str,
    prepared: &mut Option<String>,
    state: &State,
    tables: &[&Table],
) -> Result<Vec<u32>, Failure> {
    let oid_if_idle = |table: &&Table| {
        let (xid, _) = table.transaction_columns()?;
        let name = table.name.sql();
        Some(format!(
            "CASE WHEN {} AND NOT EXISTS (SELECT FROM {name} WHERE {xid} >= $1) THEN {} END",
            table.is_same(),
            table.oid
        ))
    };
    let query = format!(
        "SELECT concat_ws(' ', {})",
        Vec::from_iter(tables.iter().filter_map(oid_if_idle)).join(", ")
    );
    if prepared.take_if(|it| *it != query).is_some() {
        session.batch(DOING, &format!("DEALLOCATE {name}")).await?;
    }
    if prepared.is_none() {
        session.execute(DOING, LIMITS, &format!("PREPARE {name} (xid8) AS {query}")).await?;
        *prepared = Some(query);
    }
    // Transactions that were still open at a table's progress count too.
    let oldest =
        tables.iter().map(|table| state.progress(table.oid).snapshot.xmin()).min().unwrap_or(0);
    let rows = session.texts(DOING, LIMITS, &format!("EXECUTE {name} ('{oldest}')")).await?;
    let oids = rows.first().and_then(|row| row.get(0)).unwrap_or_default();
    Ok(oids.split(' ').filter_map(|oid| oid.parse().ok()).collect())
}
