//! One column of an outbox table, as the catalog describes it.

use postgres_protocol::escape::escape_identifier;
use serde::Deserialize;

use crate::outbox::{Declaration, types};
use crate::postgres::replication::quote::TableName;
use crate::primitives::failure::Failure;

/// `pg_type.oid` of `xid8`.
const XID8: u32 = 5069;

/// How long a column's values are as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ValueLength {
    /// No type of a fixed length has long ones.
    Short,
    /// As long as they are stored, once they are unpacked.
    Stored,
    /// Only the text itself tells.
    Printed,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct TableColumn {
    pub(super) name: String,
    /// `pg_attribute.attnum`.
    pub(super) number: i16,
    pub(super) own_type: String,
    pub(super) is_short: bool,
    pub(super) type_oid: u32,
    pub(super) is_nullable: bool,
    /// It has a domain or a user-defined collation.
    pub(super) is_custom: bool,
    /// The default expression.
    default: Option<String>,
    /// `pg_type.typcategory`.
    pub(super) category: char,
    pub(super) modifier: Option<i32>,
    /// It is an identity or generated column.
    is_computed: bool,
    labels: Option<Vec<String>>,
}

impl TableColumn {
    pub(super) fn declaration(&self) -> Declaration {
        // Without the sequence's name, the tables of all tenants have equal declarations.
        let default =
            if self.is_sequence() { Some("nextval()".to_owned()) } else { self.default.clone() };
        Declaration {
            modifier: self.modifier.and_then(|it| it.try_into().ok()),
            is_required: !self.is_nullable,
            default: default.filter(|_| !self.is_computed),
            labels: self.labels.clone(),
        }
    }

    /// Whether it is an identity or serial column.
    pub(super) fn is_sequence(&self) -> bool {
        self.category == 'N' && self.default.as_ref().is_some_and(|it| it.starts_with("nextval("))
    }

    /// Whether it records the writing transaction.
    pub(super) fn is_writer(&self) -> bool {
        self.type_oid == XID8 && self.default.as_deref() == Some("pg_current_xact_id()")
    }

    /// A status column without explicit values must start as NULL and accept `now()`. Otherwise every row looks delivered.
    pub(super) fn check_null_means_unsent(&self, table: &TableName) -> Result<(), Failure> {
        let problem = match self {
            Self { is_nullable: false, .. } => "is NOT NULL",
            Self { default: Some(it), .. } if it != "NULL" && !it.starts_with("NULL::") => {
                "has a default"
            }
            Self { category: 'D' | 'S', .. } => return Ok(()),
            _ => "cannot hold a timestamp",
        };
        let column = escape_identifier(&self.name);
        let quoted = serde_json::Value::from(&*self.name);
        let values = |values: &str| {
            format!(
                "in the settings of table `{table}`, name its values: `mark: {{column: {quoted}, {values}}}`"
            )
        };
        let fix = match self.category {
            'B' => values("unsent: false, sent: true"),
            'D' => format!(
                "`ALTER TABLE {} ALTER {column} DROP NOT NULL, ALTER {column} DROP DEFAULT`, and set it to NULL in undelivered rows",
                table.sql()
            ),
            _ => values("unsent: VALUE, sent: VALUE"),
        };
        Err(Failure::fixable(format!(
            "status column `{}` of `{table}` {problem}, but the relay reads rows where it is NULL and sets it to the delivery time", self.name
        )).fix(fix))
    }

    pub(super) fn length(&self) -> ValueLength {
        match self.type_oid {
            _ if self.is_short => ValueLength::Short,
            types::TEXT | types::VARCHAR | types::BPCHAR => ValueLength::Stored,
            _ => ValueLength::Printed,
        }
    }
}
