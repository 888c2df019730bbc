//! Describes a schedule table, and fills in the placeholders of the statements on it.
//!
//! After a migration, the configuration, the outbox and the schedule table may each have another
//! name for the same column. [`ScheduleTable::describe_outbox`] reads the history that relates
//! them. Until it has run, the statements use the configured names.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::{ColumnConfig, PostgresConfig, ScheduleConfig, TableConfig};
use pgoutbox_outbox::{Role, RoleSource};
use pgoutbox_postgres_client::{Limits, QuerySetting, SqlSession};
use pgoutbox_postgres_replication::quote::{
    TableName, dollar_quote, fill_template, literal, qualified, text_array,
};
use pgoutbox_postgres_table::{Catalog, EventColumn, Table};
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;

use super::history::ScheduleHistory;

/// A schedule table's SQL comment consists of this prefix and the name of its outbox. Unlike an
/// OID, that name survives a dump and a conversion to partitions.
const COMMENT_PREFIX: &str = "Scheduled events for ";

/// The settings for queries that must use an index. Stale statistics must not make the planner scan
/// or sort all pending rows, and row-level security must not hide any.
pub(super) const INDEX_SCAN_LIMITS: Limits = Limits::INHERITED
    .with(QuerySetting::NoRowSecurity)
    .with(QuerySetting::NoSeqScan)
    .with(QuerySetting::NoBitmapScan)
    .with(QuerySetting::NoSort)
    .with_statement(Duration::from_secs(5))
    .with_lock(Duration::from_millis(100));

/// The placeholders that the statements share, with their SQL. They are expanded in order, so each
/// may use later ones.
const FRAGMENTS: [(&str, &str); 7] = [
    // This query compares the schedule table with its outbox. Its first two columns are a problem
    // that prevents any move, and its fix.
    ("$layout$", include_str!("layout.sql")),
    // These bookkeeping columns belong to the schedule table itself.
    ("$own_columns$", "'error', 'schedule_id', 'schedule_created_at', 'schedule_retry_at'"),
    // This condition on `pg_attribute` selects the outbox columns that get a fresh value at the
    // move, instead of a copied one: identity and generated columns, the status column (`$mark$`),
    // the creation time (one of `$times$`), and columns that default to a sequence or the
    // transaction ID. With old values there, polling and the audit would take the row for an old
    // one, and skip it. The `CASE` keeps generated columns away from `pg_get_expr`, which cannot
    // print column references without a table (OID 0).
    ("$is_fresh$", "(attidentity <> '' OR attgenerated <> '' OR attname = $mark$
            OR attname = ANY ($times$) AND atttypid IN ('timestamptz'::regtype, 'timestamp'::regtype)
            OR EXISTS (SELECT FROM pg_attrdef WHERE adrelid = attrelid AND adnum = attnum
                       AND CASE attgenerated WHEN '' THEN pg_get_expr(adbin, 0) END ~ '^(nextval|pg_current_xact_id)[(]'))"),
    // These are the sequences in the outbox's column defaults that the relay's role may not use.
    // The enclosing statement must define `outbox` as that table's OID.
    ("$denied_sequences$", "SELECT seqrelid::regclass FROM pg_attrdef
        JOIN pg_depend ON classid = 'pg_attrdef'::regclass AND objid = pg_attrdef.oid AND refclassid = 'pg_class'::regclass
        JOIN pg_sequence ON seqrelid = refobjid WHERE adrelid = outbox AND NOT has_sequence_privilege($role$, seqrelid, 'USAGE, UPDATE')"),
    // This is the name of a logical replication subscription that writes the schedule table, or
    // NULL. Element 2 of `parse_ident` is the table's name without its schema.
    ("$subscription$", "(SELECT min(subname::text) FROM pg_subscription_rel JOIN pg_subscription AS subscription ON subscription.oid = srsubid
        WHERE srrelid = (SELECT class.oid FROM pg_class AS class
                         WHERE relnamespace = to_regnamespace('pgoutbox') AND relname = (parse_ident($schedule_name$))[2]::name))"),
    // This condition holds as long as the outbox has the columns that
    // `ScheduleTable::describe_outbox` has found.
    ("$has_described_columns$", "($described_columns$ = ARRAY(SELECT concat(attnum, ' ', attname) FROM pg_attribute
        WHERE attrelid = to_regclass($outbox_name$) AND attnum > 0 AND NOT attisdropped ORDER BY attnum))"),
    // A row that is inserted with a past time counts as due only from its insertion.
    ("$due_since$", "greatest(deliver_at, schedule_created_at)"),
];

#[derive(Clone, Debug)]
pub struct ScheduleTable {
    pub name: TableName,
    pub outbox: TableConfig,
    /// Whether the table may be created although a publication with subscribers would include it.
    pub(super) allows_published: bool,
    /// The relay's database role, if it differs from that of the SQL session.
    role: Option<String>,
    /// The outbox as the catalog describes it. It is `None` if it has not been read, or the outbox
    /// does not exist.
    described_outbox: Option<Arc<Table>>,
    /// The columns of the described outbox on which events depend.
    pub(super) event_columns: Vec<EventColumn>,
    pub(super) history: ScheduleHistory,
    /// The name of the row that stores `history`, as an SQL literal. Without stored state, the
    /// history is only kept in memory.
    pub(super) history_row: Option<String>,
    /// The number and name of each of this table's columns when `history` was last updated.
    pub(super) observed_columns: Vec<String>,
}

impl ScheduleTable {
    /// Returns the schedule table of each outbox that is configured to have one.
    pub fn all(source: &PostgresConfig) -> Vec<Self> {
        let schedule_of = |outbox: &TableConfig| {
            let ScheduleConfig { table, allows_published } = outbox.schedule.clone()?;
            Some(Self {
                name: TableName { schema: "pgoutbox".to_owned(), table },
                outbox: outbox.clone(),
                allows_published,
                role: None,
                described_outbox: None,
                event_columns: Vec::new(),
                history: ScheduleHistory::default(),
                history_row: None,
                observed_columns: Vec::new(),
            })
        };
        source.tables.iter().filter_map(schedule_of).collect()
    }

    /// Makes the statements check and grant the privileges of this database role, instead of the
    /// current user's.
    pub fn for_role(self, role: &str) -> Self {
        Self { role: Some(role.to_owned()), ..self }
    }

    /// Reads the outbox's columns and their history, so that the statements follow renames. An
    /// earlier description is kept while the columns are unchanged, unless the outbox is under a
    /// column hold.
    #[boxed]
    pub async fn describe_outbox(
        &mut self,
        session: &SqlSession,
        source: &PostgresConfig,
    ) -> Result<(), Failure> {
        if self.described_outbox.is_some() && self.column_hold().is_none() {
            let is_unchanged = self.sql("SELECT WHERE $has_described_columns$");
            if session.has_rows(&self.error_context(), Limits::INHERITED, &is_unchanged).await? {
                return Ok(());
            }
        }
        self.described_outbox = Catalog::read_table(session, source, &self.outbox).await?;
        self.event_columns =
            self.described_outbox().map_or_default(|outbox| outbox.resolver.event_columns());
        Ok(())
    }

    pub(super) fn described_outbox(&self) -> Option<&Table> {
        self.described_outbox.as_deref()
    }

    /// Returns why rows must wait, if a migration has removed a configured column of the outbox or
    /// made its name ambiguous.
    pub(super) fn column_hold(&self) -> Option<Failure> {
        let hold = self.described_outbox.as_ref()?.shape.bindings.hold.as_ref()?;
        Some(hold.explain(self.obstacle_failure(&hold.message)))
    }

    /// Returns a problem that keeps all rows from being moved, such as a missing privilege or
    /// mismatched columns.
    pub async fn obstacle(&self, session: &SqlSession) -> Result<Option<Failure>, Failure> {
        if let Some(hold) = self.column_hold() {
            return Ok(Some(hold));
        }
        let rows = session
            .query_text_rows(&self.error_context(), Limits::INHERITED, &self.sql("$layout$"))
            .await?;
        let Some(row) = rows.first() else { return Ok(None) };
        let Some(problem) = row.get(0) else { return Ok(None) };
        let fix = row.get(1).map_or_else(|| format!("`{INIT} --url ADMIN`"), str::to_owned);
        Ok(Some(self.obstacle_failure(problem).fix(fix)))
    }

    pub(super) fn obstacle_failure(&self, problem: &str) -> Failure {
        Failure::fixable(format!("cannot move scheduled events from `{}`: {problem}", self.name))
    }

    /// Returns the names that the schedule table's column for `role` can have. There are none if
    /// the role is not read from a column.
    pub(super) fn candidate_columns(&self, role: Role) -> Vec<&str> {
        if let Some(outbox) = &self.described_outbox
            && let RoleSource::Column(index) = outbox.shape.role(role)
            && let Some(column) = outbox.shape.columns.get(*index)
        {
            let mut names = vec![column.name.as_str()];
            for (former, current) in self.renamed_columns() {
                if current == column.name && !outbox.has_column(former) {
                    names.push(former);
                }
            }
            return names;
        }
        match self.outbox.columns.get(role.name()) {
            Some(ColumnConfig::Name(name)) => vec![name],
            // The role is configured as a constant or as NULL.
            Some(_) => Vec::new(),
            // `default_columns` would list the name `id` twice.
            None if role == Role::Id => vec![role.name()],
            None => role.default_columns().into(),
        }
    }

    /// Returns pairs of a former and the current name of an outbox column. The schedule table may
    /// still have the former one.
    pub(super) fn renamed_columns(&self) -> BTreeSet<(&str, &str)> {
        let mut pairs = BTreeSet::new();
        let Some(outbox) = &self.described_outbox else { return pairs };
        for column in &outbox.shape.columns {
            for former in outbox.resolver.history().former_names(&column.name) {
                pairs.insert((former, column.name.as_str()));
            }
        }

        // The setting `former_columns` also relates a dropped column to its replacement.
        for (new, former) in &self.outbox.former_columns {
            let current = outbox.resolver.current_name(new);
            if let Some(former) = former
                && !outbox.has_column(former)
                && outbox.has_column(current)
            {
                pairs.insert((former.as_str(), current));
            }
        }
        pairs
    }

    /// Returns the outbox's current name for a configured or default column name.
    fn current_name<'a>(&'a self, name: &'a str) -> &'a str {
        let Some(outbox) = &self.described_outbox else { return name };
        let column = outbox.shape.column_index(name).and_then(|it| outbox.shape.columns.get(it));
        column.map_or(name, |it| it.name.as_str())
    }

    /// Returns the start of a failed query's error message.
    pub(super) fn error_context(&self) -> String {
        format!("reading `{}`", self.name)
    }

    /// Fills in the fragments and this table's names.
    pub(super) fn sql(&self, template: &str) -> String {
        let no_key = "";
        self.sql_with_key(template, no_key)
    }

    /// Fills in a template that also uses `$key$`. `key` is the quoted column of the aggregate ID.
    pub(super) fn sql_with_key(&self, template: &str, key: &str) -> String {
        let template =
            FRAGMENTS.iter().fold(template.to_owned(), |sql, (name, text)| sql.replace(name, text));
        let TableConfig { mark, retention, .. } = &self.outbox;
        let outbox = qualified(&self.outbox);
        let schedule = self.name.sql();
        // `mark` configures the status column, and its `unsent` value is the status of a new row.
        // That value is quoted twice, because PL/pgSQL reads it as a string and then
        // inserts it into a dynamic statement, where it must still be a literal.
        let unsent = mark
            .as_ref()
            .and_then(|it| it.values.as_ref())
            .map(|[unsent, _sent]| literal(&literal(unsent)));
        // A row's creation time is in `created_at`, or in the column by which retention measures
        // the row's age.
        let time_columns = ["created_at"]
            .into_iter()
            .chain(retention.as_ref().and_then(|it| it.column.as_deref()))
            .map(|name| self.current_name(name));
        let status_column =
            self.current_name(mark.as_ref().map_or("processed_at", |it| &it.column));
        let described_columns = self.described_outbox.iter().flat_map(|outbox| {
            let numbered = outbox.column_numbers().zip(&outbox.shape.columns);
            numbered.map(|(number, column)| format!("{number} {}", column.name))
        });
        let key_columns = self.event_columns.iter().filter(|it| it.is_in_key).map(|it| &it.name);
        // These two parallel arrays pair the name of each column that may have been replaced with
        // the name of its replacement. The next two do the same for renames.
        let (replaced_names, replacement_names): (Vec<_>, Vec<_>) = self
            .event_columns
            .iter()
            .flat_map(|column| column.replaced_names.iter().map(|old| (old, &column.name)))
            .unzip();
        let (former_names, current_names): (Vec<_>, Vec<_>) =
            self.renamed_columns().into_iter().unzip();
        let role = |quote: fn(&str) -> String| {
            self.role.as_deref().map_or("current_user".to_owned(), quote)
        };

        fill_template(
            &template,
            &[
                ("$outbox$", &outbox),
                ("$outbox_name$", &literal(&outbox)),
                ("$schedule$", &schedule),
                ("$schedule_name$", &literal(&schedule)),
                ("$comment_prefix$", &literal(COMMENT_PREFIX)),
                (
                    "$comment$",
                    &literal(&format!(
                        "{COMMENT_PREFIX}{}.{}",
                        self.outbox.schema, self.outbox.table
                    )),
                ),
                ("$mark$", &literal(status_column)),
                ("$unsent$", unsent.as_deref().unwrap_or("NULL")),
                ("$times$", &text_array(time_columns)),
                ("$described_columns$", &text_array(described_columns)),
                // A row must not be moved if it has lost the value of one of these columns.
                ("$vital_columns$", &text_array(self.vital_columns())),
                ("$key_columns$", &text_array(key_columns)),
                ("$history$", &self.history.sql()),
                ("$observed_columns$", &text_array(&self.observed_columns)),
                ("$replaced_names$", &text_array(replaced_names)),
                ("$replacement_names$", &text_array(replacement_names)),
                ("$former_names$", &text_array(former_names)),
                ("$current_names$", &text_array(current_names)),
                ("$ids$", &text_array(self.candidate_columns(Role::Id))),
                // These columns get an index, so that the application can cancel events by their
                // ID or aggregate ID.
                (
                    "$indexed$",
                    &text_array(
                        [
                            self.candidate_columns(Role::Id),
                            self.candidate_columns(Role::AggregateId),
                        ]
                        .concat(),
                    ),
                ),
                ("$keys$", &text_array(self.candidate_columns(Role::AggregateId))),
                ("$key$", key),
                ("$role$", &role(literal)),
                ("$grantee$", &role(escape_identifier)),
            ],
        )
    }
}

/// Every schedule table in the database, whichever relay it belongs to.
#[boxed]
pub async fn existing_tables(session: &SqlSession) -> Result<Vec<TableName>, Failure> {
    let sql = "SELECT 'pgoutbox' AS schema, relname AS table FROM pg_class
               WHERE relnamespace = to_regnamespace('pgoutbox') AND relkind = 'r' AND relname ~ '^scheduled_' ORDER BY 2";
    session.read("listing schedule tables", sql, &[]).await
}

/// The schedule tables whose outbox was renamed or dropped.
#[boxed]
pub async fn orphaned_tables(session: &SqlSession) -> Result<Vec<TableName>, Failure> {
    let prefix = literal(COMMENT_PREFIX);
    let sql = format!(
        "SELECT 'pgoutbox' AS schema, relname AS table FROM pg_class AS schedule, obj_description(schedule.oid, 'pg_class') AS comment
         WHERE relnamespace = to_regnamespace('pgoutbox') AND starts_with(comment, {prefix}) AND NOT EXISTS (
             SELECT FROM pg_class JOIN pg_namespace AS schema ON schema.oid = relnamespace WHERE comment = concat({prefix}, nspname, '.', relname))
         ORDER BY 2"
    );
    session.read("listing schedule tables", &sql, &[]).await
}

/// Wraps PL/pgSQL code in a `DO` statement.
pub(super) fn do_block(body: &str) -> String {
    let quote = dollar_quote(body);
    format!("DO {quote}\n{}\n{quote};\n", body.trim_end())
}
