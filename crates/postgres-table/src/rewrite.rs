//! Recognizes the row versions that a table rewrite has copied, so that callers do not mistake them
//! for new writes.
//!
//! `ALTER TABLE … TYPE`, `pg_repack` and `REPACK CONCURRENTLY` give every row a new `xmin`. They
//! also link the table to a new TOAST table, which TRUNCATE and COPY do not. The link is a row of
//! `pg_depend`, whose `xmin` is therefore the transaction of the last rewrite.

/// Returns an SQL condition that the transaction `xmin` is no later than the most recent rewrite of
/// any of `tables`. For a table that was never rewritten, its creation counts. Both arguments are
/// SQL expressions, and `tables` is an `oid[]`.
pub fn precedes_rewrite(xmin: &str, tables: &str) -> String {
    format!("age({xmin}) >= {}", last_rewrite_age(tables))
}

/// Returns an SQL expression for the `age` of the transaction with which [`precedes_rewrite`]
/// compares. It is NULL if none of `tables` has a TOAST table.
pub fn last_rewrite_age(tables: &str) -> String {
    // The join finds each table's link, which is the internal dependency (`deptype = 'i'`) of its
    // TOAST table. The newest link has the lowest age. A negative age belongs to a link from
    // before a wraparound, and is ignored.
    format!(
        "(SELECT min(age(link.xmin)) FROM pg_class AS rewritten JOIN pg_depend AS link
          ON link.classid = 'pg_class'::regclass AND link.objid = rewritten.reltoastrelid AND link.deptype = 'i'
          WHERE rewritten.oid = ANY ({tables}) AND age(link.xmin) >= 0)"
    )
}
