//! Finds out, without changing anything, what a trial would have to do to its publication.

use std::collections::BTreeSet;

use super::{Context, coverage};
use crate::config::PostgresConfig;
use crate::postgres::client::SqlSession;
use crate::postgres::replication::publication;
use crate::postgres::store::Stored;
use crate::postgres::table::Catalog;
use crate::primitives::failure::Failure;

const MAY_PUBLISH: &str = "\
SELECT coalesce((SELECT pg_has_role(pubowner, 'USAGE') FROM pg_publication WHERE pubname = $1::text::name),
                has_database_privilege(current_database(), 'CREATE'))
       AND NOT EXISTS (SELECT FROM pg_class WHERE oid = ANY ($2::bigint[]::oid[]) AND NOT pg_has_role(relowner, 'USAGE'))";

const PERSISTENT_SLOTS: &str = "\
SELECT slot_name::text FROM pg_replication_slots
WHERE plugin = 'pgoutput' AND database = current_database() AND NOT temporary";

/// What `init` would have to do before the configured publication can be read.
#[derive(Debug)]
pub enum PublicationNeed {
    Nothing,
    /// It must create the publication or add to it, and nothing speaks against that.
    Change,
    /// It must add to a publication that another client may be reading.
    SharedChange(Failure),
    /// The role lacks the privileges for the change.
    Denied(Failure),
}

impl PublicationNeed {
    pub async fn find(context: &Context<'_>) -> Result<Self, Failure> {
        let Context { config, settings, session } = *context;
        if coverage(session, config).await?.gaps.is_empty() {
            return Ok(Self::Nothing);
        }
        let source = &config.source;
        let name = &source.publication;
        let doing = format!("inspecting publication `{name}`");
        let exists = publication::exists(session, name).await?;

        let catalog = Catalog::read(session, source, Vec::new()).await?;
        let oids: Vec<i64> = catalog.tables.keys().copied().map(i64::from).collect();
        if !session.query_one(&doing, MAY_PUBLISH, &[name, &oids]).await?.get::<_, bool>(0) {
            let role = &settings.user;
            if exists {
                let message =
                    format!("role `{role}` may not add the table to publication `{name}`");
                let fix = "run this command once with an administrator's `--url`";
                return Ok(Self::Denied(Failure::fixable(message).fix(fix)));
            }
            let tables = publication::tables(session, source).await?;
            let sql = publication::create_sql(source, &tables, &Default::default());
            let message = format!("role `{role}` may not create publication `{name}`");
            let fix = publication::create_as_administrator(&sql);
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

/// The name of another slot or relay in the database. The server does not record which publication
/// a slot is read with, and a relay has no slot during its first backfill.
async fn other_possible_reader(
    session: &SqlSession,
    source: &PostgresConfig,
) -> Result<Option<String>, Failure> {
    let slots = session.query("listing slots", PERSISTENT_SLOTS, &[]).await?;
    let mut names: BTreeSet<String> = slots.iter().map(|row| row.get(0)).collect();
    // A role that cannot read the relays still sees their slots.
    let relays = Stored::all(session).await.unwrap_or_default();
    names.extend(relays.into_iter().map(|relay| relay.row.slot));
    Ok(names.into_iter().find(|name| Some(name) != source.slot.as_ref()))
}
