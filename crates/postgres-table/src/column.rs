//! Describes one column of an outbox table, as PostgreSQL's catalog has it.

use pgoutbox_outbox::{Declaration, types};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;
use serde::Deserialize;

// These are values of `pg_type.typcategory`.
const BOOLEAN_CATEGORY: char = 'B';
const DATE_TIME_CATEGORY: char = 'D';
pub(super) const NUMERIC_CATEGORY: char = 'N';
const STRING_CATEGORY: char = 'S';

/// How a query determines the length of a column's values in text form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ValueLength {
    /// The type has a fixed size, so its text is always short and need not be measured.
    Short,
    /// The type is a string, so `octet_length` of the stored value gives the length.
    Stored,
    /// The value must be converted to text before it can be measured, as for `jsonb`.
    Printed,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct TableColumn {
    pub(super) name: String,
    /// `pg_attribute.attnum`.
    pub(super) number: i16,
    /// The OID of the declared type, which may be a domain, as text.
    pub(super) own_type: String,
    /// Whether the type has a fixed size.
    pub(super) is_short: bool,
    /// The OID of the type, or of its base type if it is a domain.
    pub(super) type_oid: u32,
    pub(super) is_nullable: bool,
    /// Whether the column has a domain or a user-defined collation.
    pub(super) is_custom: bool,
    /// The default expression. It is `nextval()` for an identity column.
    default: Option<String>,
    /// The text of `attmissingval`, which is the column's value in the rows that are older than
    /// the column.
    pub(super) fast_default: Option<String>,
    /// `pg_type.typcategory`.
    pub(super) category: char,
    /// The type modifier (`atttypmod`), which encodes a length or precision.
    pub(super) modifier: Option<i32>,
    /// Whether it is an identity or generated column.
    is_computed: bool,
    /// The labels of the type, if it is an enum.
    labels: Option<Vec<String>>,
}

impl TableColumn {
    /// Returns the parts of the column's definition that Kafka Connect's encodings depend on.
    pub(super) fn declaration(&self) -> Declaration {
        // The sequence's name is left out, so that identical tables in per-tenant schemas have
        // equal declarations.
        let default =
            if self.is_sequence() { Some("nextval()".to_owned()) } else { self.default.clone() };
        Declaration {
            // PostgreSQL stores -1 for a type without a modifier. That fails the conversion, and
            // becomes `None`.
            modifier: self.modifier.and_then(|it| it.try_into().ok()),
            is_required: !self.is_nullable,
            default: if self.is_computed { None } else { default },
            labels: self.labels.clone(),
        }
    }

    /// Whether every row must have been given a value explicitly, by the application or by a
    /// migration.
    pub(super) fn is_always_written(&self) -> bool {
        !self.is_nullable && self.default.is_none() && self.fast_default.is_none()
    }

    /// Returns the text of the default, if that is a literal such as `0` or `'none'::text`.
    pub(super) fn constant_default(&self) -> Option<String> {
        let default = self.default.as_deref()?;
        if default.bytes().all(|byte| byte.is_ascii_digit()) {
            return Some(default.to_owned());
        }
        // PostgreSQL prints an operator's expression in parentheses, so only a literal starts with
        // a quote.
        let (text, _type_name) = default.strip_prefix('\'')?.rsplit_once("'::")?;
        Some(text.replace("''", "'"))
    }

    pub(super) fn is_generated(&self) -> bool {
        self.is_computed && !self.is_sequence()
    }

    /// Whether it is an identity or serial column.
    pub(super) fn is_sequence(&self) -> bool {
        self.category == NUMERIC_CATEGORY
            && self.default.as_ref().is_some_and(|it| it.starts_with("nextval("))
    }

    /// Whether it is an `xid8` column that defaults to the ID of the inserting transaction.
    pub(super) fn is_xid_column(&self) -> bool {
        self.type_oid == types::XID8 && self.default.as_deref() == Some("pg_current_xact_id()")
    }

    /// Checks a status column for which no `unsent` and `sent` values are configured. The relay
    /// then sends the rows in which the column is NULL, and sets it to `now()`. So it must
    /// accept a timestamp, and be NULL in a new row, which would otherwise look delivered.
    pub(super) fn check_null_means_unprocessed(&self, table: &TableName) -> Result<(), Failure> {
        let problem = match self {
            Self { is_nullable: false, .. } => "is NOT NULL",
            Self { default: Some(default), .. }
                if default != "NULL" && !default.starts_with("NULL::") =>
            {
                "has a default"
            }
            Self { category: DATE_TIME_CATEGORY | STRING_CATEGORY, .. } => return Ok(()),
            _ => "cannot hold a timestamp",
        };

        let column = escape_identifier(&self.name);
        // A JSON string is also valid YAML, so this quotes the name for the suggested setting.
        let yaml_name = serde_json::Value::from(&*self.name);
        let configure_values = |values: &str| {
            format!(
                "in the settings of table `{table}`, name its values: `mark: {{column: {yaml_name}, {values}}}`"
            )
        };
        let fix = match self.category {
            BOOLEAN_CATEGORY => configure_values("unsent: false, sent: true"),
            DATE_TIME_CATEGORY => format!(
                "`ALTER TABLE {} ALTER {column} DROP NOT NULL, ALTER {column} DROP DEFAULT`, and set it to NULL in undelivered rows",
                table.sql()
            ),
            _ => configure_values("unsent: VALUE, sent: VALUE"),
        };
        Err(Failure::fixable(format!(
            "status column `{}` of `{table}` {problem}, but the relay reads rows where it is NULL and sets it to the delivery time", self.name
        )).fix(fix))
    }

    /// Returns the method by which a query measures this column's values.
    pub(super) fn length(&self) -> ValueLength {
        match self.type_oid {
            _ if self.is_short => ValueLength::Short,
            types::TEXT | types::VARCHAR | types::BPCHAR => ValueLength::Stored,
            _ => ValueLength::Printed,
        }
    }
}
