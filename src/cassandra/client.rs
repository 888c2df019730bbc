//! A connection to the cluster. It never retries a statement or lowers its consistency.

mod value;
mod error;
mod connect;
mod renewal;

use std::fmt;
use std::sync::Arc;

use futures_util::future::{join_all, try_join_all};
use scylla::response::{PagingState, PagingStateResponse};
pub use scylla::statement::Consistency;
use scylla::statement::Statement;
use scylla::statement::batch::{Batch, BatchType};

pub use self::error::{ReadSplitter, is_invalid};
use self::renewal::RenewingSession;
pub use self::value::{Cells, Param, Rows};
use crate::config::CassandraConfig;
use crate::primitives::failure::Failure;

/// Statements that one call has in flight.
const CONCURRENCY: usize = 64;
const PAGE_ROWS: i32 = 500;

#[derive(Clone, Debug)]
pub struct Client {
    session: Arc<RenewingSession>,
    user: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableName {
    pub keyspace: String,
    pub table: String,
}

/// A CQL statement with its values.
#[derive(Clone, Debug)]
pub struct Query {
    text: Arc<str>,
    values: Vec<Param>,
}

/// The pages of one result.
#[derive(Debug)]
pub struct Pager<'a> {
    client: &'a Client,
    table: &'a TableName,
    query: Query,
    consistency: Consistency,
    state: Option<PagingState>,
}

impl Client {
    pub async fn connect(config: &CassandraConfig) -> Result<Self, Failure> {
        let session = Arc::new(RenewingSession::open(config).await?);
        Ok(Self { session, user: config.login.as_ref().map(|(user, _)| user.clone()) })
    }

    /// The data center of each node.
    pub fn datacenters(&self) -> Vec<String> {
        connect::datacenters(self.session.current().get_session())
    }

    /// Runs a statement whose result is small. `table` is for error messages.
    pub async fn run(
        &self,
        table: &TableName,
        query: &Query,
        consistency: Consistency,
    ) -> Result<Rows, Failure> {
        let session = self.session.current();
        let result = session.execute_unpaged(query.statement(consistency), &query.values);
        Rows::of(
            Box::pin(result)
                .await
                .map_err(|error| self.failure(table, &query.text, Some(consistency), &error))?,
        )
    }

    /// Runs statements concurrently, and returns their results in order.
    pub async fn run_all(
        &self,
        table: &TableName,
        queries: &[Query],
        consistency: Consistency,
    ) -> Result<Vec<Rows>, Failure> {
        let mut results = Vec::with_capacity(queries.len());
        for chunk in queries.chunks(CONCURRENCY) {
            let running: Vec<_> = chunk.iter().map(|it| self.run(table, it, consistency)).collect();
            results.extend(try_join_all(running).await?);
        }
        Ok(results)
    }

    /// The same with a result for each statement. After a failure, later statements may be omitted.
    pub async fn run_each(
        &self,
        table: &TableName,
        queries: &[Query],
        consistency: Consistency,
    ) -> Vec<Result<Rows, Failure>> {
        let mut results = Vec::with_capacity(queries.len());
        for chunk in queries.chunks(CONCURRENCY) {
            let running: Vec<_> = chunk.iter().map(|it| self.run(table, it, consistency)).collect();
            results.extend(join_all(running).await);
            if results.iter().any(Result::is_err) {
                break;
            }
        }
        results
    }

    /// Writes to one partition atomically, at `QUORUM`. A condition is evaluated at `SERIAL`.
    pub async fn batch(&self, table: &TableName, queries: &[Query]) -> Result<Rows, Failure> {
        let mut batch = Batch::new(BatchType::Unlogged);
        batch.set_consistency(Consistency::Quorum);
        queries.iter().for_each(|query| batch.append_statement(&*query.text));
        let values: Vec<&[Param]> = queries.iter().map(|query| &*query.values).collect();
        let result = Box::pin(self.session.current().batch(&batch, values)).await;
        Rows::of(result.map_err(|error| self.failure(table, "BATCH", None, &error))?)
    }

    pub fn pages<'a>(
        &'a self,
        table: &'a TableName,
        query: Query,
        consistency: Consistency,
    ) -> Pager<'a> {
        Pager { client: self, table, query, consistency, state: Some(PagingState::start()) }
    }

    /// Runs DDL, and waits until the nodes agree on the schema.
    pub async fn create(&self, table: &TableName, statement: &str) -> Result<(), Failure> {
        let result =
            Box::pin(self.session.current().get_session().query_unpaged(statement, ())).await;
        result.map(drop).map_err(|error| self.failure(table, statement, None, &error))
    }

    fn failure(
        &self,
        table: &TableName,
        statement: &str,
        consistency: Option<Consistency>,
        error: &scylla::errors::ExecutionError,
    ) -> Failure {
        error::of_statement(error, statement, consistency, table, self.user.as_deref())
    }
}

impl Pager<'_> {
    pub async fn next(&mut self) -> Result<Option<Vec<Cells>>, Failure> {
        let Self { client, table, query, consistency, state } = self;
        let Some(from) = state.clone() else { return Ok(None) };
        let statement = query.statement(*consistency).with_page_size(PAGE_ROWS);
        let page =
            Box::pin(client.session.current().execute_single_page(statement, &query.values, from))
                .await;
        let (result, next) =
            page.map_err(|error| client.failure(table, &query.text, Some(*consistency), &error))?;
        *state = match next {
            PagingStateResponse::HasMorePages { state } => Some(state),
            PagingStateResponse::NoMorePages => None,
        };
        Ok(Some(Rows::of(result)?.rows))
    }

    pub async fn all(mut self) -> Result<Vec<Cells>, Failure> {
        let mut rows = Vec::new();
        while let Some(page) = self.next().await? {
            rows.extend(page);
        }
        Ok(rows)
    }
}

impl Query {
    pub fn new(text: impl Into<Arc<str>>, values: impl Into<Vec<Param>>) -> Self {
        Self { text: text.into(), values: values.into() }
    }

    /// The approximate size of its values, in bytes.
    pub fn size(&self) -> usize {
        self.values.iter().map(Param::size).sum()
    }

    fn statement(&self, consistency: Consistency) -> Statement {
        let mut statement = Statement::new(&*self.text);
        statement.set_consistency(consistency);
        statement
    }
}

impl TableName {
    pub fn new(keyspace: &str, table: &str) -> Self {
        Self { keyspace: keyspace.to_owned(), table: table.to_owned() }
    }

    pub fn cql(&self) -> String {
        format!("{}.{}", identifier(&self.keyspace), identifier(&self.table))
    }
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.keyspace, self.table)
    }
}

pub fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

pub fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Splits writes to one partition into batches of about 1 MiB, far below the server's limit for a mutation.
pub fn batches(queries: Vec<Query>) -> Vec<Vec<Query>> {
    let mut batches = Vec::<Vec<Query>>::new();
    let mut size = 0;
    for query in queries {
        size += query.size();
        match batches.last_mut().filter(|batch| size <= 1 << 20 && batch.len() < 500) {
            Some(batch) => batch.push(query),
            None => {
                size = query.size();
                batches.push(vec![query]);
            }
        }
    }
    batches
}
