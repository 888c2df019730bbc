//! Recognizes the row versions that a table rewrite has copied.
//!
//! `ALTER TABLE … TYPE`, `pg_repack` and `REPACK CONCURRENTLY` give every row a new `xmin`. They also link the table to a new
//! TOAST table, which TRUNCATE and COPY do not. So the `pg_depend` row of that link dates the last rewrite.

/// An SQL condition that the transaction `xmin` is no later than the last rewrite, or else the creation, of one of `tables`.
/// Both arguments are SQL; `tables` is an `oid[]`.
pub fn precedes_rewrite(xmin: &str, tables: &str) -> String {
    format!(
        "age({xmin}) >= (SELECT min(age(link.xmin)) FROM pg_class AS rewritten JOIN pg_depend AS link
                         ON link.classid = 'pg_class'::regclass AND link.objid = rewritten.reltoastrelid AND link.deptype = 'i'
                         WHERE rewritten.oid = ANY ({tables}) AND age(link.xmin) >= 0)"
    )
}
