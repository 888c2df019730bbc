//! Pairs the new key columns of a streamed or parked row with their predecessors, so that the
//! router can compare their values.
//!
//! This file reads these parts of the column history. `uses` maps each configured name to the
//! number of its column, and `event_columns` has the columns on which events have ever depended.
//! `replaced_at` has the columns that came into use in place of another, and `dropped` the dropped
//! ones. Both record the server's next transaction ID when the relay noticed the change.

use pgoutbox_outbox::ReplacedKey;
use pgoutbox_primitives::failure::Failure;

use super::{ColumnResolver, NumberedRow};
use crate::history::advice;

/// A column of the row that may be the predecessor of a key column.
#[derive(Clone, Copy)]
struct OldColumn<'a> {
    name: &'a str,
    number: i16,
    index: usize,
    /// Whether `former_columns` names it as the predecessor.
    is_declared: bool,
}

impl ColumnResolver {
    /// Fails if a row can still have its key in a predecessor of the column `name`. The hash of
    /// `name` would select the wrong shard for such a row.
    pub fn check_shard_column(&self, name: &str) -> Result<(), Failure> {
        let row = self.current_row();
        let index = row.index_of_name(name);
        let keys = self.replaced_keys(&row);
        let key = keys.iter().find(|key| Some(key.index) == index);
        match key.and_then(|key| row.names.get(key.old_index)) {
            Some(old) => Err(advice::unfinished_shard_column(&self.config, name, old)),
            None => Ok(()),
        }
    }

    /// Returns the pairs of a new and an old key column in `row`.
    pub(super) fn replaced_keys(&self, row: &NumberedRow<'_>) -> Vec<ReplacedKey> {
        // This becomes the `former_columns` setting that the printed fix proposes.
        let mut proposal = self.config.former_columns.clone();
        let mut pairs = Vec::new();
        for used in self.used.iter().filter(|used| used.is_in_key) {
            let name = used.name.as_str();
            let Some(&number) = self.history.uses.get(name) else { continue };
            let Some(index) = row.index_of_number(number) else { continue };
            let is_accepted = [name, self.current_name(name)]
                .into_iter()
                .any(|it| advice::accepts_null(&self.config.former_columns, it));
            // Skip the column if a `null` entry accepts the rows, or if this row takes the name's
            // value from another column.
            if is_accepted || self.find(row, used) != Some(index) {
                continue;
            }

            let old_columns = self.old_key_columns(row, name, number);
            // Unless the predecessor is already declared, the fix proposes one. It prefers an old
            // column that is not yet the predecessor of another name.
            let unpaired =
                old_columns.iter().find(|old| proposal.values().flatten().all(|it| it != old.name));
            if let Some(old) = unpaired.or(old_columns.first())
                && !old.is_declared
            {
                proposal.insert(name.to_owned(), Some(old.name.to_owned()));
            }
            pairs.extend(old_columns.into_iter().map(|old| (name, number, index, old)));
        }

        let mut keys = Vec::new();
        for (name, number, index, old) in pairs {
            let history = &self.history;
            let dropped_at = history.dropped.get(&old.number).map(|it| it.next_xid);
            // The two values must agree if the old column is the declared or displaced predecessor,
            // or if it was dropped when the new one came into use. A column that another migration
            // dropped has no reason to equal the key.
            let must_agree = old.is_declared
                || history.displaced_by(number).contains(&old.number)
                || dropped_at == history.replaced_at.get(&number).copied();
            keys.push(ReplacedKey {
                index,
                old_index: old.index,
                defaults: self.known_defaults(number).into_iter().map(str::to_owned).collect(),
                hold_if_unfilled: (!old.is_declared)
                    .then(|| advice::unfilled_key(&self.config, name, old.name, &proposal)),
                hold_if_different: must_agree
                    .then(|| advice::different_key(&self.config, name, old.name)),
            });
        }
        keys
    }

    /// Returns the declared predecessors of the key column `number` that the row has, or else the
    /// possible ones.
    fn old_key_columns(
        &self,
        row: &NumberedRow<'_>,
        key_name: &str,
        number: i16,
    ) -> Vec<OldColumn<'_>> {
        let history = &self.history;
        let displaced = history.displaced_by(number);
        // The key column has taken over from another, but displaced none, so that one was dropped.
        let replaces_dropped = displaced.is_empty() && history.replaced_at.contains_key(&number);

        let mut found = Vec::new();
        for &old in history.event_columns.keys() {
            let Some(index) = row.index_of_number(old) else { continue };
            let Some(name) = history.latest_name(old) else { continue };
            let is_declared =
                advice::chain(&self.config.former_columns, key_name).skip(1).any(|it| it == name);
            // The key column can replace `old` only if a migration added it after `old`, which gave
            // it a higher number. If the key column was itself once called `name`, then
            // `former_columns` describes a rename instead.
            let may_be_replaced =
                old < number && history.was_added(number) && !history.has_had_name(number, name);
            let is_suspected = is_declared || (replaces_dropped && !self.current.contains(old));
            if displaced.contains(&old) || (may_be_replaced && is_suspected) {
                found.push(OldColumn { name, number: old, index, is_declared });
            }
        }
        if found.iter().any(|old| old.is_declared) {
            found.retain(|old| old.is_declared);
        }
        found
    }
}
