//! Outbox tables that cost more than they should, or that would be of little help after a lost slot.

use postgres_protocol::escape::escape_identifier;

use crate::postgres::preflight::{Context, polling};
use crate::postgres::replication::publication;
use crate::postgres::replication::quote::{TableName, dollar_quote, literal};
use crate::postgres::store::{Stored, relays};
use crate::postgres::table::Catalog;
use crate::primitives::failure::Failure;
use crate::report::finding::Finding;

// - Whether row security applies: the server knows owners, superusers and those who bypass it.
// - Invalid indexes. That of a partitioned table itself is invalid while a partition lacks its own, which is no
//   failure.
// - Whether a column that counts up has to be a serial: before 17, partitioned tables have no identities.
// - Roles that may insert into the table: they need a grant on a serial's sequence too.
const TABLE: &str = "\
SELECT row_security_active(class.oid),
       ARRAY(SELECT format('%I.%I', index_schema.nspname, index.relname)
             FROM pg_index AS entry
             JOIN pg_class AS index ON index.oid = entry.indexrelid
             JOIN pg_namespace AS index_schema ON index_schema.oid = index.relnamespace
             WHERE (entry.indrelid = class.oid
                    OR entry.indrelid IN (SELECT relid FROM pg_partition_tree(class.oid)))
               AND index.relkind = 'i'
               AND NOT entry.indisvalid
             ORDER BY 1),
       class.relkind = 'p' AND current_setting('server_version_num')::integer < 170000,
       ARRAY(SELECT DISTINCT coalesce(quote_ident(role.rolname), 'PUBLIC')
             FROM aclexplode(class.relacl) AS entry
             LEFT JOIN pg_roles AS role ON role.oid = entry.grantee
             WHERE entry.privilege_type = 'INSERT' AND entry.grantee <> class.relowner)
FROM pg_class AS class
JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
WHERE schema.nspname = $1::text::name
  AND class.relname = $2::text::name";

pub(super) async fn ask(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let mut findings = Vec::new();
    let role = &context.settings.user;
    findings.extend(deleted_at_once(context).await?);
    for rows in
        Catalog::read(context.session, &context.config.source, Vec::new()).await?.tables.values()
    {
        let table = &rows.name;
        let doing = format!("reading catalog entries for `{}`", rows.name);
        let row = context.session.query_opt(&doing, TABLE, &[&table.schema, &table.table]).await?;
        // The coverage reports a table that does not exist.
        let Some(row) = row else { continue };
        findings.extend(polling::unordered_sequence(rows, "backfilled events"));
        let mut warn = |message: String, fix: String| {
            let subject = format!("table `{}`", rows.name);
            findings.push(Finding::warning(subject, message).fix(fix));
        };
        for index in row.get::<_, Vec<String>>(1) {
            let message = "is invalid: its build failed, but every insert still updates it";
            let fix = format!("`REINDEX INDEX CONCURRENTLY {index}`");
            warn(format!("index `{index}` {message}"), fix);
        }
        if rows.order.is_none() {
            let message = "has no identity or serial column: if the slot is lost, unpublished \
                           events can be backfilled, but not in order";
            let add = add_column(&rows.name.sql(), row.get(2), &row.get::<_, Vec<String>>(3));
            let fix = format!("{add} (this rewrites the table under an exclusive lock)");
            warn(message.to_owned(), fix);
        }
        if row.get(0) {
            let message = format!(
                "has row-level security that role `{role}` does not bypass: if the slot is lost, \
                 the relay cannot count unpublished rows"
            );
            // A policy that lets the role see every row would not do: the relay does not trust policies.
            warn(message, format!("`ALTER ROLE {} BYPASSRLS`", escape_identifier(role)));
        }
    }
    Ok(findings)
}

/// Rows that were there within the last hour are gone, and no recovery could send them.
async fn deleted_at_once(context: &Context<'_>) -> Result<Option<Finding>, Failure> {
    let Context { config, session, .. } = context;
    let Some(slot) = &config.source.slot else { return Ok(None) };
    // Events may be in no table at all, and without a marker nobody knows of any.
    if !config.source.messages.is_empty()
        || Stored::read(session, slot).await?.is_none_or(|it| it.current().is_none())
    {
        return Ok(None);
    }
    let Some(at) = relays::published_lately(session, slot).await? else { return Ok(None) };
    for table in &publication::tables(session, &config.source).await? {
        let sql = format!("SELECT EXISTS (SELECT FROM {})", TableName::from(table).sql());
        if session.query_one("checking for rows", &sql, &[]).await?.get(0) {
            return Ok(None);
        }
    }
    let message = format!(
        "are empty although events were published at {at}: if the slot is lost, rows that are \
         deleted immediately cannot be backfilled"
    );
    let fix = "keep rows for a few days before deleting them";
    Ok(Some(Finding::warning("outbox tables", message).fix(fix)))
}

fn add_column(table: &str, needs_serial: bool, writers: &[String]) -> String {
    let kind = match needs_serial {
        true => "bigserial",
        false => "bigint GENERATED BY DEFAULT AS IDENTITY",
    };
    let add = format!("`ALTER TABLE {table} ADD COLUMN seq {kind}`");
    if !needs_serial || writers.is_empty() {
        return add;
    }
    // `pg_get_serial_sequence` would give the name, but GRANT takes no expression.
    let body = format!(
        "BEGIN EXECUTE format('GRANT USAGE ON SEQUENCE %s TO %s', pg_get_serial_sequence({}, 'seq'), {}); END",
        literal(table),
        literal(&writers.join(", ")),
    );
    let quote = dollar_quote(&body);
    format!("{add}, `DO {quote} {body} {quote}`")
}
