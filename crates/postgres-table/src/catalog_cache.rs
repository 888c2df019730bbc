//! Lets the steps of one command share a [`Catalog`], because describing the tables is most of what
//! `init` and `check` cost the server. The tables are described again only if the catalog [is
//! stale](Catalog::is_stale), as after the command's own DDL.

use parking_lot::Mutex;
use pgoutbox_config::{PostgresConfig, Shard};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;

use super::Catalog;

/// The last catalog that was read, with the shard for which it was read. One cache serves one
/// database role and one configuration.
///
/// A cached catalog can miss a concurrent change to a column, or to its stored history. A
/// transaction that writes the relay's state therefore uses [`Catalog::read`].
#[derive(Debug, Default)]
pub struct CatalogCache(Mutex<Option<(Shard, Catalog)>>);

impl CatalogCache {
    /// Returns what [`Catalog::read`] would, from the cache if possible. `known` has the OIDs of
    /// tables to describe in addition to the configured ones.
    #[boxed]
    pub async fn read(
        &self,
        session: &SqlSession,
        source: &PostgresConfig,
        known: Vec<u32>,
    ) -> Result<Catalog, Failure> {
        let shard = source.sharding.own_shard;
        if let Some(cached) = self.find(shard, &known)
            && !cached.is_stale(session, source).await?
        {
            return Ok(cached);
        }

        let catalog = Box::pin(Catalog::read(session, source, known)).await?;
        // A catalog with unconfigured or dropped tables is specific to `known`, so it is not
        // cached.
        if catalog.unconfigured.is_empty() && catalog.dropped.is_empty() {
            *self.0.lock() = Some((shard, catalog.clone()));
        }
        Ok(catalog)
    }

    /// Returns the cached catalog if it belongs to `shard` and has all `known` tables.
    fn find(&self, shard: Shard, known: &[u32]) -> Option<Catalog> {
        let cached = self.0.lock();
        let (cached_shard, catalog) = cached.as_ref()?;
        let has_known_tables = known.iter().all(|oid| catalog.tables.contains_key(oid));
        (*cached_shard == shard && has_known_tables).then(|| catalog.clone())
    }
}
