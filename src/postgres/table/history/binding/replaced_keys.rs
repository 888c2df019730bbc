//! Requires proof that replacing a key column has left a row's key unchanged. A table read checks its rows here. For a streamed or
//! parked row, this module pairs the new key columns with the old ones, and the router compares their values.
//!
//! A column's *predecessor* is the column that it replaces. It is *declared* if the setting `former_columns` has the entry `NEW: OLD`,
//! and *displaced* if events stopped using it while it still existed. A *`null` entry*, `NAME: null`, accepts the rows as they are.
//! A column's `number` is its `attnum`, and its `index` is its position in the row.

use super::{ColumnResolver, NumberedRow};
use crate::outbox::{ReplacedKey, types};
use crate::postgres::table::creation_time::MAX_UTC_OFFSET_MICROS;
use crate::postgres::table::history::lost_values::AgeEvidence;
use crate::postgres::table::history::{TableRow, advice};
use crate::primitives::failure::Failure;

/// A column of the row from which the key may have come before.
#[derive(Clone, Copy)]
struct OldColumn<'a> {
    name: &'a str,
    number: i16,
    index: usize,
    /// Whether `former_columns` names it as the predecessor.
    is_declared: bool,
}

impl ColumnResolver {
    /// Fails if a row that was read from the table may have had another key before a replacement. While the old column exists,
    /// the two values are compared.
    ///
    /// Once it is dropped, a row passes if the application must have written its new key. All rows pass in a resend, or if a predecessor
    /// is declared, but only if the new column's defaults are known: `check_for_lost_values` needs them to find the rows whose keys were
    /// not copied. If the defaults are unknown, only a `null` entry releases an older row.
    pub fn check_for_changed_keys<'a>(
        &self,
        rows: impl Iterator<Item = TableRow<'a>>,
        is_resend: bool,
    ) -> Result<(), Failure> {
        let keys: Vec<_> = self.replacements().filter(|it| it.is_in_key).collect();
        if keys.is_empty() {
            return Ok(());
        }
        let rows: Vec<_> = rows.collect();
        let mut unproven = Vec::new();
        for key in keys {
            // A replacement that an earlier release accepted has no recorded definition, and needs no proof.
            let Some(definition) = self.history.definitions.get(&key.number) else { continue };
            let has_default = self.current.computed_defaults.contains(&key.number)
                || self.current.constant_defaults.contains_key(&key.number);
            let are_defaults_known = !self.history.unknown_defaults.contains(&key.number);
            let is_declared = self.config.former_columns.contains_key(key.name);
            let is_copied = are_defaults_known && (is_declared || is_resend);
            // In an expand-and-contract migration, an `UPDATE` is how the older rows get their keys.
            let accepts_updates =
                are_defaults_known && self.history.was_seen_beside_old_column(key.number);

            let may_have_changed = |row: TableRow<'_>| {
                // The application has written the value itself if the column has no default, and the row is newer than its definition.
                let is_explicit =
                    !has_default && !key.may_precede(row.xid, definition.next_xid as u32);
                let seems_new = is_explicit || key.has_later_xid(row);
                let has_own_key =
                    seems_new && (accepts_updates || !key.may_be_updated_old_row(row));
                key.differs_from_old(row).unwrap_or(!(has_own_key || is_copied))
            };
            if rows.iter().copied().any(may_have_changed) {
                unproven.push(key.name);
            }
        }
        advice::unproven_keys(&self.config, &unproven).map_or(Ok(()), Err)
    }

    /// Returns the columns of `row` that can show it to be newer than the replacement of a key by the column `key_number`.
    /// Returns `None` if an earlier release saw that replacement completed.
    pub(super) fn age_evidence(
        &self,
        row: &NumberedRow<'_>,
        key_number: i16,
    ) -> Option<AgeEvidence> {
        let completed_at_micros = *self.history.completed_at_micros.get(&key_number)?;
        // A column that was added later may show the time of its own migration in the older rows.
        let index_unless_added_later = |number: i16| {
            let was_added_later = number > key_number && self.history.was_added(number);
            if was_added_later { None } else { row.index_of_number(number) }
        };
        let created_at = self.current.number_of(self.current_name("created_at"));
        let has_time_zone =
            created_at.and_then(|it| self.current.type_of(it)) == Some(types::TIMESTAMPTZ);
        let max_lead_micros = if has_time_zone { 0 } else { MAX_UTC_OFFSET_MICROS };
        Some(AgeEvidence {
            xid_index: self.current.xid_column.and_then(index_unless_added_later),
            created_at_index: created_at.and_then(index_unless_added_later),
            min_created_at_micros: completed_at_micros + max_lead_micros,
        })
    }

    /// Fails if a row can still have its key in a predecessor of the column `name`, whose hash would then select the wrong shard.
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

    /// Returns the pairs of a new and an old key column in `row`, except where `former_columns` accepts the rows as they are.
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
            let history = &self.history;
            let dropped_at = history.dropped.get(&old.number).map(|it| it.next_xid);
            // A column that another migration dropped has no reason to equal the key.
            let must_agree = old.is_declared
                || history.displaced_by(number).contains(&old.number)
                || dropped_at == history.replaced_at.get(&number).copied();
            keys.push(ReplacedKey {
                index,
                old_index: old.index,
                defaults: self.known_defaults(number).into_iter().map(str::to_owned).collect(),
                hold_if_unfilled: (!old.is_declared)
                    .then(|| advice::unfilled_key(&self.config, name, old.name, &proposal)),
                hold_if_different: (must_agree && history.definitions.contains_key(&number))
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
                found.push(OldColumn { name, number: old, index, is_declared });
            }
        }
        if found.iter().any(|old| old.is_declared) {
            found.retain(|old| old.is_declared);
        }
        found
    }
}
