//! Translates the stored state into SQL conditions on a table's rows, so that the sources,
//! retention and all commands agree on which rows are processed. Each of these conditions narrows
//! the one before it:
//!
//! | Method | Rows |
//! |---|---|
//! | [`State::row_filter_sql`] | Those that are events of this relay |
//! | [`State::selected_sql`] | Without those that a *selection*, such as `recover --where`, excludes from a backfill |
//! | [`State::unprocessed_sql`] | Without the processed ones |
//! | [`State::pending_sql`] | Without those that an unfinished read has settled |
//!
//! A read is a backfill or a round, which visits the tables in OID order. Its cursor is the last
//! settled sort key.
//!
//! If a table's entry has a `mark`, the table is polled by that status column, which then decides
//! which rows are processed.
//!
//! A column has *lost its name* if it was renamed or dropped after the [`Table`] was read from the
//! catalog.

use pgoutbox_postgres_client::{HasSqlState as _, SqlState};
use pgoutbox_postgres_replication::quote::text_array;
use pgoutbox_postgres_table::sql::Condition;
use pgoutbox_postgres_table::{OtherStatus, StatusColumn, Table};
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::failure::Failure;

use super::{
    BackfillCursor, BackfillExtent, BackfillPhase, InheritedProgress, RoundCursor, Selection,
    Source, State,
};

/// An SQL expression for a row's `ctid` as a number of 48 bits: the block number, followed by 16
/// bits for the offset.
const CTID_NUMBER_SQL: &str =
    "(((ctid::text::point)[0]::bigint << 16) + (ctid::text::point)[1]::bigint)";

impl State {
    /// Returns the status column by which the table is polled, if there is one and it still exists.
    pub fn polled_status_column(&self, table: &Table) -> Option<&StatusColumn> {
        self.entry(table.oid)?
            .mark
            .as_ref()
            .filter(|status_column| table.has_column(&status_column.column))
    }

    /// Returns the condition for the rows that are events of this relay.
    pub fn row_filter_sql(&self, table: &Table) -> Condition {
        self.current_filter(table).map_or_else(Condition::always, Condition::from_sql)
    }

    /// Returns the row filter in terms of the table's current column names.
    fn current_filter(&self, table: &Table) -> Option<String> {
        let Some(entry) = self.entry(table.oid) else { return table.filter.clone() };
        // The stored filter is used as it is in two cases: it is a shard's predicate, whose column
        // `entry.key` tracks, or it equals the table's current filter, which PostgreSQL updates
        // after a rename. Otherwise, `numbered` finds its columns by their numbers, and
        // `current_sql` inserts their current names.
        if entry.key.is_some() || entry.filter == table.filter {
            return entry.filter.clone();
        }
        Some(entry.numbered(&entry.filter_selection()?, table).current_sql(table))
    }

    /// Like [`State::row_filter_sql`], but true for every row if a column in the filter has lost
    /// its name. No index can serve this condition.
    fn possible_events_sql(&self, table: &Table) -> Condition {
        let Some(filter) = self.current_filter(table) else { return Condition::always() };
        Condition::from_sql(format!("({filter}) OR {}", table.has_lost_names_sql(&filter)))
    }

    /// Like [`State::row_filter_sql`], but false for every row if a column in the filter has lost
    /// its name. This keeps the relay from marking another relay's rows.
    pub fn certain_events_sql(&self, table: &Table) -> Condition {
        let Some(filter) = self.current_filter(table) else { return Condition::always() };
        Condition::from_sql(format!("({filter}) AND NOT {}", table.has_lost_names_sql(&filter)))
    }

    /// Returns the condition for the rows that the relay no longer needs. It is never NULL. It is
    /// false for every row if the table's name has come to refer to another table.
    pub fn processed_sql(&self, table: &Table) -> Condition {
        let is_processed = match self.polled_status_column(table) {
            Some(status_column) => {
                format!(
                    "({} OR {} IS NOT TRUE)",
                    status_column.is_marked_sql(),
                    self.possible_events_sql(table)
                )
            }
            None => format!("NOT {}", self.beyond_progress_sql(table)),
        };
        Condition::from_sql(format!("{} AND {is_processed}", table.has_same_oid_sql()))
    }

    /// Returns the condition for the leftovers whose status has since been reset to the `unsent`
    /// value. They count as processed, but were never sent. Returns `None` if no leftovers
    /// apply to the table.
    pub fn reset_rows_sql(&self, table: &Table) -> Option<String> {
        let entry = self.entry(table.oid).filter(|entry| entry.mark.is_none())?;
        let conditions = entry.leftovers.iter().filter_map(|it| it.reset_rows(table));
        conditions.reduce(|all, next| format!("({all} OR {next})"))
    }

    /// Whether [`State::reset_rows_sql`] is incomplete, because the leftovers have no usable
    /// record. A record can identify its rows by the order column or the creation time, and no
    /// longer applies if the table has lost that column. Until the leftovers are recorded, no row
    /// with the `unsent` status may be marked or deleted.
    pub fn lacks_leftovers(&self, table: &Table) -> bool {
        let Some(entry) = self.entry(table.oid).filter(|it| it.mark.is_none()) else {
            return false;
        };
        // Leftovers are possible only if the status column can have a third value, which
        // `OtherStatus::of` tests. A streaming relay must record them, because the slot
        // delivers only inserts, and so never sends a row that is updated to `unsent`.
        self.checkpoint.source == Source::Slot
            && OtherStatus::of(table).is_some()
            && (entry.leftovers.is_empty()
                || entry.leftovers.iter().any(|it| !it.applies_to(table)))
    }

    /// Returns the condition for the events that no selection has excluded.
    ///
    /// A column that has lost its name can make the condition miss rows. If those rows would never
    /// be read again, the condition raises an error instead; see [`Table::require_names_sql`].
    pub fn selected_sql(&self, table: &Table) -> Condition {
        let selected = self.unguarded_selected_sql(table);
        let has_selections = self.pin_of(table.oid).is_some_and(|pin| !pin.selections.is_empty());
        // Polling by a status column finds a row later if the filter has missed it.
        let may_skip_by_filter =
            self.polled_status_column(table).is_none() && self.current_filter(table).is_some();
        if !has_selections && !may_skip_by_filter {
            return selected;
        }
        let guard = table.require_names_sql(selected.as_str());
        Condition::from_sql(format!("{guard} AND {}", selected.without_parentheses()))
    }

    fn unguarded_selected_sql(&self, table: &Table) -> Condition {
        let events = self.row_filter_sql(table);
        let Some(entry) = self.entry(table.oid) else { return Condition::from_sql(events) };
        // A selection does not apply to the rows that were written after its `scope`, so those
        // pass. The newline ends any `--` comment in an operator's condition.
        let term = |selection: &Selection| {
            let condition = entry.numbered(selection, table).current_sql(table);
            match &selection.scope {
                Some(scope) => {
                    format!(" AND (({condition}\n) OR {})", scope.unprocessed_sql(table))
                }
                None => format!(" AND ({condition}\n)"),
            }
        };
        let selections = self.pin_of(table.oid).into_iter().flat_map(|pin| &pin.selections);
        let terms: String = selections.map(term).collect();
        Condition::from_sql(format!("{events}{terms}"))
    }

    /// Returns the condition for the selected events that are not processed.
    pub fn unprocessed_sql(&self, table: &Table) -> Condition {
        self.unprocessed_among_sql(table, &self.selected_sql(table))
    }

    /// Like [`State::unprocessed_sql`], for use within a new [`Selection`]. It omits the test that
    /// the columns still have their current names, which would fail after a later rename.
    pub fn storable_unprocessed_sql(&self, table: &Table) -> Condition {
        self.unprocessed_among_sql(table, &self.unguarded_selected_sql(table))
    }

    fn unprocessed_among_sql(&self, table: &Table, selected: &Condition) -> Condition {
        let is_unprocessed = self
            .polled_status_column(table)
            .map_or_else(|| self.beyond_progress_sql(table), StatusColumn::is_unmarked_sql);
        // Avoid nested parentheses, because operators get to see this text: `recover` stores it,
        // and error messages quote it.
        let unprocessed = format!("{is_unprocessed} AND {}", selected.without_parentheses());
        match self.processed_but_unmarked_sql(table) {
            Some(is_delivered) => {
                Condition::from_sql(format!("{unprocessed} AND NOT {is_delivered}"))
            }
            None => Condition::from_sql(unprocessed),
        }
    }

    /// Returns the condition for the rows that are processed but not marked, because they were
    /// locked when the relay began to poll by the status column. Returns `None` if there are
    /// none.
    pub fn processed_but_unmarked_sql(&self, table: &Table) -> Option<String> {
        let entry = self
            .entry(table.oid)
            .filter(|entry| entry.mark.is_some() && !entry.unmarked.is_empty())?;
        // `unmarked` has two values for each such row: a text that identifies it, such as its
        // unique key, and a hash of its event. The identity is tested first, so that the
        // server computes the expensive hash only for those rows.
        Some(format!(
            "({} = ANY ({}) AND {} = ANY ({}))",
            table.row_identity_sql(),
            text_array(entry.unmarked.iter().map(|(identity, _)| identity)),
            table.event_hash_sql(),
            text_array(entry.unmarked.iter().map(|(_, event_hash)| event_hash))
        ))
    }

    /// Returns the condition for the rows that a backfill sends. These are the unprocessed rows
    /// and, if `extent.repeats_keys` is set, all later rows of their keys, so that each key
    /// ends on its newest event.
    pub fn backfill_rows_sql(&self, table: &Table, extent: &BackfillExtent) -> String {
        let unprocessed = self.unprocessed_sql(table);
        if !extent.repeats_keys {
            return unprocessed.to_string();
        }
        // `hash` is an SQL expression for the hash of a row's ordering key. There is none if
        // evaluating it could raise an error.
        let (Some(order), Some((first, last)), Some(hash)) =
            (table.sort_key_sql(), extent.range, table.infallible_key_hash())
        else {
            return unprocessed.to_string();
        };

        // The subquery builds a JSON object that maps each key to the sort key of its first
        // unprocessed row. A processed row is sent if its own sort key is higher than that of
        // its key in this object. Because of the `OR`, the server does not run the subquery until
        // it meets a processed row.
        let key = format!("concat({hash})");
        format!(
            "({unprocessed} OR {} AND {order} > ((
                 SELECT jsonb_object_agg(key, first)
                 FROM (SELECT {key} AS key, min({order}) AS first FROM {}
                       WHERE {unprocessed} AND {order} BETWEEN {first} AND {last} GROUP BY 1) AS keys) ->> {key})::bigint)",
            self.selected_sql(table),
            table.name.sql()
        )
    }

    /// Returns the condition for the unprocessed events, without those that an unfinished round or
    /// backfill has settled.
    pub fn pending_sql(&self, table: &Table) -> Condition {
        let settled =
            self.settled_by_round_sql(table).or_else(|| self.settled_by_backfill_sql(table));
        // The cursors do not apply to a table that is polled by its status column, which alone says
        // what is left to send.
        match settled {
            Some(settled) if self.polled_status_column(table).is_none() => Condition::from_sql(
                format!("{} AND ({settled}) IS NOT TRUE", self.unprocessed_sql(table)),
            ),
            _ => self.unprocessed_sql(table),
        }
    }

    /// If `failure` is about an undefined column, adds a fix that quotes the table's stored SQL
    /// conditions, which may use it.
    pub fn with_undefined_column_fix(&self, oid: u32, failure: Failure) -> Failure {
        let Some(entry) = self.entry(oid) else { return failure };
        if !failure.is(SqlState::UNDEFINED_COLUMN) {
            return failure;
        }

        // The condition `true` uses no column, and so cannot be the cause.
        let selections = entry
            .pin
            .iter()
            .flat_map(|pin| &pin.selections)
            .filter(|selection| selection.condition != "true");
        let selection_fixes = selections.clone().map(|selection| {
            format!(
                "restore the columns of `{}` and their names until the backfill ends",
                selection.condition
            )
        });
        let filter_fix = entry.filter.iter().map(|filter| {
            format!("restore the columns of the stored row filter `{filter}`, or remove it with `{INIT} --prune`")
        });

        // If the error is about a column that a migration has replaced, the operator must confirm
        // the new column in `former_columns`.
        let message = failure.to_string();
        let filter = entry.filter_selection();
        let unconfirmed = selections.chain(&filter).find_map(|it| it.unconfirmed_name(&message));
        let confirmation = unconfirmed.map(|name| {
            // A JSON string is valid YAML for any name.
            let quoted = serde_json::Value::from(name.as_str());
            format!(
                "more than one column has been called `{name}`, so once the present one has the right values, \
                 add `former_columns: {{{quoted}: {quoted}}}` to the table's settings, and reload the relay \
                 (if that entry already exists, first remove it and reload)"
            )
        });
        let fix =
            selection_fixes.chain(filter_fix).chain(confirmation).collect::<Vec<_>>().join("; ");
        if fix.is_empty() { failure } else { failure.fix(fix) }
    }

    /// Returns a selection that excludes the rows that the table's backfill has settled, or `None`
    /// without a valid cursor by the sort column. The selection tests `tableoid`, so it also works
    /// on the parent if this table becomes a partition.
    pub(super) fn selection_after_cursor(&self, table: &Table) -> Option<Selection> {
        // The cursor is valid only if the table still has the sort column that its entry records.
        if !self.entry(table.oid)?.has_sort_column_of(table) {
            return None;
        }
        let cursor =
            self.backfill_cursor(table.oid).filter(|it| it.phase == BackfillPhase::Ordered)?;
        let condition = format!(
            "(tableoid = ANY (ARRAY{:?}::oid[]) AND {} <= {}) IS NOT TRUE",
            table.member_oids,
            table.sort_key_sql()?,
            cursor.after?
        );
        let scope = self.backfill_extent(table.oid)?.progress.clone();
        Some(Selection::new(table, condition, Some(scope)))
    }

    /// Returns the condition for the rows that the table's progress does not cover. It is never
    /// NULL.
    fn beyond_progress_sql(&self, table: &Table) -> String {
        let own = self.progress(table.oid).unprocessed_sql(table);
        // A partition that used to be a table of its own has its own progress, which the pin has
        // inherited.
        let case = |InheritedProgress { members, progress }: &InheritedProgress| {
            format!(
                "WHEN tableoid = ANY (ARRAY{members:?}::oid[]) THEN {} ",
                progress.unprocessed_sql(table)
            )
        };
        let inherited = self.pin_of(table.oid).into_iter().flat_map(|pin| &pin.inherited);
        let cases: String = inherited.map(case).collect();
        if cases.is_empty() { own } else { format!("(CASE {cases}ELSE {own} END)") }
    }

    /// Returns the condition for the rows that the unfinished round has settled, or `None` if it
    /// has not read this table.
    fn settled_by_round_sql(&self, table: &Table) -> Option<String> {
        let RoundCursor { to: snapshot, oid: cursor_oid, after } =
            self.checkpoint.round.as_ref()?;
        let (xid, _order_column) = table.xid_and_order_sql()?;
        let order = table.sort_key_sql()?;
        let is_visible = format!("pg_visible_in_snapshot({xid}, '{snapshot}')");
        match after {
            // The round is within this table. Of the rows that its snapshot sees, it has settled
            // those up to the sort key `after`.
            Some(after) if table.oid == *cursor_oid => {
                Some(format!("{is_visible} AND ({order} > {after}) IS NOT TRUE"))
            }
            _ => {
                // The round reads tables in OID order, so it has finished those up to the cursor,
                // but may have left out a pinned one.
                let is_complete = table.oid <= *cursor_oid && self.entry(table.oid)?.pin.is_none();
                is_complete.then_some(is_visible)
            }
        }
    }

    /// Returns the condition for the rows that the table's backfill has settled: its earlier
    /// phases, and this one up to the cursor.
    fn settled_by_backfill_sql(&self, table: &Table) -> Option<String> {
        let BackfillCursor { phase, after, by_time, .. } = self.backfill_cursor(table.oid)?;
        let extent = self.backfill_extent(table.oid)?;
        if let Some(cursor) = by_time {
            let time = table.order_time()?;
            let is_settled = format!("{} <= {}", time.key_sql(), cursor.key_for(time)?);
            return Some(format!("{} IS NULL AND {is_settled}", table.sort_key_sql()?));
        }

        let earlier_phases =
            [BackfillPhase::Stable, BackfillPhase::Recent].into_iter().take_while(|it| it != phase);
        let current = after.map(|after| {
            format!(
                "{} AND {} <= {after}",
                phase.rows_sql(table, extent),
                phase.sort_key_sql(table, extent)
            )
        });
        earlier_phases
            .map(|it| it.rows_sql(table, extent))
            .chain(current)
            .reduce(|all, next| format!("{all} OR {next}"))
    }
}

impl BackfillExtent {
    /// Returns an SQL condition for the rows within the extent. Rows without a sort key are in
    /// it if `has_unordered` is set.
    pub fn rows_sql(&self, table: &Table) -> String {
        let order = BackfillPhase::Ordered.sort_key_sql(table, self);
        let empty_range = (1, 0);
        let (first, last) = self.range.unwrap_or(empty_range);
        format!("coalesce({order} BETWEEN {first} AND {last}, {})", self.has_unordered)
    }
}

impl BackfillPhase {
    /// Returns an SQL condition for the rows that this phase of a backfill reads. The first two
    /// phases divide the rows without a sort key by whether their `xmin` precedes the
    /// extent's progress horizon.
    pub fn rows_sql(self, table: &Table, extent: &BackfillExtent) -> String {
        let order = table.sort_key_sql().unwrap_or("NULL".to_owned());
        match self {
            Self::Stable => {
                format!("{order} IS NULL AND NOT {}", extent.progress.past_horizon_sql())
            }
            Self::Recent => format!("{order} IS NULL AND {}", extent.progress.past_horizon_sql()),
            Self::Ordered => format!("{order} IS NOT NULL"),
        }
    }

    /// Returns the SQL expression by which this phase sorts its rows.
    pub fn sort_key_sql(self, table: &Table, extent: &BackfillExtent) -> String {
        match self {
            Self::Stable => CTID_NUMBER_SQL.to_owned(),
            Self::Recent => {
                // This sorts by `xmin` and then by `ctid`, which occupies the lower 48 bits. `xmin`
                // is measured as its distance from the horizon, so that a
                // wraparound of the transaction IDs does not disturb the order.
                format!(
                    "({}::numeric * {} + {CTID_NUMBER_SQL})",
                    extent.progress.xmin_distance_sql(),
                    1_u64 << 48
                )
            }
            Self::Ordered => table.sort_key_sql().unwrap_or("NULL::bigint".to_owned()),
        }
    }
}
