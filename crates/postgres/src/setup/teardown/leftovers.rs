//! Names what `drop` leaves on the application's tables: indexes, daily partitions and the
//! privileges of the relay's role.
//!
//! `init` does not record what it has built or granted, and the application may have come to rely
//! on it. So `drop` only prints the statements that remove these things. It does drop an index
//! whose comment says that a trial built it.
//!
//! `DropStep::Keep` holds an object's description and the reason to keep it.
//! `DropStep::DropLocking` holds a description and a statement that locks one of the application's
//! tables.

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::publication;
use pgoutbox_postgres_store::StoredState;
use pgoutbox_postgres_table::{Catalog, StatusColumn, Table};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::teardown::DropStep;
use serde::Deserialize;

use super::privileges::Privileges;
use super::relay_to_drop::RelayToDrop;
use crate::setup::{TRIAL_COMMENT, live};

/// Lists the indexes of the tables `$1` that `init` may have built for one of the columns `$2`.
/// Such an index is not unique, and passes two tests:
///
/// 1. It is for one of the columns. A partial index must have the column in its predicate, whose
///    parse tree (`indpred`) refers to column number N as `:varattno N`. Any other index must start
///    with the column.
/// 2. It has PostgreSQL's default name, `TABLE_COLUMNS_idx`. Only the suffix is checked if the
///    index has an expression, or if its name is over 60 bytes and so may be truncated.
///
/// A parent's indexes come last, because dropping one can drop those of its children.
const INIT_INDEXES_SQL: &str = "\
SELECT format('%I.%I', nspname, index.relname) AS name, obj_description(indexrelid, 'pg_class') AS comment
FROM pg_index
JOIN pg_class AS index ON index.oid = indexrelid
JOIN pg_class AS outbox ON outbox.oid = indrelid
JOIN pg_namespace AS schema ON schema.oid = index.relnamespace
WHERE indrelid = ANY ($1::bigint[]::oid[]) AND NOT indisunique AND index.relname ~ '_idx[0-9]*$'
  AND EXISTS (SELECT FROM pg_attribute
              WHERE attrelid = indrelid AND attname::text = ANY ($2::text[])
                AND coalesce(strpos(indpred::text, ':varattno ' || attnum || ' ') > 0, attnum = indkey[0]))
  AND (octet_length(index.relname) > 60 OR indexprs IS NOT NULL
       OR regexp_replace(index.relname, '_idx[0-9]*$', '') = (
           SELECT outbox.relname || '_' || string_agg(attname, '_' ORDER BY place)
           FROM unnest(indkey::int2[]) WITH ORDINALITY AS key (number, place)
           JOIN pg_attribute ON attrelid = indrelid AND attnum = number))
ORDER BY outbox.relhassubclass, 1";

/// Puts a statement on its own indented line below the text of a step, so that it is easy to copy.
const STATEMENT_LINE_BREAK: &str = "\n           ";

/// Finds what remains after `dropped_relays` are dropped.
pub(super) struct LeftoverSearch<'a> {
    pub(super) session: &'a SqlSession,
    pub(super) dropped_relays: &'a [RelayToDrop],
    /// The role that the relay connects as, if it is known.
    pub(super) role: Option<&'a str>,
    /// Whether the schema `pgoutbox` is dropped, and with it all privileges on its objects.
    pub(super) drops_schema: bool,
}

#[derive(Deserialize)]
struct FoundIndex {
    /// Qualified and quoted for SQL.
    name: String,
    comment: Option<String>,
}

impl LeftoverSearch<'_> {
    /// Returns a step for each leftover. A failed search becomes a step too, because it must not
    /// keep an operator from dropping a slot.
    pub(super) async fn steps(&self) -> Vec<DropStep> {
        self.try_steps().await.unwrap_or_else(|failure| {
            let what = "any indexes and privileges from `init`".to_owned();
            vec![DropStep::Keep(what, format!("cannot list them: {failure}"))]
        })
    }

    async fn try_steps(&self) -> Result<Vec<DropStep>, Failure> {
        let Some(relay) = self.dropped_relays.first() else { return Ok(Vec::new()) };
        let Some(source) = &relay.source else { return Ok(Vec::new()) };
        let (dropped, remaining): (Vec<_>, Vec<_>) =
            relay.relays.iter().partition(|stored| self.is_target(stored));

        // The state also knows the tables that were removed from the configuration.
        let stored_oids = dropped.iter().flat_map(|stored| stored.table_oids()).collect();
        let catalog = Catalog::read(self.session, source, stored_oids).await?;
        let tables: Vec<_> = catalog.tables.values().chain(catalog.unconfigured.values()).collect();

        let mut steps = Vec::new();
        for table in &tables {
            // A table that another relay still reads needs its indexes and partitions, so they are
            // not leftovers.
            if !remaining.iter().any(|stored| stored.table_oids().contains(&table.oid)) {
                steps.extend(self.index_steps(table, &dropped).await?);
                steps.extend(self.daily_partitions_step(table).await?);
            }
        }
        if let Some(role) = self.role {
            // The privileges on partitions and inheritance children count too.
            let oids: Vec<u32> =
                tables.iter().flat_map(|table| table.member_oids.iter().copied()).collect();
            let privileges = Privileges::read(self.session, role, &oids, self.drops_schema).await?;
            steps.extend(privileges_step(role, &privileges, &remaining));
        }
        Ok(steps)
    }

    fn is_target(&self, stored: &StoredState) -> bool {
        self.dropped_relays.iter().any(|it| it.name.as_ref() == Some(&stored.row.slot))
    }

    /// Returns a step for each index that `init` may have built on a status, transaction ID or
    /// order column of `table`. `dropped` is the stored state of the relays that are being
    /// dropped.
    async fn index_steps(
        &self,
        table: &Table,
        dropped: &[&StoredState],
    ) -> Result<Vec<DropStep>, Failure> {
        // The status column in a relay's stored state (`mark`) may differ from the configured one,
        // so both are considered.
        let stored_status_columns =
            dropped.iter().filter_map(|stored| stored.entry(table)?.mark.clone());
        let status_columns = stored_status_columns.chain(StatusColumn::of(table).ok().flatten());
        let mut columns: Vec<String> =
            status_columns.map(|status| status.with_current_name(table).column).collect();
        columns.extend(table.xid_column.clone());
        columns.extend(table.order_column.clone());
        columns.extend(table.sorting_time().map(|time| time.name().to_owned()));

        // The indexes that `init` builds on a hypertable's chunks may outlast that of the
        // hypertable.
        let is_hypertable = publication::is_hypertable(self.session, &table.name).await?;
        let oids: Vec<i64> = match is_hypertable {
            true => table.member_oids.iter().copied().map(i64::from).collect(),
            false => vec![i64::from(table.oid)],
        };
        let found: Vec<FoundIndex> =
            self.session.read("listing indexes", INIT_INDEXES_SQL, &[&oids, &columns]).await?;
        // The index of a partitioned table or a hypertable cannot be dropped concurrently.
        let (caution, command) = match table.is_partitioned || is_hypertable {
            true => (", which locks the table", "SET lock_timeout = '500ms'; DROP INDEX"),
            false => ("", "DROP INDEX CONCURRENTLY"),
        };
        let step = |FoundIndex { name, comment }| {
            // An index that a trial built is dropped, unless none of the dropped relays has stored
            // state.
            if comment.as_deref() == Some(TRIAL_COMMENT) && !dropped.is_empty() {
                return DropStep::DropLocking(
                    format!("index {name}"),
                    format!("DROP INDEX {name}"),
                );
            }
            let advice = format!(
                "it matches an index that `init` builds; if the application does not need it, drop it{caution}:"
            );
            DropStep::Keep(
                format!("index {name}"),
                format!("{advice}{STATEMENT_LINE_BREAK}{command} {name};"),
            )
        };
        Ok(found.into_iter().map(step).collect())
    }

    /// Returns a note that nothing maintains the table's daily partitions any more, if it has such
    /// partitions.
    async fn daily_partitions_step(&self, table: &Table) -> Result<Option<DropStep>, Failure> {
        if !table.is_partitioned || !live::partitioning(self.session, &table.name).await?.is_daily {
            return Ok(None);
        }
        let why = "no relay creates or drops them any more, so later rows will go to the default partition";
        Ok(Some(DropStep::Keep(
            format!("daily partitions of table {}", table.name),
            why.to_owned(),
        )))
    }
}

/// Returns the step that explains how to revoke the role's privileges, if it has any. The stored
/// state does not record a relay's role, so a `remaining` relay may share it, unless it is
/// streaming as another role.
fn privileges_step(
    role: &str,
    privileges: &Privileges,
    remaining: &[&StoredState],
) -> Option<DropStep> {
    if privileges.revocations.is_empty() {
        return None;
    }
    let what = format!("privileges of role {role}");
    if privileges.is_application_role {
        let why = "it owns or writes to an outbox table, so the application may need them";
        return Some(DropStep::Keep(what, why.to_owned()));
    }

    // All shards of a set have the same `set_name`, so a set is named only once.
    let may_share_role =
        remaining.iter().filter(|it| !privileges.slots_of_other_roles.contains(&it.row.slot));
    let mut relay_names: Vec<&str> = may_share_role.map(|stored| stored.set_name()).collect();
    relay_names.dedup();
    if !relay_names.is_empty() {
        let why = format!("a remaining relay ({}) may need them", relay_names.join(", "));
        return Some(DropStep::Keep(what, why));
    }

    let mut advice = String::new();
    if let Some(database) = &privileges.other_database {
        advice.push_str(&format!(
            "it is also used in database `{database}`, and keeps what it needs there; "
        ));
    }
    if let Some(object) = &privileges.other_use {
        advice.push_str(&format!(
            "it also owns or has privileges on {object}, which `init` does not grant; "
        ));
    }
    advice.push_str(match privileges.other_database {
        Some(_) => "if nothing else connects to this database as this role, revoke them:",
        None => "if nothing else connects as this role, revoke them:",
    });
    for statement in &privileges.revocations {
        advice.push_str(&format!("{STATEMENT_LINE_BREAK}{statement};"));
    }
    Some(DropStep::Keep(what, advice))
}
