//! Tables of tenants come, go and lack grants. One that may not be read holds up no other: it is left out of each round, and its
//! rows wait.

use std::collections::BTreeSet;
use std::sync::Arc;

use postgres_protocol::escape::escape_identifier;
use tracing::warn;

use super::polled_table::PolledTable;
use super::poller::Poller;
use super::round::Round;
use crate::postgres::client::SqlSession;
use crate::postgres::replication::publication;
use crate::postgres::replication::quote::TableName;
use crate::primitives::failure::Failure;

/// SQLSTATE of a privilege that the role lacks.
pub(super) const DENIED: &str = "42501";

impl Poller {
    /// Goes on with the next table until the grant is there. A table that is named in the configuration, or that has to be
    /// read before a slot goes on, is waited for.
    pub(super) fn hold(
        &mut self,
        mut round: Round,
        table: &Arc<PolledTable>,
        failure: Failure,
    ) -> Result<(), Failure> {
        let role = escape_identifier(&self.polling.settings.user);
        let (schema, name) = (escape_identifier(&table.name.schema), table.name.sql());
        let fix = format!(
            "`GRANT USAGE ON SCHEMA {schema} TO {role}`, `GRANT SELECT ON {name} TO {role}`"
        );
        let is_named = self.polling.source.tables.iter().any(|it| table.name == it.into());
        if is_named || self.handover.is_some() {
            return Err(failure.fix(fix));
        }
        if round.hold(table) {
            warn!(table = %table.name, %failure, fix, "polling of a table is suspended until the missing privilege is granted");
        }
        self.denied.insert(name);
        self.round = Some(round);
        Ok(())
    }

    /// Keeps the current round from passing the rows of tables that could not be described.
    pub(super) fn hold_unreadable(&mut self) {
        let Some(round) = &mut self.round else { return };
        for (table, failure) in &self.unreadable {
            let name = table.sql();
            if round.has_yet_to_read(&name) && round.pin(name) {
                warn!(%table, %failure, fix = failure.known_fix(), "cannot poll a table; its rows stay unpublished");
            }
        }
    }

    /// Whether a table has waited that may be tried again.
    pub(super) fn may_try_held(&self) -> bool {
        let held = self.progress.held();
        let is_due = |name: &String| held.contains_key(name) && !self.denied.contains(name);
        !held.is_empty() && self.tables.iter().any(|table| is_due(&table.name.sql()))
    }

    /// Whether tables that fit a pattern have come or gone since the last time.
    pub(super) async fn has_other_tables(&mut self, session: &SqlSession) -> Result<bool, Failure> {
        if self.polling.source.patterns.is_empty() {
            return Ok(false);
        }
        let listed = publication::tables(session, &self.polling.source).await?;
        let listed: BTreeSet<_> = listed.iter().map(|table| TableName::from(table).sql()).collect();
        // A table that was renamed into the pattern can have rows that earlier rounds have passed.
        for table in self.listed.iter().flat_map(|known| listed.difference(known)) {
            self.progress.rewind(table.clone());
        }
        let is_other = self.listed.as_ref() != Some(&listed);
        self.listed = Some(listed);
        Ok(is_other)
    }
}
