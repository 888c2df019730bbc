//! Gives the other store modules access to `pgoutbox_state`, a table of JSON documents.
//!
//! The column `relay` is the partition key, and `kind` and `name` identify a row within a
//! partition. The column `meta` holds the document, and `body` can hold binary data with it.
//!
//! Every write is a lightweight transaction. Mixing in plain writes would break the order that
//! Paxos gives a partition.

use bytes::Bytes;
use pgoutbox_config::CassandraConfig;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::{Client, Consistency, Param, Query, TableName};
use crate::schema;

/// One partition of the table.
#[derive(Clone, Debug)]
pub struct StatePartition {
    pub client: Client,
    pub table: TableName,
    /// The partition key.
    pub key: String,
}

const ROW_CONDITION: &str = "relay = ? AND kind = ? AND name = ?";

impl StatePartition {
    pub fn new(client: &Client, config: &CassandraConfig, key: String) -> Self {
        Self { client: client.clone(), table: schema::state(config).name, key }
    }

    /// Reads all documents of one kind, each paired with its name.
    pub async fn list<T: DeserializeOwned>(&self, kind: &str) -> Result<Vec<(String, T)>, Failure> {
        let text =
            format!("SELECT name, meta FROM {} WHERE relay = ? AND kind = ?", self.table.cql());
        let query = Query::new(text, [(*self.key).into(), kind.into()]);
        let rows = self.client.pages(&self.table, query, Consistency::Quorum).all().await?;
        let document =
            |name: Option<&str>, meta| Ok((name.unwrap_or_default().to_owned(), self.parse(meta)?));
        rows.iter().map(|row| document(row.text(0), row.text(1))).collect()
    }

    /// Reads one document. Returns `None` if its row does not exist.
    pub async fn get<T: DeserializeOwned>(
        &self,
        kind: &str,
        name: &str,
    ) -> Result<Option<T>, Failure> {
        let rows = self
            .client
            .run(&self.table, &self.select("meta", kind, name), Consistency::Quorum)
            .await?;
        rows.rows.first().map(|row| self.parse(row.text(0))).transpose()
    }

    /// Writes `new` if the stored document equals `old`, where `None` expects no document. Returns
    /// whether it was written.
    pub async fn compare_and_set<T: Serialize>(
        &self,
        kind: &str,
        name: &str,
        old: Option<&T>,
        new: &T,
    ) -> Result<bool, Failure> {
        let text =
            format!("UPDATE {} SET meta = ? WHERE {ROW_CONDITION} IF meta = ?", self.table.cql());
        let old = old.map_or(Param::Null, |old| Param::Text(to_json(old)));
        self.apply(Query::new(
            text,
            [Param::Text(to_json(new)), (*self.key).into(), kind.into(), name.into(), old],
        ))
        .await
    }

    #[boxed]
    pub async fn remove(&self, kind: &str, name: &str) -> Result<(), Failure> {
        let text = format!("DELETE FROM {} WHERE {ROW_CONDITION} IF EXISTS", self.table.cql());
        self.apply(Query::new(text, [(*self.key).into(), kind.into(), name.into()])).await.map(drop)
    }

    /// Returns the names of the cluster and of this table, which tell it from a restored copy.
    pub async fn location(&self) -> Result<String, Failure> {
        let query = Query::new("SELECT cluster_name FROM system.local", []);
        let rows = self.client.run(&self.table, &query, Consistency::LocalOne).await?;
        let cluster = rows.rows.first().and_then(|row| row.text(0)).unwrap_or_default();
        Ok(format!("{cluster}/{}", self.table))
    }

    /// Runs a conditional statement, and returns whether it took effect.
    #[boxed]
    pub async fn apply(&self, query: Query) -> Result<bool, Failure> {
        Ok(self.client.run(&self.table, &query, Consistency::Quorum).await?.is_applied())
    }

    /// Builds the query for some comma-separated columns of one row.
    pub fn select(&self, columns: &str, kind: &str, name: &str) -> Query {
        let text = format!("SELECT {columns} FROM {} WHERE {ROW_CONDITION}", self.table.cql());
        Query::new(text, [(*self.key).into(), kind.into(), name.into()])
    }

    /// Builds the statement that writes a document, and its body if one is given. The statement has
    /// no condition of its own, so it must run in a conditional batch.
    pub fn upsert_statement(
        &self,
        kind: &str,
        name: &str,
        document: &impl Serialize,
        body: Option<Bytes>,
    ) -> Query {
        let set = if body.is_some() { "meta = ?, body = ?" } else { "meta = ?" };
        let values = [Param::Text(to_json(document))].into_iter().chain(body.map(Param::Bytes));
        let values: Vec<_> = values.chain([&*self.key, kind, name].map(Param::from)).collect();
        Query::new(format!("UPDATE {} SET {set} WHERE {ROW_CONDITION}", self.table.cql()), values)
    }

    /// Builds the statement that deletes the rows strictly between two names. It must run in a
    /// conditional batch.
    pub fn delete_range_statement(&self, kind: &str, after: &str, before: &str) -> Query {
        let text = format!(
            "DELETE FROM {} WHERE relay = ? AND kind = ? AND name > ? AND name < ?",
            self.table.cql()
        );
        Query::new(text, [&*self.key, kind, after, before].map(Param::from))
    }

    /// Parses the value of a `meta` column. A NULL value is invalid.
    pub fn parse<T: DeserializeOwned>(&self, meta: Option<&str>) -> Result<T, Failure> {
        serde_json::from_str(meta.unwrap_or_default()).map_err(|error| {
            Failure::definite(format!("`{}` has an invalid row for `{}`", self.table, self.key))
                .cause(error)
                .fix("run the pgoutbox version that wrote it, or a later one")
        })
    }
}

/// Serializes a document. This cannot fail, because all map keys in the documents can be written as
/// JSON strings.
pub fn to_json(document: &impl Serialize) -> String {
    serde_json::to_string(document).unwrap_or_default()
}
