//! The column in which the relay marks delivered rows.

use postgres_protocol::escape::escape_identifier;

use super::column::PolledColumn;
use super::statements::mark_grant_sql;
use crate::config::{MarkConfig, TableConfig};
use crate::outbox::{Role, RoleSource, Shape, types};
use crate::postgres::client::{Settings, SqlSession};
use crate::postgres::replication::quote::{TableName, literal};
use crate::postgres::replication::rows::{Rows, unique_key};
use crate::primitives::failure::Failure;

/// The column that says by itself when a row was delivered.
const PROCESSED_AT: &str = "processed_at";

/// All but the column's name is SQL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowMark {
    pub column: String,
    /// Whether a row is to be sent.
    pub is_unsent: String,
    /// What makes it sent.
    pub set: String,
    pub order: String,
    /// The column with the event's id, and its type.
    pub id: String,
    pub id_type: String,
    /// Text that tells rows with the same id apart; `None` if the id is unique.
    pub identity: Option<String>,
    /// Whether a row is an event without the "sent" value. Unlike `is_unsent`, it also holds for NULL and unknown values.
    pub lacks_sent_value: String,
}

impl RowMark {
    fn new(mark: &MarkConfig, rows: &Rows, shape: &Shape, columns: &[PolledColumn]) -> Self {
        let column = escape_identifier(&mark.column);
        let (is_unsent, value) = match &mark.values {
            None => (format!("{column} IS NULL"), "now()".to_owned()),
            Some([unsent, sent]) => (format!("{column} = {}", literal(unsent)), literal(sent)),
        };
        // An event without an id is none, so there is a column for it.
        let id = match shape.role(Role::Id) {
            RoleSource::Column(index) => columns.get(*index),
            RoleSource::Literal(_) | RoleSource::Missing => None,
        };
        let (id, id_type) =
            id.map(|it| (escape_identifier(&it.name), it.type_name.clone())).unwrap_or_default();
        // Writers' clocks are the next best to a column that counts up.
        let created_at = shape.created_at.and_then(|index| columns.get(index));
        let order = match (&rows.order, created_at) {
            (Some(order), _) => escape_identifier(order),
            (None, Some(created_at)) => format!("{}, {id}", escape_identifier(&created_at.name)),
            (None, None) => id.clone(),
        };
        let is_unsent = match rows.are_events() {
            "true" => is_unsent,
            are_events => format!("{is_unsent} AND {are_events}"),
        };
        let lacks_sent_value = match &mark.values {
            None => is_unsent.clone(),
            Some(_) => format!("{column} IS DISTINCT FROM {value} AND {}", rows.are_events()),
        };
        let set = format!("{column} = {value}");
        Self {
            column: mark.column.clone(),
            is_unsent,
            set,
            order,
            id,
            id_type,
            identity: None,
            lacks_sent_value,
        }
    }

    /// What lets the relay's role set it.
    pub fn grant(&self, table: &TableName, settings: &Settings) -> String {
        mark_grant_sql(table, &self.column, &settings.user)
    }
}

/// The configured mark, or the column that is one by its name.
pub(super) fn mark(
    config: &TableConfig,
    rows: &Rows,
    shape: &Shape,
    columns: &[PolledColumn],
) -> Result<Option<RowMark>, Failure> {
    let name = &rows.table;
    if let Some(mark) = &config.mark {
        if !columns.iter().any(|column| column.name == mark.column) {
            let message =
                format!("table `{name}` has no status column `{}` (set by `mark`)", mark.column);
            return Err(Failure::fixable(message)
                .fix(format!("correct `mark: …` for `{name}`, or add the column")));
        }
        // The relay writes to it.
        let is_content = |role: Role| match shape.role(role) {
            RoleSource::Column(index) => {
                columns.get(*index).is_some_and(|column| column.name == mark.column)
            }
            RoleSource::Literal(_) | RoleSource::Missing => false,
        };
        if Role::ALL.into_iter().any(is_content) {
            let message = format!("column `{}` of `{name}` is part of the event", mark.column);
            return Err(Failure::fixable(message).fix("set `mark` to a different column"));
        }
        return Ok(Some(RowMark::new(mark, rows, shape, columns)));
    }
    let is_time = |kind: u32| [types::TIMESTAMPTZ, types::TIMESTAMP].contains(&kind);
    let is_mark = |it: &&PolledColumn| it.name == PROCESSED_AT && it.is_nullable;
    let found = columns.iter().find(is_mark).filter(|it| is_time(it.type_oid));
    let mark = MarkConfig { column: PROCESSED_AT.to_owned(), values: None };
    Ok(found.map(|_| RowMark::new(&mark, rows, shape, columns)))
}

/// See [`RowMark::identity`].
pub(super) async fn identity(
    session: &SqlSession,
    table: &TableName,
    id: &str,
) -> Result<Option<String>, Failure> {
    let columns = match unique_key(session, table, id).await? {
        Some(key) if key == [id] => return Ok(None),
        Some(key) => {
            key.iter().map(|column| escape_identifier(column)).collect::<Vec<_>>().join(", ")
        }
        // The row version. A row that is updated or moved while in flight stays unmarked, and is redelivered.
        None => "pg_relation_filenode(tableoid), ctid, xmin".to_owned(),
    };
    Ok(Some(format!("ROW({columns})::text")))
}
