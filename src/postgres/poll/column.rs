//! One column of a polled table, as the catalog describes it.

use postgres_protocol::escape::escape_identifier;
use serde::Deserialize;

use crate::outbox::types;
use crate::postgres::replication::quote::TableName;
use crate::primitives::failure::Failure;

// Of a domain the type behind it, as pgoutput says it. Generated columns are read even where they are not
// published: what a route needs of them is an error there.
pub(super) const COLUMNS: &str = "\
SELECT attribute.attname AS name,
       attribute.atttypid::text AS own_type,
       type.typlen > 0 AS is_short,
       (WITH RECURSIVE behind AS (
            SELECT type.oid, type.typtype, type.typbasetype
            UNION ALL
            SELECT base.oid, base.typtype, base.typbasetype
            FROM behind JOIN pg_type AS base ON base.oid = behind.typbasetype
            WHERE behind.typtype = 'd')
        SELECT oid::bigint FROM behind WHERE typtype <> 'd') AS type_oid,
       format('%I.%I', type_schema.nspname, type.typname) AS type_name,
       NOT attribute.attnotnull AS is_nullable,
       coalesce((SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef
                 WHERE adrelid = class.oid AND adnum = attribute.attnum),
                type.typdefault, 'NULL') !~ '^NULL(::|$)' AS has_default,
       type.typcategory AS category
FROM pg_attribute AS attribute
JOIN pg_class AS class ON class.oid = attribute.attrelid
JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
JOIN pg_type AS type ON type.oid = attribute.atttypid
JOIN pg_namespace AS type_schema ON type_schema.oid = type.typnamespace
WHERE schema.nspname = $1::text::name
  AND class.relname = $2::text::name
  AND attribute.attnum > 0
  AND NOT attribute.attisdropped
ORDER BY attribute.attnum";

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

#[derive(Debug, Deserialize)]
pub(super) struct PolledColumn {
    pub(super) name: String,
    pub(super) own_type: String,
    pub(super) is_short: bool,
    pub(super) type_oid: u32,
    pub(super) type_name: String,
    pub(super) is_nullable: bool,
    pub(super) has_default: bool,
    /// `pg_type.typcategory`.
    pub(super) category: char,
}

impl PolledColumn {
    /// A status column without explicit values must start as NULL and accept `now()`. Otherwise every row looks delivered.
    pub(super) fn check_null_means_unsent(&self, table: &TableName) -> Result<(), Failure> {
        let problem = match self {
            Self { is_nullable: false, .. } => "is NOT NULL",
            Self { has_default: true, .. } => "has a default",
            Self { category: 'D' | 'S', .. } => return Ok(()),
            _ => "cannot hold a timestamp",
        };
        let (column, quoted) =
            (escape_identifier(&self.name), serde_json::Value::from(&*self.name));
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
