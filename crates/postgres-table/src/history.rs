//! Follows the columns of an outbox table through the application's migrations, without I/O.
//!
//! A rename keeps a column's number, whereas a dropped and added column gets a new one. The history
//! records the names that each number has had, and the number that each configured name means. The
//! catalog updates it whenever it describes a table, and the relay stores it with the table's
//! progress.
//!
//! A column's *predecessor* is the column that it replaces. The entry `NEW: OLD` in the setting
//! `former_columns` *declares* a predecessor, and a *`null` entry*, `NAME: null`, accepts the rows
//! as they are. A column is *displaced* if events stopped using it while it still existed. A column
//! is *vital* if it supplies the ordering key, the ID or the payload, or chooses the route or the
//! destination. A *blank* is a value in a vital replacement column that may stand for a lost value:
//! NULL or, in the key, a constant default.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `used` | Lists the column names that the configuration refers to, and which of them are vital |
//! | `numbering` | Finds the numbers of a streamed or parked row's columns, of which only the names are known |
//! | `binding` | Finds the row's column for each configured name, or the reason to hold the row |
//! | `replacement` | Decides whether a row that is read from the table must wait, because a replaced column may lack its value |
//! | `advice` | Words those reasons and their fixes |
//! | `stored` | Reads the stored histories |

mod used;
mod numbering;
mod advice;
mod binding;
mod replacement;
mod stored;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use pgoutbox_config::FormerColumns;
use pgoutbox_outbox::{Column, Role};
use serde::{Deserialize, Serialize};

pub(super) use self::binding::ColumnResolver;
pub use self::binding::EventColumn;
pub(super) use self::stored::StoredHistories;
use self::used::UsedName;

/// What the relay has observed of one table's columns. It is stored as JSON, so the field names
/// must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct ColumnHistory {
    /// The names that each column has had, with the latest one last. A negative number stands for
    /// a column that existed only in the table which this one has replaced.
    names: BTreeMap<i16, Vec<String>>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    dropped: BTreeMap<i16, ObservedDrop>,
    /// The columns up to this number are older than the history. Those with higher numbers were
    /// added since.
    last_original_number: Option<i16>,
    /// The column that each name in the configuration means.
    uses: BTreeMap<String, i16>,
    /// The column of each name that only earlier configurations had, and of each optional name
    /// whose column was dropped.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    former_uses: BTreeMap<String, i16>,
    /// The latest type OID of each column on which events have ever depended, as opposed to a
    /// status column, for example.
    event_columns: BTreeMap<i16, u32>,
    /// The columns that came into use in place of another, each with the server's next transaction
    /// ID when the relay noticed that.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    replaced_at: BTreeMap<i16, u64>,
    /// The columns that each replacement column has displaced.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    displaced: BTreeMap<i16, Vec<i16>>,
    /// The default with which each column was added since the history began. PostgreSQL forgets it
    /// when the table is rewritten.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    initial_defaults: BTreeMap<i16, String>,
    /// Every constant default that an added or replacement column was seen to have. Rows keep a
    /// default after it is changed or dropped.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    observed_defaults: BTreeMap<i16, BTreeSet<String>>,
    /// The setting `former_columns` as last seen. Only a changed entry resolves an ambiguous name,
    /// so that an entry which was written for one migration does not silently decide the next.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    former_columns: FormerColumns,
    /// For each entry `NAME: NAME` of `former_columns`, the column that had the name when the
    /// entry was first seen. The entry confirms that the ambiguous name means that column.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    confirmed: BTreeMap<String, i16>,
}

/// When the relay first found a column dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
struct ObservedDrop {
    /// The server's next transaction ID. Every row that had the column is older.
    next_xid: u64,
    /// The highest column number that was known until then. The fix for the dropped column
    /// suggests columns with higher numbers as its replacement.
    last_number: i16,
}

/// A table's columns as the catalog has them now.
#[derive(Clone, Debug, Default)]
pub(super) struct CurrentColumns {
    pub(super) by_number: BTreeMap<i16, Column>,
    /// The columns that streamed rows may lack: the generated ones, and those outside the
    /// publication's column list.
    pub(super) unpublished: Vec<i16>,
    /// The `NOT NULL` columns without a default, in which every row was given its value
    /// explicitly.
    pub(super) always_written: Vec<i16>,
    /// The value that `ADD COLUMN … DEFAULT` has given to the rows that are older than each
    /// column.
    pub(super) fast_defaults: BTreeMap<i16, String>,
    /// The text of each current default that is a literal.
    pub(super) constant_defaults: BTreeMap<i16, String>,
    /// The highest number that the table has ever assigned.
    pub(super) last_number: i16,
    /// Whether the table has partitions or inheritance children, whose columns can be in another
    /// order.
    pub(super) has_children: bool,
    /// The server's next transaction ID.
    pub(super) next_xid: u64,
}

impl CurrentColumns {
    fn number_of(&self, name: &str) -> Option<i16> {
        self.by_number.iter().find(|(_, column)| column.name == name).map(|(number, _)| *number)
    }

    fn name_of(&self, number: i16) -> Option<&str> {
        Some(&self.by_number.get(&number)?.name)
    }

    fn contains(&self, number: i16) -> bool {
        self.by_number.contains_key(&number)
    }

    fn type_of(&self, number: i16) -> Option<u32> {
        Some(self.by_number.get(&number)?.type_oid)
    }
}

impl ColumnHistory {
    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// Returns the earlier names of the column that is now called `name`, except those by which the
    /// configuration means another column.
    pub fn former_names(&self, name: &str) -> Vec<&str> {
        let is_wanted = |number: i16| {
            !self.dropped.contains_key(&number) && self.latest_name(number) == Some(name)
        };
        let Some((number, names)) = self.names.iter().find(|(number, _)| is_wanted(**number))
        else {
            return Vec::new();
        };
        let is_former =
            |former: &&str| *former != name && self.uses.get(*former).is_none_or(|it| it == number);
        names.iter().map(String::as_str).filter(is_former).collect()
    }

    /// Returns every name that any column has had.
    pub fn all_names(&self) -> impl Iterator<Item = &str> {
        self.names.values().flatten().map(String::as_str)
    }

    /// Returns the column that had `name` at the latest observation.
    pub fn column_called(&self, name: &str) -> Option<i16> {
        self.names.keys().copied().find(|number| {
            !self.dropped.contains_key(number) && self.latest_name(*number) == Some(name)
        })
    }

    /// Whether `name` has passed between two columns that are both older than the history, as in a
    /// swap.
    pub fn was_name_exchanged(&self, name: &str) -> bool {
        let original_columns = self.names.keys().filter(|number| !self.was_added(**number));
        original_columns.filter(|number| self.has_had_name(**number, name)).count() > 1
    }

    /// Whether more than one column has had `name`, including the dropped ones.
    pub fn was_name_reused(&self, name: &str) -> bool {
        self.names.keys().filter(|number| self.has_had_name(**number, name)).count() > 1
    }

    /// Returns the column for which the entry `name: name` of `former_columns` was written, if
    /// there is such an entry.
    pub fn confirmed_column(&self, name: &str) -> Option<i16> {
        self.confirmed.get(name).copied()
    }

    fn record_confirmations(&mut self, current: &CurrentColumns) {
        let earlier = std::mem::take(&mut self.confirmed);
        for (name, former) in &self.former_columns {
            if former.as_ref() == Some(name)
                && let Some(number) = earlier.get(name).copied().or_else(|| current.number_of(name))
            {
                self.confirmed.insert(name.clone(), number);
            }
        }
    }

    /// Records the current names of the columns, and which columns are gone.
    fn record_columns(&mut self, current: &CurrentColumns) {
        for number in self.names.keys().filter(|number| !current.contains(**number)) {
            let last_number = self.names.keys().max().copied().unwrap_or_default();
            self.dropped
                .entry(*number)
                .or_insert(ObservedDrop { next_xid: current.next_xid, last_number });
        }
        for (number, column) in &current.by_number {
            let names = self.names.entry(*number).or_default();
            names.retain(|name| *name != column.name);
            names.push(column.name.clone());
        }
    }

    /// Returns the history after an observation of the `current` columns under a configuration with
    /// the `used` names. An ambiguous name keeps its previous column, so it stays ambiguous
    /// until the configuration or the table changes.
    fn observe(
        &self,
        current: &CurrentColumns,
        used: &[UsedName],
        former_columns: &FormerColumns,
    ) -> Self {
        let mut next =
            Self { uses: BTreeMap::new(), former_columns: former_columns.clone(), ..self.clone() };
        next.last_original_number.get_or_insert(current.last_number);
        next.record_columns(current);
        next.record_confirmations(current);
        for (number, default) in &current.fast_defaults {
            if next.was_added(*number) {
                next.initial_defaults.insert(*number, default.clone());
            }
        }

        for used_name in used {
            let UsedName { name, purpose, .. } = used_name;
            // A name may move to another column without a test for ambiguity if no event depends on
            // it, or if the operator has just changed its entry in `former_columns`.
            let is_decided = !purpose.affects_events()
                || former_columns.get(name) != self.former_columns.get(name);
            let number = match current.number_of(name) {
                Some(number) if is_decided || !self.is_ambiguous(name, number, current, used) => {
                    Some(number)
                }
                Some(_) => self.previous_column(name, current),
                None => self
                    .reassigned_column(name, current, former_columns)
                    .or_else(|| self.previous_column(name, current)),
            };
            if let Some(number) = number
                && (current.contains(number) || !used_name.is_optional())
            {
                next.uses.insert(name.clone(), number);
                if purpose.affects_events() {
                    next.event_columns
                        .extend(current.type_of(number).map(|type_oid| (number, type_oid)));
                }
            }
        }
        next.former_uses.extend(self.uses.clone());
        next.former_uses.retain(|name, _| !next.uses.contains_key(name));

        next.record_replacements(self, current);
        next.record_displacements(self, current, used);
        for (number, default) in &current.constant_defaults {
            if next.was_added(*number) || next.replaced_at.contains_key(number) {
                next.observed_defaults.entry(*number).or_default().insert(default.clone());
            }
        }
        next
    }

    /// Returns the server's next transaction ID when the relay noticed the latest step of a
    /// replacement: the switch to the column `number`, or the drop of a column that it had
    /// displaced.
    fn completed_at(&self, number: i16) -> Option<u64> {
        let replaced_at = *self.replaced_at.get(&number)?;
        let drops = self.displaced_by(number).iter().filter_map(|old| self.dropped.get(old));
        Some(drops.map(|it| it.next_xid).fold(replaced_at, u64::max))
    }

    /// Returns the server's next transaction ID when the relay noticed the latest step of any
    /// replacement, if there was one.
    pub fn last_replacement_xid(&self) -> Option<u64> {
        self.replaced_at.keys().filter_map(|number| self.completed_at(*number)).max()
    }

    /// Returns the columns that the column `number` may have replaced, among those that events
    /// used:
    ///
    /// - the columns that `number` has displaced;
    /// - the dropped columns that had earlier displaced one of those;
    /// - the columns that were dropped when `number` came into use.
    fn replaced_by(&self, number: i16) -> impl Iterator<Item = i16> {
        let replaced_at = self.replaced_at.get(&number);
        let displaced = self.displaced_by(number);
        self.event_columns.keys().copied().filter(move |old| {
            let Some(drop) = self.dropped.get(old) else { return displaced.contains(old) };
            let came_in_between = self.displaced_by(*old).iter().any(|it| displaced.contains(it));
            displaced.contains(old) || Some(&drop.next_xid) == replaced_at || came_in_between
        })
    }

    /// Resolves a configured `name` whose column was renamed to another configured name.
    ///
    /// Suppose that `a` and `b` are configured, and a migration renames `b` to `c`, and `a` to `b`.
    /// Following the rename of `a` would bind both names to one column. So `a` resolves to the
    /// column `c` instead, provided that `former_columns` has the entry `c: a`.
    fn reassigned_column(
        &self,
        name: &str,
        current: &CurrentColumns,
        former_columns: &FormerColumns,
    ) -> Option<i16> {
        let number = self.uses.get(name)?;
        let previous_owner = self.uses.get(current.name_of(*number)?)?;
        let Some(successor) = current.name_of(*previous_owner) else {
            // The names were swapped, and then the column called `name` was dropped. Returning that
            // column makes `name` count as missing.
            return (self.latest_name(*previous_owner) == Some(name)).then_some(*previous_owner);
        };
        let is_declared = former_columns.get(successor)?.as_deref() == Some(name);
        is_declared.then_some(*previous_owner)
    }

    /// Records the columns that have displaced another column, by taking its name or by becoming
    /// the key, ID or payload.
    fn record_displacements(
        &mut self,
        previous: &Self,
        current: &CurrentColumns,
        used: &[UsedName],
    ) {
        let in_events: Vec<(&UsedName, i16)> = used
            .iter()
            .filter(|used| used.purpose.affects_events())
            .filter_map(|used| Some((used, *self.uses.get(&used.name)?)))
            .collect();
        // A column is *retired* if it still exists, and events have used it but use it no more.
        let is_retired = |old: &i16| {
            current.contains(*old)
                && previous.event_columns.contains_key(old)
                && in_events.iter().all(|(_, number)| number != old)
        };
        for &(used, number) in &in_events {
            // Switching to a column that the table has always had replaces nothing, unless
            // `former_columns` declares a replacement.
            let may_be_replacement =
                self.was_added(number) || self.former_columns.contains_key(&used.name);
            let is_newly_needed = (used.is_in_key || used.purpose.is_essential())
                && !previous.event_columns.contains_key(&number);
            let mut displaced: Vec<i16> = match previous.uses.get(&used.name) {
                Some(old) if *old != number => vec![*old],
                _ if is_newly_needed && may_be_replacement => {
                    previous.uses.values().copied().collect()
                }
                _ => continue,
            };
            displaced.retain(is_retired);
            if !displaced.is_empty() {
                self.displaced.insert(number, displaced);
                self.replaced_at.insert(number, current.next_xid);
            }
        }
    }

    /// Returns the columns that the column `number` has displaced. They may have been dropped
    /// since.
    fn displaced_by(&self, number: i16) -> &[i16] {
        self.displaced.get(&number).map_or_default(Vec::as_slice)
    }

    /// Records the columns that have taken over from another since the `previous` observation.
    fn record_replacements(&mut self, previous: &Self, current: &CurrentColumns) {
        for (name, number) in &self.uses {
            let declared =
                self.former_columns.get(name).and_then(|former| self.uses.get(former.as_ref()?));
            let mut replaced = Vec::from_iter(declared);
            // Assume that a newly used column replaces every older, dropped column that events used
            // until now. A dropped column with a `null` entry in `former_columns` has no
            // replacement.
            if !previous.uses.values().any(|it| it == number) {
                let needed = previous
                    .uses
                    .iter()
                    .filter(|(name, _)| !advice::accepts_null(&previous.former_columns, name));
                replaced.extend(
                    needed.map(|(_, older)| older).filter(|older| {
                        *older < number && previous.event_columns.contains_key(older)
                    }),
                );
            }
            let dropped_at = replaced
                .into_iter()
                .filter_map(|it| self.dropped.get(it))
                .map(|it| it.next_xid)
                .max();

            // A migration can also rename the old column aside, and add an empty one under its
            // name.
            let is_new_under_used_name =
                previous.uses.contains_key(name) && !previous.names.contains_key(number);
            if let Some(replaced_at) =
                dropped_at.or(is_new_under_used_name.then_some(current.next_xid))
            {
                // An entry of `former_columns` that was written for an earlier migration must not
                // backdate this replacement.
                let latest = self.replaced_at.entry(*number).or_default();
                *latest = replaced_at.max(*latest);
            }
        }
    }

    /// Whether the column was added after the history began.
    fn was_added(&self, number: i16) -> bool {
        self.last_original_number.is_some_and(|last| number > last)
    }

    /// Returns the column that `name` has meant so far. A name that has left the configuration no
    /// longer means a dropped column.
    fn previous_column(&self, name: &str, current: &CurrentColumns) -> Option<i16> {
        let former = self.former_uses.get(name).filter(|number| current.contains(**number));
        self.uses.get(name).or(former).copied()
    }

    /// Whether `name`, which now belongs to the column `new`, could still be meant for its previous
    /// column. Otherwise the new column is a plain replacement, as when a migration builds a
    /// `bigint` ID beside the old one and then gives it the old name.
    ///
    /// The name is ambiguous if the previous column still exists and one of these holds: events
    /// already use `new` for something else, two columns of one type have swapped names, or a fresh
    /// column has taken the name.
    ///
    /// A column is *fresh* if the relay has seen it under no other name. A replacement that was
    /// built and renamed between two observations looks fresh too. A fresh column therefore counts
    /// as a plain replacement if it is the ID, or if every row has been given a value for it.
    fn is_ambiguous(
        &self,
        name: &str,
        new: i16,
        current: &CurrentColumns,
        used: &[UsedName],
    ) -> bool {
        let Some(&old) = self.uses.get(name).filter(|old| **old != new) else { return false };
        let Some(name_of_old) = current.name_of(old) else { return false };

        let has_another_use = used.iter().any(|other| {
            other.purpose.affects_events() && self.uses.get(&other.name) == Some(&new)
        });
        let are_names_swapped =
            self.has_had_name(new, name_of_old) && current.type_of(old) == current.type_of(new);
        // If `old` already had another name at the last observation, the relay was following a
        // rename. A fresh column under the vacated name may then be unrelated, even if it is the ID
        // or has a value in every row.
        let was_following_rename = self.latest_name(old) != Some(name);
        let has_had_no_other_name = self.names.get(&new).is_none_or(|names| *names == [name]);
        let is_id = used.iter().any(|it| it.name == name && it.role == Some(Role::Id));
        let may_be_unrelated =
            was_following_rename || !(is_id || current.always_written.contains(&new));
        has_another_use || are_names_swapped || (has_had_no_other_name && may_be_unrelated)
    }

    fn has_had_name(&self, number: i16, name: &str) -> bool {
        self.names.get(&number).is_some_and(|names| names.iter().any(|it| it == name))
    }

    fn latest_name(&self, number: i16) -> Option<&str> {
        Some(self.names.get(&number)?.last()?)
    }

    /// Returns the column that this or an earlier configuration has meant by `name`.
    fn ever_used_column(&self, name: &str) -> Option<i16> {
        self.uses.get(name).or(self.former_uses.get(name)).copied()
    }

    /// Transfers the history to a table whose columns have other numbers, by matching the columns'
    /// latest names. With `is_restored`, a column that was renamed just before the dump is matched
    /// by the order of the columns, which a restore keeps.
    fn renumbered(&self, current: &CurrentColumns, is_restored: bool) -> Self {
        // This history knows only the current names of the columns, and no earlier ones.
        let mut blank = Self::default();
        blank.record_columns(current);
        let old_numbers: Vec<i16> =
            self.names.keys().copied().filter(|it| !self.dropped.contains_key(it)).collect();
        let old_names: Vec<&str> =
            old_numbers.iter().map(|it| self.latest_name(*it).unwrap_or_default()).collect();
        let candidates = numbering::candidates(&blank, current, &old_names);

        // A column without a counterpart gets a negative number.
        let mut new_numbers: BTreeMap<i16, i16> =
            self.names.keys().copied().zip(i16::MIN..).collect();
        for ((old, name), candidates) in old_numbers.iter().zip(old_names).zip(candidates) {
            if let [new] = candidates[..]
                && (is_restored || current.name_of(new) == Some(name))
            {
                new_numbers.insert(*old, new);
            }
        }

        let renumber = |old: &i16| new_numbers.get(old).copied().unwrap_or_default();
        let renumber_uses = |uses: &BTreeMap<String, i16>| {
            uses.iter().map(|(name, old)| (name.clone(), renumber(old))).collect()
        };

        Self {
            names: self.names.iter().map(|(old, names)| (renumber(old), names.clone())).collect(),
            dropped: BTreeMap::new(),
            last_original_number: None,

            event_columns: self
                .event_columns
                .iter()
                .map(|(old, type_oid)| (renumber(old), *type_oid))
                .collect(),
            uses: renumber_uses(&self.uses),
            former_uses: renumber_uses(&self.former_uses),
            // The stored transaction IDs may be another server's.
            replaced_at: self
                .replaced_at
                .keys()
                .map(|old| (renumber(old), current.next_xid))
                .collect(),
            displaced: self
                .displaced
                .iter()
                .map(|(number, displaced)| {
                    (renumber(number), displaced.iter().map(renumber).collect())
                })
                .collect(),
            initial_defaults: self
                .initial_defaults
                .iter()
                .map(|(old, default)| (renumber(old), default.clone()))
                .collect(),
            observed_defaults: self
                .observed_defaults
                .iter()
                .map(|(old, defaults)| (renumber(old), defaults.clone()))
                .collect(),
            former_columns: self.former_columns.clone(),
            confirmed: renumber_uses(&self.confirmed),
        }
    }

    /// Returns the initial history of another table of the same pattern. A tenant that is created
    /// after a rename only ever has the new name, while the configuration may still have the
    /// old one.
    pub(super) fn for_sibling(&self, sibling: &CurrentColumns) -> Self {
        let mut history = Self::default();
        for (name, number) in &self.uses {
            if sibling.number_of(name).is_none()
                && let Some(number) =
                    self.latest_name(*number).and_then(|latest| sibling.number_of(latest))
            {
                history.names.insert(number, vec![name.clone()]);
                history.uses.insert(name.clone(), number);
            }
        }
        history
    }
}
