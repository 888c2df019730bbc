//! The state as SQL conditions on a table's rows.

use super::{BackfillCursor, Inherited, Phase, RoundCursor, Selection, Source, State, Target};
use crate::postgres::client::{HasSqlState as _, SqlState};
use crate::postgres::replication::quote::text_array;
use crate::postgres::table::sql::Condition;
use crate::postgres::table::{Mark, OtherStatus, Table};
use crate::primitives::advice::INIT;
use crate::primitives::failure::Failure;

/// A row's physical location as a number of 48 bits.
const LOCATION: &str = "(((ctid::text::point)[0]::bigint << 16) + (ctid::text::point)[1]::bigint)";

impl State {
    /// The status column that defines the table's progress, if it still exists.
    pub fn mark(&self, table: &Table) -> Option<&Mark> {
        self.entry(table.oid)?.mark.as_ref().filter(|mark| table.has_column(&mark.column))
    }

    /// Rows that are events of this relay.
    pub fn events(&self, table: &Table) -> Condition {
        let filter = self.entry(table.oid).map_or(&table.filter, |entry| &entry.filter);
        filter.as_ref().map_or_else(Condition::always, Condition::from_sql)
    }

    /// Rows that the relay no longer needs. Never NULL.
    pub fn published(&self, table: &Table) -> Condition {
        let is_published = match self.mark(table) {
            Some(mark) => format!("({} OR {} IS NOT TRUE)", mark.is_sent(), self.events(table)),
            None => format!("NOT {}", self.unpublished(table)),
        };
        Condition::from_sql(format!("{} AND {is_published}", table.is_same()))
    }

    /// Rows that count as published, but were set to `unsent` after another status had kept them from being sent.
    pub fn reset_rows(&self, table: &Table) -> Option<String> {
        let entry = self.entry(table.oid).filter(|entry| entry.mark.is_none())?;
        let each = entry.leftovers.iter().filter_map(|it| it.reset_rows(table));
        each.reduce(|all, next| format!("({all} OR {next})"))
    }

    /// Whether [`State::reset_rows`] is incomplete, because the rows with another status are not recorded. Until they are,
    /// no unsent row may be marked or deleted.
    pub fn lacks_leftovers(&self, table: &Table) -> bool {
        let Some(entry) = self.entry(table.oid).filter(|it| it.mark.is_none()) else {
            return false;
        };
        self.checkpoint.source == Source::Slot
            && OtherStatus::of(table).is_some()
            && (entry.leftovers.is_empty()
                || entry.leftovers.iter().any(|it| !it.applies_to(table)))
    }

    /// Events that no operator has excluded.
    pub fn selected(&self, table: &Table) -> Condition {
        let term = |Selection { condition, scope }: &Selection| match scope {
            Some(scope) => format!(" AND (({condition}\n) OR {})", scope.unpublished(table)),
            None => format!(" AND ({condition}\n)"),
        };
        let selections = self.pin_of(table.oid).into_iter().flat_map(|pin| &pin.selections);
        let terms: String = selections.map(term).collect();
        Condition::from_sql(format!("{}{terms}", self.events(table)))
    }

    /// Selected events that are not published.
    pub fn unsent(&self, table: &Table) -> Condition {
        let is_unsent = self.mark(table).map_or_else(|| self.unpublished(table), Mark::is_unsent);
        // `recover` stores this text and messages quote it, so it is one flat conjunction.
        let selected = self.selected(table);
        let unsent = format!("{is_unsent} AND {}", selected.without_parentheses());
        match self.unmarked(table) {
            Some(is_delivered) => Condition::from_sql(format!("{unsent} AND NOT {is_delivered}")),
            None => Condition::from_sql(unsent),
        }
    }

    /// The rows of [`Entry::unmarked`](super::Entry::unmarked), if there are any.
    pub fn unmarked(&self, table: &Table) -> Option<String> {
        let entry =
            self.entry(table.oid).filter(|it| it.mark.is_some() && !it.unmarked.is_empty())?;
        // The identity comes first, so that the server hashes no other row's payload.
        Some(format!(
            "({} = ANY ({}) AND {} = ANY ({}))",
            table.identity(),
            text_array(entry.unmarked.iter().map(|it| &it.0)),
            table.event_hash(),
            text_array(entry.unmarked.iter().map(|it| &it.1))
        ))
    }

    /// The unsent rows and, if the target says so, the later rows of their keys. The server evaluates the subquery only for a
    /// page that meets a published row.
    pub fn to_backfill(&self, table: &Table, target: &Target) -> String {
        let unsent = self.unsent(table);
        let (true, Some(order), Some((first, last)), Some(hash)) =
            (target.repeats_keys, table.order_sql(), target.range, table.infallible_key_hash())
        else {
            return unsent.to_string();
        };
        let key = format!("concat({hash})");
        format!(
            "({unsent} OR {} AND {order} > ((
                 SELECT jsonb_object_agg(key, first)
                 FROM (SELECT {key} AS key, min({order}) AS first FROM {}
                       WHERE {unsent} AND {order} BETWEEN {first} AND {last} GROUP BY 1) AS keys) ->> {key})::bigint)",
            self.selected(table),
            table.name.sql()
        )
    }

    /// The same, without the rows that a round or backfill in progress has settled.
    pub fn pending(&self, table: &Table) -> Condition {
        let passed = self.passed_by_round(table).or_else(|| self.passed_by_backfill(table));
        match passed.filter(|_| self.mark(table).is_none()) {
            Some(passed) => {
                Condition::from_sql(format!("{} AND ({passed}) IS NOT TRUE", self.unsent(table)))
            }
            None => self.unsent(table),
        }
    }

    /// Names the stored conditions if `failure` is about an undefined column.
    pub fn with_condition_fix(&self, oid: u32, failure: Failure) -> Failure {
        let Some(entry) = self.entry(oid).filter(|_| failure.is(SqlState::UNDEFINED_COLUMN)) else {
            return failure;
        };
        let selections =
            entry.pin.iter().flat_map(|pin| &pin.selections).filter(|it| it.condition != "true");
        let selections = selections
            .map(|it| format!("restore the columns of `{}` until the backfill ends", it.condition));
        let filter = entry.filter.iter().map(|it| format!("restore the columns of the stored row filter `{it}`, or remove it with `{INIT} --prune`"));
        let fix = selections.chain(filter).collect::<Vec<_>>().join("; ");
        if fix.is_empty() { failure } else { failure.fix(fix) }
    }

    /// Excludes the rows that the table's backfill has settled, in a form that also holds for the table's root.
    pub(super) fn after_cursor(&self, table: &Table) -> Option<Selection> {
        let entry = self.entry(table.oid).filter(|it| it.order == table.order_number())?;
        let cursor = self.checkpoint.backfill.as_ref();
        let cursor = cursor.filter(|it| it.oid == table.oid && it.phase == Phase::Ordered)?;
        let condition = format!(
            "(tableoid = ANY (ARRAY{:?}::oid[]) AND {} <= {}) IS NOT TRUE",
            table.members,
            table.order_sql()?,
            cursor.after?
        );
        Some(Selection {
            condition,
            scope: Some(entry.pin.as_ref()?.target.as_ref()?.progress.clone()),
        })
    }

    /// Rows that the table's progress does not cover. Never NULL.
    fn unpublished(&self, table: &Table) -> String {
        let own = self.progress(table.oid).unpublished(table);
        let case = |Inherited { members, progress }: &Inherited| {
            format!(
                "WHEN tableoid = ANY (ARRAY{members:?}::oid[]) THEN {} ",
                progress.unpublished(table)
            )
        };
        let inherited = self.pin_of(table.oid).into_iter().flat_map(|pin| &pin.inherited);
        let cases: String = inherited.map(case).collect();
        if cases.is_empty() { own } else { format!("(CASE {cases}ELSE {own} END)") }
    }

    fn passed_by_round(&self, table: &Table) -> Option<String> {
        let RoundCursor { to, oid, after } = self.checkpoint.round.as_ref()?;
        let (xid, order) = table.transaction_columns()?;
        let is_visible = format!("pg_visible_in_snapshot({xid}, '{to}')");
        match after {
            Some(after) if table.oid == *oid => {
                Some(format!("{is_visible} AND ({order} > {after}) IS NOT TRUE"))
            }
            _ => (table.oid <= *oid && self.entry(table.oid)?.pin.is_none()).then_some(is_visible),
        }
    }

    fn passed_by_backfill(&self, table: &Table) -> Option<String> {
        let BackfillCursor { phase, after, .. } =
            self.checkpoint.backfill.as_ref().filter(|it| it.oid == table.oid)?;
        let target = self.pin_of(table.oid)?.target.as_ref()?;
        let earlier = [Phase::Stable, Phase::Recent].into_iter().take_while(|it| it != phase);
        let current = after.map(|after| {
            format!("{} AND {} <= {after}", phase.rows(table, target), phase.key(table, target))
        });
        earlier
            .map(|it| it.rows(table, target))
            .chain(current)
            .reduce(|all, next| format!("{all} OR {next}"))
    }
}

impl Target {
    /// An SQL condition for the rows that the backfill reads.
    pub fn rows(&self, table: &Table) -> String {
        let order = Phase::Ordered.key(table, self);
        let (first, last) = self.range.unwrap_or((1, 0));
        format!("coalesce({order} BETWEEN {first} AND {last}, {})", self.has_unordered)
    }
}

impl Phase {
    /// An SQL condition for the phase's rows.
    pub fn rows(self, table: &Table, target: &Target) -> String {
        let order = table.order_sql().unwrap_or("NULL".to_owned());
        match self {
            Self::Stable => format!("{order} IS NULL AND NOT {}", target.progress.is_recent()),
            Self::Recent => format!("{order} IS NULL AND {}", target.progress.is_recent()),
            Self::Ordered => format!("{order} IS NOT NULL"),
        }
    }

    /// Their sort key.
    pub fn key(self, table: &Table, target: &Target) -> String {
        match self {
            Self::Stable => LOCATION.to_owned(),
            Self::Recent => {
                format!("({}::numeric * {} + {LOCATION})", target.progress.version(), 1_u64 << 48)
            }
            Self::Ordered => table.order_sql().unwrap_or("NULL::bigint".to_owned()),
        }
    }
}
