//! One schedule table, and the SQL fragments that its statements share.

use postgres_protocol::escape::escape_identifier;

use crate::config::{ColumnConfig, PostgresConfig, ScheduleConfig, TableConfig};
use crate::outbox::Role;
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::replication::quote::{
    TableName, dollar_quote, fill, literal, qualified, text_array,
};
use crate::primitives::advice::INIT;
use crate::primitives::failure::Failure;

/// A schedule table's comment has its outbox after this. Names survive a dump, and a conversion to partitions.
const COMMENT: &str = "Scheduled events for ";

/// Expanded in this order, so each may use the later ones.
const FRAGMENTS: [(&str, &str); 6] = [
    ("$layout$", include_str!("layout.sql")),
    ("$own_columns$", "'error', 'schedule_id', 'schedule_created_at', 'schedule_retry_at'"),
    // Polling would skip an old `xid` or sequence value, and the audit a backdated row.
    ("$is_fresh$", "(attidentity <> '' OR attgenerated <> '' OR attname = $mark$
            OR attname = ANY ($times$) AND atttypid IN ('timestamptz'::regtype, 'timestamp'::regtype)
            OR EXISTS (SELECT FROM pg_attrdef WHERE adrelid = attrelid AND adnum = attnum
                       AND CASE attgenerated WHEN '' THEN pg_get_expr(adbin, 0) END ~ '^(nextval|pg_current_xact_id)[(]'))"),
    ("$denied_sequences$", "SELECT seqrelid::regclass FROM pg_attrdef
        JOIN pg_depend ON classid = 'pg_attrdef'::regclass AND objid = pg_attrdef.oid AND refclassid = 'pg_class'::regclass
        JOIN pg_sequence ON seqrelid = refobjid WHERE adrelid = outbox AND NOT has_sequence_privilege($role$, seqrelid, 'USAGE, UPDATE')"),
    ("$subscription$", "(SELECT min(subname::text) FROM pg_subscription_rel JOIN pg_subscription AS subscription ON subscription.oid = srsubid
        WHERE srrelid = (SELECT class.oid FROM pg_class AS class
                         WHERE relnamespace = to_regnamespace('pgoutbox') AND relname = (parse_ident($schedule_name$))[2]::name))"),
    // A row that is inserted with a past time is not late yet.
    ("$due_since$", "greatest(deliver_at, schedule_created_at)"),
];

#[derive(Clone, Debug)]
pub struct ScheduleTable {
    pub name: TableName,
    pub outbox: TableConfig,
    pub(super) allows_published: bool,
    /// The relay's role, if it is not the session's.
    role: Option<String>,
}

impl ScheduleTable {
    pub fn all(source: &PostgresConfig) -> Vec<Self> {
        let of = |outbox: &TableConfig| {
            let ScheduleConfig { table, allows_published } = outbox.schedule.clone()?;
            Some(Self {
                name: TableName { schema: "pgoutbox".to_owned(), table },
                outbox: outbox.clone(),
                allows_published,
                role: None,
            })
        };
        source.tables.iter().filter_map(of).collect()
    }

    pub fn for_role(self, role: &str) -> Self {
        Self { role: Some(role.to_owned()), ..self }
    }

    /// Why no row can be moved.
    pub async fn obstacle(&self, session: &SqlSession) -> Result<Option<Failure>, Failure> {
        let rows = session.texts(&self.doing(), Limits::INHERITED, &self.sql("$layout$")).await?;
        Ok(rows.first().and_then(|row| {
            let failure = Failure::fixable(format!(
                "cannot move scheduled events from `{}`: {}",
                self.name,
                row.get(0)?
            ));
            Some(
                failure
                    .fix(row.get(1).map_or_else(|| format!("`{INIT} --url ADMIN`"), str::to_owned)),
            )
        }))
    }

    /// The names that the role's column can have.
    pub(super) fn columns(&self, role: Role) -> Vec<&str> {
        match self.outbox.columns.get(role.name()) {
            Some(ColumnConfig::Name(name)) => vec![name],
            Some(_) => Vec::new(),
            None if role == Role::Id => vec![role.name()],
            None => role.default_columns().into(),
        }
    }

    pub(super) fn doing(&self) -> String {
        format!("reading `{}`", self.name)
    }

    /// Fills in the fragments and this table's names.
    pub(super) fn sql(&self, template: &str) -> String {
        self.sql_with_key(template, "")
    }

    /// `key` is the quoted column of the aggregate ID.
    pub(super) fn sql_with_key(&self, template: &str, key: &str) -> String {
        let template =
            FRAGMENTS.iter().fold(template.to_owned(), |sql, (name, text)| sql.replace(name, text));
        let TableConfig { mark, retention, .. } = &self.outbox;
        let outbox = qualified(&self.outbox);
        let schedule = self.name.sql();
        let unsent = mark
            .as_ref()
            .and_then(|it| it.values.as_ref())
            .map(|[unsent, _]| literal(&literal(unsent)));
        let times = ["created_at"]
            .into_iter()
            .chain(retention.as_ref().and_then(|it| it.column.as_deref()));
        let role = |quote: fn(&str) -> String| {
            self.role.as_deref().map_or("current_user".to_owned(), quote)
        };
        fill(
            &template,
            &[
                ("$outbox$", &outbox),
                ("$outbox_name$", &literal(&outbox)),
                ("$schedule$", &schedule),
                ("$schedule_name$", &literal(&schedule)),
                ("$comment_prefix$", &literal(COMMENT)),
                (
                    "$comment$",
                    &literal(&format!("{COMMENT}{}.{}", self.outbox.schema, self.outbox.table)),
                ),
                ("$mark$", &literal(mark.as_ref().map_or("processed_at", |it| &it.column))),
                ("$unsent$", unsent.as_deref().unwrap_or("NULL")),
                ("$times$", &text_array(times)),
                ("$id$", &literal(&self.columns(Role::Id).concat())),
                (
                    "$indexed$",
                    &text_array([self.columns(Role::Id), self.columns(Role::AggregateId)].concat()),
                ),
                ("$keys$", &text_array(self.columns(Role::AggregateId))),
                ("$key$", key),
                ("$role$", &role(literal)),
                ("$grantee$", &role(escape_identifier)),
            ],
        )
    }
}

/// Every schedule table in the database, whichever relay it belongs to.
pub async fn existing_tables(session: &SqlSession) -> Result<Vec<TableName>, Failure> {
    let sql = "SELECT 'pgoutbox' AS schema, relname AS table FROM pg_class
               WHERE relnamespace = to_regnamespace('pgoutbox') AND relkind = 'r' AND relname ~ '^scheduled_' ORDER BY 2";
    session.read("listing schedule tables", sql, &[]).await
}

/// The schedule tables whose outbox was renamed or dropped.
pub async fn orphaned_tables(session: &SqlSession) -> Result<Vec<TableName>, Failure> {
    let prefix = literal(COMMENT);
    let sql = format!(
        "SELECT 'pgoutbox' AS schema, relname AS table FROM pg_class AS schedule, obj_description(schedule.oid, 'pg_class') AS comment
         WHERE relnamespace = to_regnamespace('pgoutbox') AND starts_with(comment, {prefix}) AND NOT EXISTS (
             SELECT FROM pg_class JOIN pg_namespace AS schema ON schema.oid = relnamespace WHERE comment = concat({prefix}, nspname, '.', relname))
         ORDER BY 2"
    );
    session.read("listing schedule tables", &sql, &[]).await
}

pub(super) fn block(body: &str) -> String {
    let quote = dollar_quote(body);
    format!("DO {quote}\n{}\n{quote};\n", body.trim_end())
}
