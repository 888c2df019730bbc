//! Plans the resends that repair incomplete keys, and removes the entries that an operator
//! dismisses, for `pgoutbox resend`.
//!
//! An `IncompleteEntry` records the first event that a resend did not deliver for a key, in
//! `missing`, and that resend's redirect, in `to`. An entry without a key means that any key of its
//! table may be incomplete.

use pgoutbox_postgres_jobs::resend::SelectedRow;
use pgoutbox_postgres_store::StateTransaction;
use pgoutbox_postgres_store::extra_row::incomplete;
use pgoutbox_postgres_store::extra_row::incomplete::{IncompleteEdit, IncompleteEntry};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_routing::ResendRedirect;

use super::{ResendJobs, ResendOptions};

impl ResendOptions {
    /// Returns the resends that repair `entries`, each with the entries that it covers.
    ///
    /// A table that has an entry without a key is resent completely. The remaining entries share
    /// one resend per redirect. A redirect is never repaired with a whole table, because the entry
    /// does not say which of its events the original filter has selected.
    pub fn plan_repairs(entries: &[IncompleteEntry]) -> Vec<(Self, Vec<IncompleteEntry>)> {
        // Entries with the same scope share a resend. A scope is a pair: the redirect, and the
        // table to resend completely, if any.
        let scope_of = |entry: &IncompleteEntry| {
            // An entry without a key requires its whole table to be resent. The exception is a
            // *rerouted* entry, whose destination the current routes do not use. No resend can
            // repair such an entry.
            let needs_whole_table = entries.iter().any(|other| {
                other.key.is_none()
                    && !other.is_rerouted()
                    && other.table == entry.table
                    && other.to.is_none()
                    && entry.to.is_none()
            });
            (entry.to.clone(), needs_whole_table.then(|| entry.table.to_string()))
        };

        // A cause is repairable unless the entry is rerouted, or its event has been deleted.
        let is_repairable = |entry: &&IncompleteEntry| {
            entry.missing.cause.is_repairable() && !entry.is_redirected_table()
        };
        let mut remaining: Vec<_> = entries.iter().filter(is_repairable).cloned().collect();
        let mut repairs = Vec::new();
        while let Some(scope) = remaining.first().map(scope_of) {
            let group: Vec<_> =
                remaining.extract_if(.., |entry| scope_of(entry) == scope).collect();
            let (redirect, whole_table) = scope;
            let mut options = match whole_table {
                Some(table) => Self { table: Some(table), all: true, ..Self::default() },
                None => Self::from_first_missing(&group),
            };
            match redirect {
                Some(ResendRedirect::Topic(topic)) => options.topic = Some(topic),
                Some(ResendRedirect::Exchange(exchange, key)) => {
                    options.exchange = Some(exchange);
                    options.routing_key = key;
                }
                None => {}
            }
            repairs.push((options, group));
        }
        repairs
    }

    /// Selects the first missing event of each entry. The resend adds the later events of each key
    /// itself.
    fn from_first_missing(entries: &[IncompleteEntry]) -> Self {
        let row = |entry: &IncompleteEntry| SelectedRow {
            table: entry.table.to_string(),
            id: entry.missing.event.clone(),
            created_at: None,
        };
        // The resend's ID filter compares a `char(n)` ID without its padding, so the trimmed form
        // is listed too.
        let mut ids: Vec<_> = entries
            .iter()
            .flat_map(|entry| [&*entry.missing.event, entry.missing.event.trim_end_matches(' ')])
            .map(str::to_owned)
            .collect();
        ids.dedup();
        // `ids` alone would also select another table's row with the same ID, so `rows` names each
        // row together with its table.
        Self { ids, rows: Some(entries.iter().map(row).collect()), ..Self::default() }
    }
}

impl ResendJobs {
    /// Removes `entries` from the stored list of incomplete keys without resending anything.
    #[boxed]
    pub async fn dismiss(&self, entries: Vec<IncompleteEntry>) -> Result<(), Failure> {
        // The transaction locks the relay's state while the list is edited, but does not write the
        // state itself.
        let transaction = StateTransaction::begin(&self.session, &self.set_name).await?;
        let removals = Vec::from_iter(entries.into_iter().map(IncompleteEdit::Remove));
        incomplete::apply_edits(&self.session, &self.set_name, &removals).await?;
        transaction.commit_without_saving().await
    }
}

#[cfg(test)]
mod tests {
    use pgoutbox_postgres_replication::quote::TableName;
    use pgoutbox_postgres_store::extra_row::incomplete::{IncompleteCause, MissingEvents};
    use pgoutbox_primitives::timestamp::Timestamp;

    use super::*;

    #[test]
    fn a_whole_table_is_resent_only_to_its_routed_destinations() {
        let routed = IncompleteEntry {
            table: TableName { schema: "public".to_owned(), table: "outbox".to_owned() },
            oid: 1,
            database: String::new(),
            slot: String::new(),
            asked_at: Timestamp::from_micros(0),
            to: None,
            key: None,
            missing: MissingEvents::unknown(IncompleteCause::Canceled),
        };
        let to = Some(ResendRedirect::Topic("rebuild".to_owned()));
        let redirected = IncompleteEntry { to, ..routed.clone() };

        let repairs = ResendOptions::plan_repairs(&[redirected, routed.clone()]);
        let [(options, covered)] = repairs.as_slice() else { panic!("not exactly one repair") };
        assert!(options.all && options.topic.is_none());
        assert_eq!(covered.as_slice(), [routed]);
    }
}
