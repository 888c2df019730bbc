//! Warns, in `pgoutbox init`, if another relay's role can read this relay's parked events.
//!
//! All relays of a database share the table `pgoutbox.parked`, and each role is granted all of it.

use crate::postgres::client::SqlSession;
use crate::postgres::table::Catalog;
use crate::primitives::failure::Failure;
use crate::report::finding::Finding;

/// Lists the other relays' roles that can read parked events, although they cannot read one of this
/// relay's outbox tables. `$1` is this relay's role, and `$2` has the OIDs of those tables.
///
/// The stored state does not record a relay's role, so any role that was granted `INSERT` on
/// `pgoutbox.parked` counts as a relay's role. That leaves out monitoring roles. Administrators are
/// left out too, and so is a group that this relay's role belongs to. If the relay has no tables,
/// it reads only logical messages, and every other relay's role is listed.
const OTHER_READERS_SQL: &str = "\
SELECT reader.rolname::text
FROM pg_class AS parked
JOIN pg_namespace AS schema ON schema.oid = parked.relnamespace
JOIN pg_roles AS reader ON reader.oid IN (
    SELECT grantee FROM aclexplode(coalesce(parked.relacl, acldefault('r', parked.relowner)))
    WHERE privilege_type = 'INSERT')
WHERE schema.nspname = 'pgoutbox' AND parked.relname = 'parked'
  AND reader.rolname <> $1::text::name
  AND NOT (reader.rolsuper OR reader.rolcreaterole)
  AND (reader.rolcanlogin OR NOT pg_has_role($1::text::name, reader.oid, 'MEMBER'))
  AND has_schema_privilege(reader.oid, schema.oid, 'USAGE')
  AND has_table_privilege(reader.oid, parked.oid, 'SELECT')
  AND (cardinality($2::text[]) = 0
       OR EXISTS (SELECT FROM unnest($2::text[]) AS outbox (id)
                  WHERE NOT has_table_privilege(reader.oid, outbox.id::oid, 'SELECT')))
ORDER BY 1";

/// Returns a warning that names the other relays' roles that can read this relay's parked events,
/// if there are any. `role` is this relay's role.
pub async fn warning(
    session: &SqlSession,
    role: &str,
    catalog: &Catalog,
) -> Result<Option<Finding>, Failure> {
    let outbox_oids: Vec<String> = catalog.tables.keys().map(ToString::to_string).collect();
    let doing = "reading the privileges on `pgoutbox.parked`";
    let rows = session.query(doing, OTHER_READERS_SQL, &[&role, &outbox_oids]).await?;
    if rows.is_empty() {
        return Ok(None);
    }

    let readers: Vec<String> =
        rows.iter().map(|row| format!("`{}`", row.get::<_, &str>(0))).collect();
    let message = format!(
        "is shared by the relays of this database: {} can read and change the payloads that this \
         relay parks, and `{role}` those of the other relays",
        readers.join(", ")
    );
    let fix = "if the services must not see each other's events, give each its own database";
    Ok(Some(Finding::warning("table `pgoutbox.parked`", message).fix(fix)))
}
