//! Pairs the key columns of a streamed or parked row with the ones that they replace. Only a row's values show whether the
//! application has filled the new column, so the router compares each pair.

use super::{ColumnResolver, NumberedRow};
use crate::outbox::ReplacedKey;
use crate::postgres::table::history::advice;

/// A column of the row from which the key may have come before.
#[derive(Clone, Copy)]
struct OldColumn<'a> {
    name: &'a str,
    index: usize,
    /// Whether `former_columns` names it as the predecessor.
    is_declared: bool,
}

impl ColumnResolver {
    /// Returns the pairs of a new and an old key column in `row`, except where `former_columns` accepts the rows as they are.
    pub(super) fn replaced_keys(&self, row: &NumberedRow<'_>) -> Vec<ReplacedKey> {
        let mut proposal = self.config.former_columns.clone();
        let mut pairs = Vec::new();
        for used in self.used.iter().filter(|used| used.is_in_key) {
            let name = used.name.as_str();
            let Some(&number) = self.history.uses.get(name) else { continue };
            let Some(index) = row.index_of_number(number) else { continue };
            let is_accepted = [name, self.current_name(name)]
                .into_iter()
                .any(|it| advice::accepts_null(&self.config.former_columns, it));
            if is_accepted || self.find(row, used) != Some(index) {
                continue;
            }

            let old_columns = self.old_key_columns(row, name, number);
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
            let has_computed_default = self.current.computed_defaults.contains(&number);
            keys.push(ReplacedKey {
                index,
                old_index: old.index,
                defaults: self.known_defaults(number).into_iter().map(str::to_owned).collect(),
                hold_if_unfilled: (!old.is_declared)
                    .then(|| advice::unfilled_key(&self.config, name, old.name, &proposal)),
                hold_if_different: has_computed_default
                    .then(|| advice::different_key(&self.config, name, old.name)),
            });
        }
        keys
    }

    /// Returns the declared predecessors of the key column `number` that the row has, or else the possible ones.
    fn old_key_columns(
        &self,
        row: &NumberedRow<'_>,
        key_name: &str,
        number: i16,
    ) -> Vec<OldColumn<'_>> {
        let history = &self.history;
        let displaced = history.displaced_by(number);
        let replaces_dropped = displaced.is_empty() && history.replaced_at.contains_key(&number);

        let mut found = Vec::new();
        for &old in history.event_columns.keys() {
            let Some(index) = row.index_of_number(old) else { continue };
            let Some(name) = history.latest_name(old) else { continue };
            let is_declared =
                advice::chain(&self.config.former_columns, key_name).skip(1).any(|it| it == name);
            // An entry for one of the column's own earlier names describes a rename.
            let may_be_replaced =
                old < number && history.was_added(number) && !history.has_had_name(number, name);
            let is_suspected = is_declared || (replaces_dropped && !self.current.contains(old));
            if displaced.contains(&old) || (may_be_replaced && is_suspected) {
                found.push(OldColumn { name, index, is_declared });
            }
        }
        if found.iter().any(|old| old.is_declared) {
            found.retain(|old| old.is_declared);
        }
        found
    }
}
