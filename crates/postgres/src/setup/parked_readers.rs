//! Keeps `pgoutbox init` from giving a role the parked events of another service.
//!
//! All relays of a database share the table `pgoutbox.parked`, and each role is granted all of it.
//! A role is a *reader* if that shows it the events of an outbox that it cannot read otherwise. So
//! only the role of a polling relay can be one. `init` refuses to set up a new role or relay if
//! there would be a reader, which can be the new role or an earlier one. Existing grants stay.
//!
//! Row-level security would be no remedy: after a change of role, the rows that it hides would look
//! like an empty table.

use pgoutbox_config::{PostgresConfig, SourceMode};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::publication::matching_tables_sql;
use pgoutbox_postgres_replication::quote::{dollar_quote, fill_template, literal, text_array};
use pgoutbox_postgres_store::{self as store, TableState};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::Finding;
use serde::Deserialize;

/// Selects a [`Sharing`], or no row if there is no reader.
const SHARING_SQL: &str = include_str!("parked_readers.sql");

/// The message of a refusal. `%s` stands for the readers, as in PostgreSQL's `format`.
const REFUSAL_MESSAGE: &str = "the relays of a database share `pgoutbox.parked`, so %s could read \
     and delete another service's parked events; nothing was changed";

/// The fix of a refusal. `%s` stands for the statements that give consent.
const REFUSAL_FIX: &str = "give each service its own database; or, if they may see each other's \
     events, run `%s`, and repeat the setup";

/// Stops a script before it changes anything. The query is planned only if its tables exist.
const GUARD_TEMPLATE: &str = "\
DECLARE
    sharing record;
BEGIN
IF to_regclass('pgoutbox.relay') IS NULL OR to_regclass('pgoutbox.parked') IS NULL THEN RETURN; END IF;
SELECT * INTO sharing FROM (
$query$) AS found_sharing;
IF sharing.is_new THEN
    RAISE USING MESSAGE = format($message$, sharing.readers),
                HINT = format($fix$, sharing.consent_sql);
END IF;
END";

/// Describes the readers that a relay's setup involves.
#[derive(Deserialize)]
pub struct Sharing {
    /// Whether the setup would add the readers, because the role or the relay is new.
    pub is_new: bool,
    /// The names of the readers, formatted for a message.
    readers: String,
    /// The statements that let each reader read the other outboxes. If some events have no table
    /// to grant, this grants the parked events themselves to the relay's role.
    consent_sql: String,
}

impl Sharing {
    /// Finds the readers for the relay that connects as `role`. Returns `None` if there are none.
    #[boxed]
    pub async fn find(
        session: &SqlSession,
        source: &PostgresConfig,
        role: &str,
    ) -> Result<Option<Self>, Failure> {
        let Some(sql) = sharing_sql(source, role) else { return Ok(None) };
        let states = store::table_states(session).await?;
        if states.iter().any(|(_, state)| *state == TableState::Missing) {
            return Ok(None);
        }
        let rows = session.read("reading the privileges on `pgoutbox.parked`", &sql, &[]).await?;
        Ok(rows.into_iter().next())
    }

    /// Returns the error for a new role or relay.
    pub fn refusal(&self) -> Failure {
        Failure::fixable(REFUSAL_MESSAGE.replace("%s", &self.readers))
            .fix(REFUSAL_FIX.replace("%s", &self.consent_sql))
    }

    /// Returns the warning for a role that already has its grant.
    pub fn warning(&self) -> Finding {
        let message = format!(
            "is shared by the relays of this database: {} can read and delete another service's \
             parked events",
            self.readers
        );
        let fix = "if the services must not see each other's events, give each its own database";
        Finding::warning("table `pgoutbox.parked`", message).fix(fix)
    }
}

/// Returns a block for `init --print` that fails where `init` would refuse.
pub(super) fn guard_sql(source: &PostgresConfig, role: &str) -> String {
    let Some(query) = sharing_sql(source, role) else { return String::new() };
    let body = fill_template(
        GUARD_TEMPLATE,
        &[
            ("$query$", &query),
            ("$message$", &literal(REFUSAL_MESSAGE)),
            ("$fix$", &literal(REFUSAL_FIX)),
        ],
    );
    let quote = dollar_quote(&body);
    format!(
        "-- Stop if a polling relay's role would get the parked events of another service.\n\
         DO {quote}\n{body}\n{quote};\n\n"
    )
}

/// Fills in [`SHARING_SQL`]. Returns `None` for a relay without `slot`, which parks no events.
fn sharing_sql(source: &PostgresConfig, role: &str) -> Option<String> {
    let slot = source.slot.as_ref()?;
    let schemas = text_array(source.tables.iter().map(|table| &table.schema));
    let names = text_array(source.tables.iter().map(|table| &table.table));
    let mut own_tables = vec![format!("SELECT * FROM unnest({schemas}, {names})")];
    for pattern in &source.patterns {
        let (schema, table) = pattern.expressions();
        own_tables.push(format!("({})", matching_tables_sql(schema, table)));
    }

    let reads_messages = !source.messages.is_empty();
    let polls = source.mode == SourceMode::Table;
    Some(fill_template(
        SHARING_SQL,
        &[
            ("$role$", &literal(role)),
            ("$slot$", &literal(slot)),
            ("$own_tables$", &own_tables.join(" UNION ")),
            ("$reads_messages$", &reads_messages.to_string()),
            ("$polls$", &polls.to_string()),
        ],
    ))
}
