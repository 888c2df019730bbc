//! Determines whether a trial (`run --url`) must create or extend its publication, and whether it
//! may do so.
//!
//! The trial uses the result to plan its setup. This module changes nothing in the database.

use std::collections::BTreeSet;

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::publication;
use pgoutbox_postgres_store::StoredState;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;

use super::Context;

/// Whether the role may publish the tables with the OIDs `$2` in the publication `$1`. It must own
/// all these tables. It must also own the publication or, if that is missing, be able to create it.
const MAY_PUBLISH_SQL: &str = "\
SELECT coalesce((SELECT pg_has_role(pubowner, 'USAGE') FROM pg_publication WHERE pubname = $1::text::name),
                has_database_privilege(current_database(), 'CREATE'))
       AND NOT EXISTS (SELECT FROM pg_class WHERE oid = ANY ($2::bigint[]::oid[]) AND NOT pg_has_role(relowner, 'USAGE'))";

const PERSISTENT_SLOTS_SQL: &str = "\
SELECT slot_name::text FROM pg_replication_slots
WHERE plugin = 'pgoutput' AND database = current_database() AND NOT temporary";

/// What `init` would have to do before the configured publication can be read.
#[derive(Debug)]
pub enum PublicationNeed {
    /// The publication already covers the tables.
    Nothing,
    /// The publication must be created or extended, which is permitted and affects no other client.
    Change,
    /// The publication must be extended, but another client may be reading it. The failure names
    /// that client.
    SharedChange(Failure),
    /// The role lacks the privileges for the change.
    Denied(Failure),
}

impl PublicationNeed {
    /// Compares the publication with the configured tables. If it must change, checks the role's
    /// privileges and looks for other readers.
    #[boxed]
    pub async fn find(context: &Context<'_>) -> Result<Self, Failure> {
        let Context { config, settings, session, .. } = *context;
        let catalog = context.catalog().await?;
        if super::coverage(session, config, &catalog).await?.omissions.is_empty() {
            return Ok(Self::Nothing);
        }
        let source = &config.source;
        let name = &source.publication;
        let error_context = format!("inspecting publication `{name}`");
        let exists = publication::exists(session, name).await?;
        let oids: Vec<i64> = catalog.tables.keys().copied().map(i64::from).collect();
        let may_publish: bool =
            session.query_one(&error_context, MAY_PUBLISH_SQL, &[name, &oids]).await?.get(0);
        if !may_publish {
            let role = &settings.user;
            if exists {
                let message =
                    format!("role `{role}` may not add the table to publication `{name}`");
                let fix = "run this command once with an administrator's `--url`";
                return Ok(Self::Denied(Failure::fixable(message).fix(fix)));
            }
            let tables = publication::configured_tables(session, source).await?;
            // Only shards have row filters, so a trial's publication needs none.
            let sql = publication::create_sql(source, &tables, &publication::RowFilters::new());
            let message = format!("role `{role}` may not create publication `{name}`");
            let fix = publication::create_as_administrator_fix(&sql);
            return Ok(Self::Denied(Failure::fixable(message).fix(fix)));
        }

        if exists && let Some(other) = other_possible_reader(session, source).await? {
            let message = format!(
                "publication `{name}` lacks the table, and changing it could affect the reader `{other}`"
            );
            let fix =
                "to use logical replication, set another `publication` in a configuration file";
            return Ok(Self::SharedChange(Failure::fixable(message).fix(fix)));
        }
        Ok(Self::Change)
    }
}

/// Returns the name of any other slot or relay in the database. Every slot counts, because the
/// server does not record which publication it is read with. Relays count too, because a relay has
/// no slot during its first backfill.
async fn other_possible_reader(
    session: &SqlSession,
    source: &PostgresConfig,
) -> Result<Option<String>, Failure> {
    let slots = session.query("listing slots", PERSISTENT_SLOTS_SQL, &[]).await?;
    let mut names: BTreeSet<String> = slots.iter().map(|row| row.get(0)).collect();
    // The role may lack access to the stored state. That failure is ignored, because the query
    // above has already found every relay that has a slot.
    let relays = StoredState::all(session).await.unwrap_or_default();
    names.extend(relays.into_iter().map(|relay| relay.row.slot));
    Ok(names.into_iter().find(|name| Some(name) != source.slot.as_ref()))
}
