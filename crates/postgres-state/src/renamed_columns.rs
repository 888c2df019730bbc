//! Keeps a stored SQL condition, such as a row filter or that of `init --existing-where`, on the
//! columns for which it was written.
//!
//! A [`Selection`] stores the number (`attnum`) of each column that it names. An operator's SQL
//! cannot be rewritten without parsing it, so after a rename it is wrapped in a subquery that
//! supplies the original names. If the meaning is in doubt, the condition must fail, because a
//! wrong guess would exclude rows from a backfill. If it would not fail by itself, it is replaced
//! with a *placeholder*: the name of a column that does not exist, with a *note* in parentheses
//! that the server quotes in its error.

use std::collections::BTreeMap;

use pgoutbox_postgres_table::{Progress, Table, mentions};
use postgres_protocol::escape::escape_identifier;

use super::{Selection, TableEntry};

/// A number that no column has. It stands for a column that is gone or cannot be identified.
const UNKNOWN_COLUMN: i16 = 0;
/// How much of a name fits into a placeholder. PostgreSQL truncates identifiers to 63 bytes.
const MAX_PLACEHOLDER_NAME_BYTES: usize = 44;
/// The note in the placeholder for a column whose replacement the operator can confirm.
const NOTE_REPLACED: &str = "the original";

impl TableEntry {
    /// Returns the stored row filter with its column numbers.
    pub(super) fn filter_selection(&self) -> Option<Selection> {
        let condition = self.filter.clone()?;
        Some(Selection { condition, columns: self.filter_columns.clone(), scope: None })
    }

    /// Returns `selection`, one of this entry's conditions, with the number of each column that it
    /// names.
    ///
    /// Earlier releases stored no numbers and evaluated the condition by name, so a name means the
    /// column that had it when the entry's history was last updated. If another column has
    /// taken the name since, it maps to [`UNKNOWN_COLUMN`].
    pub(super) fn numbered(&self, selection: &Selection, table: &Table) -> Selection {
        let mut columns = selection.original_columns(table);
        if selection.columns.is_none() && !self.has_doubted_reused_names() {
            for (name, number) in &mut columns {
                // If two columns have swapped names, the condition may have been written for
                // either, so the history cannot decide.
                if let Some(recorded) = self.columns.column_called(name)
                    && !self.columns.was_name_exchanged(name)
                {
                    let has_moved = table.column_number(name).is_some_and(|it| it != recorded);
                    *number = if has_moved { UNKNOWN_COLUMN } else { recorded };
                }
            }
        }
        Selection { columns: Some(columns), ..selection.clone() }
    }

    /// Whether an earlier release stopped reading the table because a name in a condition had
    /// belonged to several columns. The pin's error shows that. If so, the entry's history cannot
    /// identify the original column: it may give the name to a replacement that is unconfirmed and
    /// still empty.
    fn has_doubted_reused_names(&self) -> bool {
        let error = self.pin.as_ref().and_then(|pin| pin.error.as_ref());
        error.is_some_and(|(message, _)| message.contains(NOTE_REPLACED))
    }

    /// Stores the column numbers of the conditions that lack them. This must precede any update of
    /// the entry's history.
    pub(super) fn number_conditions(&mut self, table: &Table) {
        let recorded = self.clone();
        if let Some(filter) = recorded.filter_selection() {
            self.filter_columns = recorded.numbered(&filter, table).columns;
        }
        let closed_pin = self.closed_gap.as_mut().map(|gap| &mut gap.pin);
        for selection in self.pin.iter_mut().chain(closed_pin).flat_map(|pin| &mut pin.selections) {
            *selection = recorded.numbered(selection, table);
        }
    }

    /// Finds the filter's columns in a restored table. A restore renumbers them, so only the
    /// table's history can identify them.
    pub(super) fn renumber_filter(&mut self, table: &Table) {
        // Discard the stored numbers first, because `original_columns` would return them.
        self.filter_columns = None;
        self.filter_columns = self.filter_selection().map(|filter| filter.original_columns(table));
    }

    /// Where a stored condition's column was dropped and has an accepted replacement, stores the
    /// replacement's number, so that the condition follows that column through later renames.
    pub(super) fn bind_replacements(&mut self, table: &Table) {
        if let Some(mut filter) = self.filter_selection() {
            filter.bind_replacements(table);
            self.filter_columns = filter.columns;
        }
        for selection in self.pin.iter_mut().flat_map(|pin| &mut pin.selections) {
            selection.bind_replacements(table);
        }
    }
}

impl Selection {
    /// Creates a selection whose `condition` uses the current column names of `table`.
    pub fn new(table: &Table, condition: String, scope: Option<Progress>) -> Self {
        Self { columns: Some(table.columns_mentioned_in(&condition)), condition, scope }
    }

    /// Transfers the selection from `member` to its parent `root`, whose columns have the same
    /// names but may have other numbers.
    pub(super) fn move_to_root(&mut self, member: &Table, root: &Table) {
        let mut columns = self.original_columns(member);
        for number in columns.values_mut() {
            let in_root = member.column_name(*number).and_then(|name| root.column_number(name));
            *number = in_root.unwrap_or(UNKNOWN_COLUMN);
        }
        self.columns = Some(columns);
    }

    fn bind_replacements(&mut self, table: &Table) {
        let original = self.original_columns(table);
        let mut columns = original.clone();
        for (name, number) in &mut columns {
            if table.column_name(*number).is_none() && self.accepts_replacement(table, name) {
                *number = table.column_number(name).unwrap_or(*number);
            }
        }
        if columns != original {
            self.columns = Some(columns);
        }
    }

    /// If the server's error `message` quotes the [`placeholder`] of a replaced column, returns
    /// that column's name, which the operator must confirm in `former_columns`.
    pub(super) fn unconfirmed_name(&self, message: &str) -> Option<String> {
        let names: Vec<String> = if let Some(columns) = &self.columns {
            columns.keys().cloned().collect()
        } else {
            // No column names are stored, so try each quoted identifier and each word of the
            // condition.
            let quoted = self.condition.split('"').skip(1).step_by(2).map(str::to_owned);
            let words = self.condition.split(|c: char| !c.is_alphanumeric() && c != '_');
            quoted.chain(words.map(str::to_ascii_lowercase)).collect()
        };
        names.into_iter().find(|name| mentions(message, &placeholder(name, NOTE_REPLACED)))
    }

    /// Returns the condition in terms of the table's current column names.
    pub(super) fn current_sql(&self, table: &Table) -> String {
        let condition = &self.condition;
        let has_own_subquery = may_query_own_table(condition, table);
        // The aliases below supply the former names. They do not apply within a subquery on the
        // table, or to a name that is qualified with the table.
        let may_bypass_aliases = has_own_subquery || mentions(condition, &table.name.table);

        let mut aliases = Vec::new();
        for (name, number) in self.original_columns(table) {
            let is_in_doubt = match table.column_name(number) {
                Some(current) if current == name => false,
                Some(current) => {
                    let current = escape_identifier(current);
                    aliases.push(format!("{current} AS {}", escape_identifier(&name)));
                    may_bypass_aliases
                }
                None => !self.accepts_replacement(table, &name),
            };
            if is_in_doubt && table.has_column(&name) {
                // The server would silently read the column that has taken the name. The
                // placeholder makes it report an undefined column instead.
                let note =
                    if table.column_name(number).is_some() { "renamed" } else { NOTE_REPLACED };
                return escape_identifier(&placeholder(&name, note));
            }
        }
        if aliases.is_empty() || has_own_subquery {
            return condition.clone();
        }
        // The newline ends any `--` comment in the condition.
        format!("(SELECT ({condition}\n) FROM (SELECT {}) AS former_names)", aliases.join(", "))
    }

    /// Whether the column that is now called `name` may stand in for a dropped one. The operator
    /// must confirm that, with two exceptions: the event ID's column, and a condition that only
    /// requires the order column not to be NULL, which suits any order column.
    fn accepts_replacement(&self, table: &Table, name: &str) -> bool {
        let confirmed = table.resolver.history().confirmed_column(name);
        let is_confirmed = confirmed.is_some() && confirmed == table.column_number(name);
        let selects_ordered_rows =
            table.order_sql().is_some_and(|order| self.condition == format!("{order} IS NOT NULL"));
        is_confirmed || name == table.id_column || selects_ordered_rows
    }

    /// Returns the column that each name meant. If no numbers are stored, the table's history
    /// identifies the names that only one column has ever had.
    fn original_columns(&self, table: &Table) -> BTreeMap<String, i16> {
        if let Some(columns) = &self.columns {
            return columns.clone();
        }
        let history = table.resolver.history();
        // Include the names of dropped columns, so that a column which takes one later needs
        // confirmation.
        let mentioned = history.all_names().filter(|name| mentions(&self.condition, name));
        let mut columns: BTreeMap<String, i16> =
            mentioned.map(|name| (name.to_owned(), UNKNOWN_COLUMN)).collect();
        for column in &table.shape.columns {
            let mut names = history.former_names(&column.name);
            names.push(&column.name);
            for name in names.into_iter().filter(|name| mentions(&self.condition, name)) {
                let number = match table.column_number(&column.name) {
                    Some(number) if !history.was_name_reused(name) => number,
                    _ => UNKNOWN_COLUMN,
                };
                columns.insert(name.to_owned(), number);
            }
        }
        columns
    }
}

/// Builds a placeholder, such as `status (renamed)`.
fn placeholder(name: &str, note: &str) -> String {
    let mut name = name.to_owned();
    while name.len() > MAX_PLACEHOLDER_NAME_BYTES {
        name.pop();
    }
    format!("{name} ({note})")
}

/// Whether the condition may have a subquery on the table, or on one of its partitions or children,
/// whose names are not known here. In such a subquery, a former name would silently refer to the
/// outer row.
fn may_query_own_table(condition: &str, table: &Table) -> bool {
    let has_subquery = mentions(condition, "select") && mentions(condition, "from");
    let has_children = table.member_oids.len() > 1;
    has_subquery && (has_children || mentions(condition, &table.name.table))
}
