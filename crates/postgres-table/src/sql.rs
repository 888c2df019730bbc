//! Provides composable SQL fragments over a table's rows, for block scans, retention and the audit.
//!
//! Each compound fragment is parenthesized, so it keeps its meaning wherever it is inserted.

use std::fmt;

use postgres_protocol::escape::escape_identifier;

/// A boolean expression over a row of a table.
#[derive(Clone, Debug)]
pub struct Condition(String);

/// An item of a select list.
#[derive(Clone, Debug)]
pub struct Expression(String);

impl Condition {
    /// Wraps `sql`, whose names and values must already be quoted.
    pub fn from_sql(sql: impl fmt::Display) -> Self {
        Self(format!("({sql})"))
    }

    pub fn always() -> Self {
        Self("true".to_owned())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the text that [`Condition::from_sql`] was given. The caller must mind operator
    /// precedence.
    pub fn without_parentheses(&self) -> &str {
        let inner = self.0.strip_prefix('(').and_then(|rest| rest.strip_suffix(')'));
        inner.unwrap_or(&self.0)
    }

    /// Selects the rows that are stored in the partition, inheritance child or plain table with
    /// this OID.
    pub fn in_table(oid: u32) -> Self {
        Self::from_sql(format!("tableoid = {oid}::oid"))
    }

    /// Joins the conditions with `AND`. The result is true if there are none.
    pub fn all(conditions: impl IntoIterator<Item = Self>) -> Self {
        Self::join(conditions, " AND ", /* value_if_empty */ true)
    }

    /// Joins the conditions with `OR`. The result is false if there are none.
    pub fn any(conditions: impl IntoIterator<Item = Self>) -> Self {
        Self::join(conditions, " OR ", /* value_if_empty */ false)
    }

    pub fn and(&self, other: &Self) -> Self {
        Self::from_sql(format!("{self} AND {other}"))
    }

    pub fn or(&self, other: &Self) -> Self {
        Self::from_sql(format!("{self} OR {other}"))
    }

    pub fn negated(&self) -> Self {
        Self::from_sql(format!("NOT {self}"))
    }

    /// Returns an aggregate that counts the rows for which the condition holds.
    pub fn count(&self) -> Expression {
        Expression::from_sql(format!("count(*) FILTER (WHERE {self})"))
    }

    fn join(
        conditions: impl IntoIterator<Item = Self>,
        operator: &str,
        value_if_empty: bool,
    ) -> Self {
        let terms: Vec<_> = conditions.into_iter().map(|it| it.0).collect();
        Self::from_sql(if terms.is_empty() {
            value_if_empty.to_string()
        } else {
            terms.join(operator)
        })
    }
}

impl Expression {
    /// Wraps `sql`, whose names and values must already be quoted.
    pub fn from_sql(sql: impl fmt::Display) -> Self {
        Self(format!("({sql})"))
    }

    pub fn column(name: &str) -> Self {
        Self(escape_identifier(name))
    }

    pub fn list(expressions: &[Self]) -> String {
        expressions.iter().map(|it| it.0.as_str()).collect::<Vec<_>>().join(", ")
    }
}

impl From<Condition> for Expression {
    fn from(condition: Condition) -> Self {
        Self(condition.0)
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
