//! Relates the column names in a piece of SQL to column numbers, which stay the same when a
//! migration reassigns the names.

use std::collections::BTreeMap;

use pgoutbox_postgres_replication::quote::literal;

use super::Table;

impl Table {
    pub fn column_number(&self, name: &str) -> Option<i16> {
        Some(self.column(name)?.number)
    }

    pub fn column_name(&self, number: i16) -> Option<&str> {
        Some(&self.columns.iter().find(|column| column.number == number)?.name)
    }

    /// Returns the name and number of every column that `sql` may refer to.
    pub fn columns_mentioned_in(&self, sql: &str) -> BTreeMap<String, i16> {
        let mentioned = self.columns.iter().filter(|column| mentions(sql, &column.name));
        mentioned.map(|column| (column.name.clone(), column.number)).collect()
    }

    /// Returns the columns of the table's current row filter, if it has one.
    pub fn filter_columns(&self) -> Option<BTreeMap<String, i16>> {
        self.filter.as_ref().map(|filter| self.columns_mentioned_in(filter))
    }

    /// Returns an SQL condition that holds if any column that `sql` mentions has lost its name
    /// since the table was described.
    pub fn has_lost_names_sql(&self, sql: &str) -> String {
        let columns = self.columns_mentioned_in(sql);
        let tests: Vec<_> =
            columns.iter().map(|(name, number)| self.has_lost_name_sql(*number, name)).collect();
        if tests.is_empty() { "false".to_owned() } else { format!("({})", tests.join(" OR ")) }
    }

    /// Returns an SQL condition that is true, unless a column that `sql` mentions has lost its name
    /// since the table was described. It then fails with "undefined column", as `sql` itself
    /// would if no other column had taken the name.
    ///
    /// Joined to `sql` with `AND`, it runs once before the scan, and leaves the choice of indexes
    /// alone. But the planner discards a whole `WHERE` clause that it can prove false,
    /// including this test. If the caller concludes from an empty result that no row matches,
    /// it must also run the test outside that clause, as [`Table::any_row_sql`] does.
    pub fn require_names_sql(&self, sql: &str) -> String {
        let table = literal(&self.name.sql());
        let mut cases = Vec::new();
        for (name, number) in self.columns_mentioned_in(sql) {
            // SQL has no `RAISE`, so ask about a column that does not exist.
            cases.push(format!(
                "WHEN {} THEN has_column_privilege({table}, {}, 'SELECT')",
                self.has_lost_name_sql(number, &name),
                literal(&format!("(renamed) {name}"))
            ));
        }
        if cases.is_empty() {
            return "true".to_owned();
        }
        format!("(SELECT CASE {} ELSE true END)", cases.join(" "))
    }

    /// Returns a query that has one row if any row of the table meets `condition`, and none
    /// otherwise. It fails if the condition's column names are outdated.
    pub fn any_row_sql(&self, condition: &str) -> String {
        format!(
            "SELECT WHERE CASE WHEN {} THEN EXISTS (SELECT FROM {} WHERE {condition}) END",
            self.require_names_sql(condition),
            self.name.sql()
        )
    }

    /// Returns an SQL condition that holds if the column `number` is not called `name` when the
    /// statement runs.
    pub fn has_lost_name_sql(&self, number: i16, name: &str) -> String {
        format!(
            "NOT EXISTS (SELECT FROM pg_catalog.pg_attribute WHERE attrelid = '{}' AND attnum = {number} AND attname = {})",
            self.oid,
            literal(name)
        )
    }
}

/// Whether `sql` has `name` as a whole word in any letter case, even if only within a string or a
/// comment.
pub fn mentions(sql: &str, name: &str) -> bool {
    let sql = sql.to_ascii_lowercase();
    // Within a quoted identifier, SQL doubles each quotation mark.
    let name = name.to_ascii_lowercase().replace('"', "\"\"");
    let is_word_character = |c: char| c.is_alphanumeric() || c == '_';
    sql.match_indices(name.as_str()).any(|(start, _)| {
        let (before, rest) = sql.split_at(start);
        let (_, after) = rest.split_at(name.len());
        !before.ends_with(is_word_character) && !after.starts_with(is_word_character)
    })
}
