//! Builds the shape of a row that may have been written under any earlier definition of its table.
//!
//! The row's columns get today's names, so that the rest of the relay can compare it with the
//! table. Each configured name is then *bound* to one of them. If that is not possible, the row
//! keeps its names, and its shape has a column hold. Only an optional column may be missing.
//!
//! A name's *recorded column* is the column number that the history stores for it, in `uses`. A
//! column's *successor* is the column that replaces it.

mod replaced_keys;
mod table_rows;

use std::sync::Arc;

use pgoutbox_config::{PostgresConfig, TableConfig};
use pgoutbox_outbox::{Binding, Column, ColumnBindings, Role, Shape};
use pgoutbox_primitives::failure::Failure;

pub use self::table_rows::EventColumn;
use super::advice::{self, ColumnProblem};
use super::used::{DETECTED_COLUMNS, Purpose, UsedName, used_names};
use super::{ColumnHistory, CurrentColumns, numbering};

/// Relates one table's configuration to its current and earlier columns.
#[derive(Debug)]
pub struct ColumnResolver {
    config: TableConfig,
    current: CurrentColumns,
    /// The column names that the configuration refers to.
    used: Vec<UsedName>,
    /// Whether the configuration includes the table through a pattern, so that other tables share
    /// its settings.
    matches_pattern: bool,
    /// Whether a route has `expand_payload`, which puts the configured name of the payload column
    /// into its messages.
    expands_payload: bool,
    /// The history, including the observation of `current`.
    history: Arc<ColumnHistory>,
}

/// A configured column that a row lacks.
#[derive(Clone, Copy)]
struct MissingColumn {
    purpose: Purpose,
    origin: Origin,
}

/// How a missing column came into the table.
#[derive(Clone, Copy)]
enum Origin {
    /// The table has never had the column.
    NeverExisted,
    /// The column with this number was added. It is unknown whether it replaces another.
    Added(i16),
    /// The table's column certainly replaces another. The number is that of the recorded column.
    Replacement(i16),
}

/// The columns of a row, with the numbers that each of them can have.
struct NumberedRow<'a> {
    names: Vec<&'a str>,
    /// For each of `names`, the column numbers that it can stand for.
    candidates: Vec<Vec<i16>>,
}

impl<'a> NumberedRow<'a> {
    fn index_of_name(&self, name: &str) -> Option<usize> {
        self.names.iter().position(|it| *it == name)
    }

    /// Returns the index of the column that certainly has this number.
    fn index_of_number(&self, number: i16) -> Option<usize> {
        self.candidates.iter().position(|candidates| *candidates == [number])
    }

    /// Returns the names of the columns that can have this number.
    fn possible_names(&self, number: i16) -> impl Iterator<Item = &'a str> {
        let columns = self.names.iter().zip(&self.candidates);
        columns.filter(move |(_, candidates)| candidates.contains(&number)).map(|(name, _)| *name)
    }
}

impl ColumnResolver {
    pub(crate) fn new(
        source: &PostgresConfig,
        config: TableConfig,
        current: CurrentColumns,
        previous: &ColumnHistory,
    ) -> Self {
        let shard_column =
            source.sharding.has_multiple_shards().then(|| source.sharding.hash_column(&config));
        let used = used_names(&config, &source.routes, shard_column, previous, &current);
        let history = Arc::new(previous.observe(&current, &used, &config.former_columns));
        let expands_payload =
            source.routes.iter().any(|route| route.message.converters.expand_payload.is_some());
        let matches_pattern = config.pattern.is_some()
            && source
                .tables
                .iter()
                .all(|it| it.schema != config.schema || it.table != config.table);
        Self { config, current, used, matches_pattern, expands_payload, history }
    }

    pub fn history(&self) -> &Arc<ColumnHistory> {
        &self.history
    }

    /// Returns `name` if a column has it today. Otherwise returns today's name of the column that
    /// `name` used to mean, or `name` itself if there is no such column.
    pub fn current_name<'a>(&'a self, name: &'a str) -> &'a str {
        let number = self.current.number_of(name).or_else(|| self.history.ever_used_column(name));
        number.and_then(|it| self.current.name_of(it)).unwrap_or(name)
    }

    /// Returns the payload's configured name, and the names that `former_columns` relates to it.
    pub fn payload_names(&self) -> impl Iterator<Item = &str> {
        let payload = self.used.iter().filter(|used| used.role == Some(Role::Payload));
        payload.flat_map(|used| self.related_names(&used.name))
    }

    /// Whether a migration since the `earlier` resolver was built affects a name that both
    /// resolvers use. That is so if another column has taken the name, if the name's column was
    /// renamed or dropped, or if an [absent](Self::absent_names) column was added.
    pub fn has_changed_since(&self, earlier: &Self) -> bool {
        let shares_history = |name: &String| self.history.uses.contains_key(name);
        let has_moved = |(name, number): (&String, &i16)| {
            self.current.name_of(*number) != earlier.current.name_of(*number)
                || self.current.number_of(name) != earlier.current.number_of(name)
        };
        let is_present = |name: &&str| self.current.number_of(name).is_some();
        earlier.history.uses.iter().filter(|(name, _)| shares_history(name)).any(has_moved)
            || (self.current.last_number != earlier.current.last_number
                && earlier.absent_names().iter().any(is_present))
    }

    /// Returns the names of the *absent* columns: those that the configuration requires, and that
    /// this table of a pattern has never had. They put the table under a column hold.
    pub fn absent_names(&self) -> Vec<&str> {
        let problems = self.current_problems().into_iter();
        let absent = problems.filter(|(_, problem)| problem.is_absent_column());
        absent.map(|(used, _)| used.name.as_str()).collect()
    }

    /// Whether the table is under a column hold, and [absent](Self::absent_names) columns are its
    /// only cause.
    pub fn is_held_only_for_absent_columns(&self) -> bool {
        let problems = self.current_problems();
        !problems.is_empty() && problems.iter().all(|(_, problem)| problem.is_absent_column())
    }

    /// Whether the ID or the payload is an [absent](Self::absent_names) column, so that no query
    /// can read events from the table.
    pub fn lacks_required_column(&self) -> bool {
        let mut problems = self.current_problems().into_iter();
        problems
            .any(|(used, problem)| used.purpose == Purpose::Required && problem.is_absent_column())
    }

    /// Whether the publication leaves out a column on which the table's events can depend.
    pub fn uses_unpublished_column(&self) -> bool {
        let in_events = self.used.iter().filter(|used| used.purpose != Purpose::Auxiliary);
        let mut numbers =
            in_events.filter_map(|used| self.current.number_of(self.current_name(&used.name)));
        numbers.any(|number| self.current.unpublished.contains(&number))
    }

    fn current_problems(&self) -> Vec<(&UsedName, ColumnProblem<'_>)> {
        let row = self.current_row();
        self.problems(&row, &self.bind_all(&row))
    }

    /// Whether this resolver is up to date for a row with these columns. The row must start with
    /// the table's current columns, in their order, but may lack those that the publication does
    /// not stream. Newly added columns may follow them.
    pub fn is_current_for(&self, columns: &[Column]) -> bool {
        let mut row = columns.iter().peekable();
        let has_all_columns = self.current.by_number.iter().all(|(number, column)| {
            row.next_if(|it| it.name == column.name).is_some()
                || self.current.unpublished.contains(number)
        });
        // An added column matters if it takes a name that has meant another column.
        has_all_columns && row.all(|added| self.history.ever_used_column(&added.name).is_none())
    }

    /// Returns the shape of the rows that are read from the table now.
    pub fn current_shape(&self) -> Shape {
        let columns: Vec<Column> = self.current.by_number.values().cloned().collect();
        let row = self.current_row();
        let bound = self.bind_all(&row);
        let hold = advice::hold(&self.config, &self.problems(&row, &bound));
        let names = self.aliases(&columns, &bound);
        // Rows that are read from the table need no list of the key columns that are being
        // replaced, because `check_table_rows` checks those columns.
        let replaced_keys = Vec::new();
        let bindings = ColumnBindings { names, hold, replaced_keys, ..ColumnBindings::default() };
        Shape::with_bindings(&self.config, columns, bindings)
    }

    /// Returns the shape of a streamed or parked row that was written with these columns.
    pub fn shape_of(&self, written: &[Column]) -> Shape {
        let names: Vec<&str> = written.iter().map(|column| column.name.as_str()).collect();
        let row = NumberedRow {
            candidates: numbering::candidates(&self.history, &self.current, &names),
            names,
        };
        let bound = self.bind_all(&row);
        let hold = advice::hold(&self.config, &self.problems(&row, &bound));

        let mut columns = written.to_vec();
        if hold.is_none() {
            for (column, name) in columns.iter_mut().zip(self.todays_names(&row, &bound)) {
                column.name = name;
            }
        }
        let names = self.aliases(&columns, &bound);
        let replaced_keys = self.replaced_keys(&row);
        let bindings = ColumnBindings { names, hold, replaced_keys, ..ColumnBindings::default() };
        Shape::with_bindings(&self.config, columns, bindings)
    }

    /// Returns a warning for each name that the configuration should update or confirm.
    pub fn outdated_names(&self) -> Vec<Failure> {
        let mut warnings = Vec::new();
        for used in &self.used {
            let name = used.name.as_str();
            let new_name = self.current_name(name);
            let is_still_default = used.role.is_some_and(|role| {
                !self.config.columns.contains_key(role.name())
                    && role.default_columns().contains(&new_name)
            });
            // The relay finds the `DETECTED_COLUMNS` by fixed names that no setting can change, and
            // an `Alternative` name is only in `former_columns`, which has old names on purpose.
            let needs_no_update = used.purpose == Purpose::Alternative
                || (used.purpose == Purpose::Auxiliary && DETECTED_COLUMNS.contains(&name));
            let would_change_messages = self.expands_payload && used.role == Some(Role::Payload);
            if new_name != name && !is_still_default && !needs_no_update && !would_change_messages {
                warnings.push(advice::outdated_name(&self.config, used, new_name));
            }
            if let Some(other_name) = self.unconfirmed_displacement(used) {
                warnings.push(advice::displaced_column(&self.config, name, other_name));
            }
        }
        warnings
    }

    /// Returns today's name of the column that lost a configured name to a replacement, unless
    /// `former_columns` has an entry for that.
    fn unconfirmed_displacement(&self, used: &UsedName) -> Option<&str> {
        if !used.purpose.affects_events() || self.config.former_columns.contains_key(&used.name) {
            return None;
        }
        let displaced = self.history.displaced_by(self.current.number_of(&used.name)?);
        let old = displaced.iter().find(|old| self.history.has_had_name(**old, &used.name))?;
        self.current.name_of(*old)
    }

    /// Returns the known defaults of the column, past and present, other than NULL. A row has one
    /// of them if it was written without a value for the column.
    fn known_defaults(&self, number: i16) -> Vec<&str> {
        let initial =
            self.current.fast_defaults.get(&number).or(self.history.initial_defaults.get(&number));
        let current = self.current.constant_defaults.get(&number);
        let observed = self.history.observed_defaults.get(&number).into_iter().flatten();
        initial.into_iter().chain(current).chain(observed).map(String::as_str).collect()
    }

    fn current_row(&self) -> NumberedRow<'_> {
        NumberedRow {
            names: self.current.by_number.values().map(|column| column.name.as_str()).collect(),
            candidates: self.current.by_number.keys().map(|number| vec![*number]).collect(),
        }
    }

    /// Returns the binding of each name in `self.used`, or `None` where the row has no value for
    /// it.
    fn bind_all(&self, row: &NumberedRow<'_>) -> Vec<Option<Binding>> {
        let bind = |used: &UsedName| match self.find(row, used) {
            Some(index) => Some(Binding::Column(index)),
            None if used.purpose == Purpose::Required => None,
            None => advice::accepts_null(&self.config.former_columns, &used.name)
                .then_some(Binding::Null),
        };
        self.used.iter().map(bind).collect()
    }

    /// Returns the index of the row's column for a configured name. It tries, in this order:
    ///
    /// 1. the recorded column, if the row has it under the configured name or, after a rename,
    ///    under today's name;
    /// 2. a column with the name of a predecessor in `former_columns`;
    /// 3. the recorded column of the name, of a predecessor or of a successor, under any name;
    /// 4. a role's default names.
    fn find(&self, row: &NumberedRow<'_>, used: &UsedName) -> Option<usize> {
        let name = used.name.as_str();
        let former_columns = &self.config.former_columns;
        if let Some(number) = self.history.uses.get(name) {
            // The column has its configured name in this row. If it has been renamed since, today's
            // name is as good.
            let is_renamed = self.current.number_of(name).is_none();
            let is_expected = |it: &&str| {
                *it == name || (is_renamed && self.current.name_of(*number) == Some(it))
            };
            if let Some(found) = row.possible_names(*number).find(is_expected) {
                return row.index_of_name(found);
            }
        }

        let mut predecessors = advice::chain(former_columns, name).skip(1);
        predecessors
            .find_map(|it| row.index_of_name(it))
            .or_else(|| self.related_names(name).find_map(|it| self.follow(row, it)))
            .or_else(|| self.find_among_related_columns(row, name))
            .or_else(|| self.find_by_default_name(row, used))
    }

    /// Returns `name`, its predecessors in `former_columns`, and its successors there. The setting
    /// applies in both directions, so that it works before and after the configuration gets the
    /// new name.
    fn related_names<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let former_columns = &self.config.former_columns;
        let successors = former_columns
            .keys()
            .map(String::as_str)
            .filter(move |it| advice::chain(former_columns, it).any(|old| old == name));
        advice::chain(former_columns, name).chain(successors)
    }

    /// Finds a column whose number is uncertain, but that is either the column for `name` or a
    /// predecessor or successor of it.
    fn find_among_related_columns(&self, row: &NumberedRow<'_>, name: &str) -> Option<usize> {
        let related: Vec<i16> =
            self.related_names(name).filter_map(|it| self.history.ever_used_column(it)).collect();
        row.candidates.iter().position(|numbers| {
            !numbers.is_empty() && numbers.iter().all(|it| related.contains(it))
        })
    }

    /// Finds a role under a default name, such as `type` in a row from before `event_type` was
    /// added. The relay must have used `type` at some time, unless the row is older than the
    /// history.
    fn find_by_default_name(&self, row: &NumberedRow<'_>, used: &UsedName) -> Option<usize> {
        let number = *self.history.uses.get(&used.name)?;
        let predates_column =
            self.current.contains(number) && row.possible_names(number).next().is_none();
        if !predates_column {
            return None;
        }
        let precedes_history = !self.history.was_added(number);
        let default_names = used.role?.default_columns().into_iter();
        default_names
            .filter(|it| precedes_history || self.history.former_uses.contains_key(*it))
            .find_map(|it| self.follow(row, it))
    }

    /// Returns the index of the row's column for `name`, according to the history alone.
    ///
    /// The column that had the name when the row was written wins. Suppose a migration adds
    /// `big_id`, later drops `id`, and renames `big_id` to `id`. Rows that have both columns use
    /// the old `id`. However, if `big_id` was itself configured, it already had the value, and
    /// wins.
    fn follow(&self, row: &NumberedRow<'_>, name: &str) -> Option<usize> {
        let by_name = row.index_of_name(name);
        let Some(number) = self.history.ever_used_column(name) else { return by_name };
        // A row from before a rename has the value under the name that was configured then, even if
        // a swap has moved that name since.
        let by_name = by_name.or_else(|| {
            row.names.iter().position(|it| self.history.ever_used_column(it) == Some(number))
        });
        let by_number = row.index_of_number(number);
        // This is the case of `big_id` above: the row has the column under a name that was
        // configured.
        let was_in_use =
            row.possible_names(number).any(|it| self.history.ever_used_column(it) == Some(number));
        if was_in_use { by_number.or(by_name) } else { by_name.or(by_number) }
    }

    /// Returns the reasons to hold the row. `bound` is the result of [`Self::bind_all`].
    fn problems<'a>(
        &'a self,
        row: &NumberedRow<'a>,
        bound: &[Option<Binding>],
    ) -> Vec<(&'a UsedName, ColumnProblem<'a>)> {
        // These are the columns that a problem has already proposed as a predecessor or successor,
        // so that none is proposed twice.
        let mut proposed = Vec::new();

        // The names are visited in the order of their columns, so that several replaced columns are
        // paired up in order.
        let mut in_event: Vec<_> =
            self.used.iter().zip(bound).filter(|(used, _)| used.purpose.affects_events()).collect();
        in_event.sort_by_key(|(used, _)| self.history.uses.get(&used.name));

        let mut problems = Vec::new();
        for (used, binding) in in_event {
            let mut related = self.related_names(&used.name);
            let Some(&number) = related.find_map(|it| self.history.uses.get(it)) else {
                if binding.is_none() {
                    problems.extend(
                        self.unknown_name_problem(row, bound, used).map(|problem| (used, problem)),
                    );
                }
                continue;
            };
            // An essential column is one for which every row needs a value: the ID, the payload or
            // a part of the ordering key.
            let is_essential = used.purpose.is_essential();
            if let Some(other_name) = self.competing_name(row, &used.name, number) {
                let swapped_with = self.swapped_name(&used.name, number);
                problems.push((used, ColumnProblem::Ambiguous { other_name, swapped_with }));
            } else if binding.is_some() {
                continue;
            } else if self.find(&self.current_row(), used).is_some() {
                // The table has a column for this name, but this row does not.
                let is_replaced = !self.current.contains(number)
                    || self.history.replaced_at.contains_key(&number)
                    || self.config.former_columns.contains_key(&used.name);
                let origin =
                    if is_replaced { Origin::Replacement(number) } else { Origin::Added(number) };
                let missing = MissingColumn { purpose: used.purpose, origin };
                let mut candidates = row
                    .possible_names(number)
                    .chain(self.possible_predecessors(row, bound, missing));
                let predecessor = candidates.find(|it| !proposed.contains(it));
                proposed.extend(predecessor);
                if predecessor.is_some() || is_essential {
                    problems.push((used, ColumnProblem::NotInRow { predecessor }));
                }
            } else if !used.is_optional() {
                let successor = self
                    .possible_successors(number, is_essential || used.is_in_key)
                    .find(|it| !proposed.contains(it));
                proposed.extend(successor);
                problems.push((used, ColumnProblem::Dropped { successor }));
            }
        }
        problems
    }

    /// Handles a name that has never had a column in this table. That is usually an optional
    /// header, or a typo that prevents the start. However, a relay can run while one table of a
    /// pattern lacks its ID, its payload, or a column that the key or a route needs. That table's
    /// events must not be sent without it.
    fn unknown_name_problem<'a>(
        &self,
        row: &NumberedRow<'a>,
        bound: &[Option<Binding>],
        used: &UsedName,
    ) -> Option<ColumnProblem<'a>> {
        // If a row lacks the column that is configured for a role, routing falls back to a column
        // that is named like the role.
        let has_fallback = used.role.is_some_and(|role| row.index_of_name(role.name()).is_some());
        let is_needed = match used.purpose {
            Purpose::Required => true,
            Purpose::OrderingKey => !has_fallback,
            Purpose::Content => used.is_named && !has_fallback,
            Purpose::Auxiliary | Purpose::Alternative => false,
        };
        if !self.matches_pattern || !is_needed {
            return None;
        }
        let missing = MissingColumn { purpose: used.purpose, origin: Origin::NeverExisted };
        let predecessors = self.possible_predecessors(row, bound, missing);
        Some(ColumnProblem::Unknown { predecessor: predecessors.first().copied() })
    }

    /// Guesses which of the row's columns the `missing` one has replaced, with those of its type
    /// first. If there is a guess, the row is held. A column qualifies if events once used it, no
    /// longer do, and it has been dropped. There are two exceptions:
    ///
    /// - If every row needs the value, as for the key, the old column may still exist, because NULL
    ///   is rarely the right answer.
    /// - If the `missing` column is a replacement, a dropped column qualifies even if events never
    ///   used it, because it may have been an intermediate step.
    fn possible_predecessors<'a>(
        &self,
        row: &NumberedRow<'a>,
        bound: &[Option<Binding>],
        missing: MissingColumn,
    ) -> Vec<&'a str> {
        let type_in_events = |number: &i16| self.history.event_columns.get(number);
        let wanted_type = match missing.origin {
            Origin::NeverExisted => None,
            Origin::Added(number) | Origin::Replacement(number) => type_in_events(&number),
        };
        let qualifies = |candidate: &i16| {
            let was_used = type_in_events(candidate).is_some();
            if self.current.contains(*candidate) {
                was_used && missing.purpose.is_essential()
            } else {
                was_used || matches!(missing.origin, Origin::Replacement(_))
            }
        };
        let mut found = Vec::new();
        for (index, (name, numbers)) in row.names.iter().zip(&row.candidates).enumerate() {
            if !bound.contains(&Some(Binding::Column(index))) && numbers.iter().any(qualifies) {
                let has_other_type = numbers.iter().all(|it| type_in_events(it) != wanted_type);
                let was_never_used = numbers.iter().all(|it| type_in_events(it).is_none());
                // Of the unused columns, the last one is the most likely intermediate step.
                let position = if was_never_used { usize::MAX - index } else { index };
                found.push((has_other_type, position, *name));
            }
        }
        found.sort_unstable();
        found.into_iter().map(|(.., name)| name).collect()
    }

    /// Returns the unused columns that may have replaced the `dropped` one, with those of its type
    /// first. They were added along with the drop or later. With `is_essential`, the columns that
    /// were added before the drop qualify too.
    fn possible_successors(&self, dropped: i16, is_essential: bool) -> impl Iterator<Item = &str> {
        let numbers = || self.current.by_number.keys().copied();
        let drop = self.history.dropped.get(&dropped);
        let added_with_drop =
            numbers().filter(|number| drop.is_some_and(|drop| *number > drop.last_number));
        let added_earlier =
            numbers().rev().filter(|number| is_essential && self.history.was_added(*number));

        let mut found: Vec<i16> = added_with_drop.chain(added_earlier).collect();
        found.retain(|number| !self.history.uses.values().any(|it| it == number));
        found.sort_by_key(|number| {
            self.current.type_of(*number) != self.history.event_columns.get(&dropped).copied()
        });
        found.into_iter().filter_map(|number| self.current.name_of(number))
    }

    /// Returns the configured name that seems to have been swapped with the ambiguous `name`, and
    /// that no column has today. `old` is the recorded column of `name`.
    ///
    /// Suppose `a` and `b` are swapped, and `b` is then renamed to `c`. The result for `a` is `b`.
    /// The fix must cover `b` too, or both names would be bound to today's `a`.
    fn swapped_name(&self, name: &str, old: i16) -> Option<&str> {
        let new = self.current.number_of(name).filter(|new| *new != old)?;
        let other = self.used.iter().find(|other| {
            other.purpose.affects_events()
                && self.history.uses.get(&other.name) == Some(&new)
                && self.current.number_of(&other.name).is_none()
        })?;
        let may_be_swap = self.history.has_had_name(old, &other.name)
            || self.current.type_of(old) == self.current.type_of(new);
        // The fix adds `c: b` to `former_columns`. That is impossible if `c` is recorded for
        // another column, because `c` is then ambiguous too, and needs the entry for itself.
        let is_free = self.history.uses.get(self.current.name_of(old)?).is_none_or(|it| *it == old);
        (may_be_swap && is_free).then_some(other.name.as_str())
    }

    /// If `name` could mean either its recorded column `number` or another column, returns the
    /// other name that column `number` has or had.
    fn competing_name<'a>(
        &'a self,
        row: &NumberedRow<'a>,
        name: &str,
        number: i16,
    ) -> Option<&'a str> {
        if self.current.number_of(name)? != number {
            return self.current.name_of(number);
        }

        // A swap may have been made and reverted while the relay was down. The history lacks it,
        // but a row from that time has two names transposed. That proves nothing if the table has
        // children, whose columns can be in another order.
        let is_decided = self.config.former_columns.contains_key(name);
        if is_decided
            || self.current.has_children
            || row.names.len() != self.current.by_number.len()
        {
            return None;
        }
        let (_, name_in_row) =
            self.current.by_number.keys().zip(&row.names).find(|(it, _)| **it == number)?;
        let other = self.current.number_of(name_in_row).filter(|other| *other != number)?;
        let today = self.current_row();
        let has_same_names = row.names.iter().all(|it| today.names.contains(it));
        let is_transposed =
            has_same_names && today.index_of_number(other) == row.index_of_name(name);
        // Dropping a column and adding it again can also transpose two names, but puts one of them
        // after a dropped column.
        let may_be_replacement = (1..number.max(other)).any(|it| !self.current.contains(it));
        let is_unseen_swap =
            is_transposed && !may_be_replacement && !self.history.has_had_name(other, name);
        (is_unseen_swap && self.current.type_of(other) == self.current.type_of(number))
            .then_some(*name_in_row)
    }

    /// Returns distinct names for the row's columns. A column that is bound to a configured name
    /// gets the name of the table's current column for it. Any other column gets its own current
    /// name if that is still free, or else keeps its name in the row. If that is taken too, the
    /// column is named `former <name>`.
    fn todays_names(&self, row: &NumberedRow<'_>, bound: &[Option<Binding>]) -> Vec<String> {
        let today = self.current_row();
        let by_use = self.used.iter().zip(bound).filter_map(|(used, binding)| {
            Some(((*binding)?.column_index()?, *today.names.get(self.find(&today, used)?)?))
        });
        let by_number = self.current.by_number.iter().filter_map(|(number, column)| {
            Some((row.index_of_number(*number)?, column.name.as_str()))
        });
        let unchanged = row.names.iter().copied().enumerate();

        let mut names: Vec<Option<&str>> = vec![None; row.names.len()];
        for (index, name) in by_use.chain(by_number).chain(unchanged) {
            if !names.contains(&Some(name))
                && let Some(unnamed @ None) = names.get_mut(index)
            {
                *unnamed = Some(name);
            }
        }
        let names = names.into_iter().zip(&row.names);
        names
            .map(|(name, written)| name.map_or_else(|| format!("former {written}"), str::to_owned))
            .collect()
    }

    /// Returns the bindings that a lookup by name in `columns` would not find.
    fn aliases(&self, columns: &[Column], bound: &[Option<Binding>]) -> Vec<(String, Binding)> {
        let mut aliases = Vec::new();
        for (used, binding) in self.used.iter().zip(bound) {
            let by_name =
                columns.iter().position(|column| column.name == used.name).map(Binding::Column);
            if let Some(binding) = *binding
                && by_name != Some(binding)
                && used.purpose != Purpose::Alternative
            {
                aliases.push((used.name.clone(), binding));
            }
        }
        aliases
    }
}
