//! The status column in which the relay marks delivered rows.

use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Serialize};

use super::{Table, digest_columns};
use crate::config::MarkConfig;
use crate::outbox::{Role, RoleSource, types};
use crate::postgres::replication::quote::literal;
use crate::primitives::failure::Failure;

/// The column that is a status column by its name.
const PROCESSED_AT: &str = "processed_at";

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Mark {
    pub column: String,
    /// The unsent and the sent value; `None` stands for NULL and the delivery time.
    pub values: Option<[String; 2]>,
}

impl Mark {
    /// The configured status column, or else a nullable timestamp `processed_at`.
    pub fn of(table: &Table) -> Result<Option<Self>, Failure> {
        let Some(MarkConfig { column, values }) = table.config.mark.clone() else {
            let column = table.column(PROCESSED_AT).filter(|it| it.is_nullable);
            let column =
                column.filter(|it| [types::TIMESTAMPTZ, types::TIMESTAMP].contains(&it.type_oid));
            return Ok(column.map(|it| Self { column: it.name.clone(), values: None }));
        };
        let name = &table.name;
        let Some(index) = table.columns.iter().position(|it| it.name == column) else {
            return Err(Failure::fixable(format!(
                "table `{name}` has no status column `{column}` (set by `mark`)"
            ))
            .fix(format!("correct `mark: …` for `{name}`, or add the column")));
        };
        if table.shape.roles.contains(&RoleSource::Column(index)) {
            let message = format!("column `{column}` of `{name}` is part of the event");
            return Err(Failure::fixable(message).fix("set `mark` to a different column"));
        }
        Ok(Some(Self { column, values }))
    }

    /// An SQL condition for rows to send.
    pub fn is_unsent(&self) -> String {
        match &self.values {
            None => format!("{} IS NULL", escape_identifier(&self.column)),
            Some([unsent, _]) => {
                format!("{} = {}", escape_identifier(&self.column), literal(unsent))
            }
        }
    }

    /// An SQL condition for delivered rows. A row with any third value is neither sent nor unsent.
    pub fn is_sent(&self) -> String {
        match &self.values {
            None => format!("{} IS NOT NULL", escape_identifier(&self.column)),
            Some(_) => format!("({}) IS TRUE", self.assignment()),
        }
    }

    /// The `SET` clause that marks a row.
    pub fn assignment(&self) -> String {
        let value = self.values.as_ref().map_or("now()".to_owned(), |[_, sent]| literal(sent));
        format!("{} = {value}", escape_identifier(&self.column))
    }
}

impl Table {
    /// The `ORDER BY` list for unmarked rows. A transaction's rows share a timestamp, and their IDs may be random.
    pub fn mark_order(&self) -> String {
        match (&self.order, self.created_at_sql()) {
            (None, Some(created_at)) => format!("{created_at}, {}", self.tie_order()),
            _ => self.mark_index_order(),
        }
    }

    /// The `ORDER BY` list for rows with the same timestamp.
    pub fn tie_order(&self) -> String {
        match self.has_numeric_id() {
            true => escape_identifier(&self.id),
            false => "cmin::text::bigint, ctid".to_owned(),
        }
    }

    pub(super) fn mark_index_order(&self) -> String {
        let id = escape_identifier(&self.id);
        match (self.order_sql(), self.created_at_sql()) {
            (Some(order), _) if self.has_nullable_order() => format!("{order} NULLS FIRST"),
            (Some(order), _) => order,
            (None, Some(created_at)) => format!("{created_at}, {id}"),
            (None, None) => id,
        }
    }

    /// An SQL expression whose text identifies one row, so that no unread row is marked.
    ///
    /// Without a key or a substitute it is the row version: a row that is updated while in flight stays unmarked and is redelivered.
    pub fn identity(&self) -> String {
        let version = "ROW(pg_relation_filenode(tableoid), ctid, xmin)::text";
        let key = self
            .key
            .as_ref()
            .map(|key| Vec::from_iter(key.iter().map(|it| escape_identifier(it))).join(", "));
        let Some(key) = key.or_else(|| self.substitute_key()) else {
            return version.to_owned();
        };
        // The key and the order value of a deleted row can be reused. A rewrite repeats the rows in flight.
        let inserted =
            [self.order_sql(), self.created_at_sql(), self.xid.as_deref().map(escape_identifier)];
        let inserted: String = inserted.into_iter().flatten().map(|it| format!(", {it}")).collect();
        format!(
            "CASE num_nulls({key}) WHEN 0 THEN ROW({key}{inserted}, pg_relation_filenode(tableoid))::text ELSE {version} END"
        )
    }

    /// Whether [`Table::identity`] is the row version, which any `UPDATE` of the row changes.
    pub fn is_identified_by_version(&self) -> bool {
        self.key.is_none() && self.substitute_key().is_none()
    }

    /// No index makes it unique, but rows that also share their creation time or `xid` are copies of one event.
    fn substitute_key(&self) -> Option<String> {
        let is_dated = self.xid.is_some() || self.created_at_sql().is_some();
        Some(format!("{}, {}", self.order_sql().filter(|_| is_dated)?, self.event_hash()))
    }

    /// An SQL expression for a hash of the row's event, as text. An identity alone can be reused, after a `DELETE` and a sequence reset.
    pub fn event_hash(&self) -> String {
        let columns = digest_columns(&self.shape).filter_map(|index| self.shape.columns.get(index));
        let names = Vec::from_iter(columns.map(|column| escape_identifier(&column.name)));
        format!("hashtextextended(ROW({})::text, 0)::text", names.join(", "))
    }

    fn has_numeric_id(&self) -> bool {
        let RoleSource::Column(index) = self.shape.role(Role::Id) else { return false };
        self.columns.get(*index).is_some_and(|column| column.category == 'N')
    }
}
