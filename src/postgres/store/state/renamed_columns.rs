//! Lets a stored SQL condition, such as that of `init --existing-where`, keep working after its columns were renamed.
//!
//! An operator's SQL cannot be rewritten without parsing it, so [`follow_renames`] wraps it in a subquery that supplies the former names.
//! As in the configuration, a name means the column that has it now, or else the one that had it. If the meaning is in doubt, the
//! condition is left to fail, because a wrong guess would exclude rows from a backfill.

use postgres_protocol::escape::escape_identifier;

use crate::postgres::table::Table;

/// Returns `condition` in a form that applies to the table's current columns. It is unchanged unless it uses a former name.
pub(super) fn follow_renames(condition: &str, table: &Table) -> String {
    let history = table.resolver.history();
    let mut aliases = Vec::new();
    for column in &table.shape.columns {
        for former in history.former_names(&column.name) {
            if mentions(condition, former) && !history.was_name_reused(former) {
                let current = escape_identifier(&column.name);
                aliases.push(format!("{current} AS {}", escape_identifier(former)));
            }
        }
    }
    if aliases.is_empty() || may_query_own_table(condition, table) {
        return condition.to_owned();
    }
    // The newline ends any `--` comment in the condition.
    format!("(SELECT ({condition}\n) FROM (SELECT {}) AS former_names)", aliases.join(", "))
}

/// Whether the condition may have a subquery on the table, or on one of its partitions or children, whose names are not known here.
/// In such a subquery, a former name would silently refer to the outer row.
fn may_query_own_table(condition: &str, table: &Table) -> bool {
    let has_subquery = mentions(condition, "select") && mentions(condition, "from");
    let has_children = table.member_oids.len() > 1;
    has_subquery && (has_children || mentions(condition, &table.name.table))
}

/// Whether `sql` has `name` as a whole word in any letter case, even if only within a string or a comment.
fn mentions(sql: &str, name: &str) -> bool {
    let sql = sql.to_ascii_lowercase();
    let name = name.to_ascii_lowercase().replace('"', "\"\"");
    let is_word_character = |c: char| c.is_alphanumeric() || c == '_';
    sql.match_indices(name.as_str()).any(|(start, _)| {
        let (before, rest) = sql.split_at(start);
        let (_, after) = rest.split_at(name.len());
        !before.ends_with(is_word_character) && !after.starts_with(is_word_character)
    })
}
