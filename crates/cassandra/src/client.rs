//! Runs CQL statements for the whole Cassandra backend, and converts the driver's errors to
//! [`Failure`]s.
//!
//! The client never retries a statement or lowers its consistency. Its methods take a `table` only
//! to name it in errors.
//!
//! - `value` has the data types: a [`Param`] is a bound value, [`Cells`] are the values of one row,
//!   and [`Rows`] is a whole result.
//! - `error` classifies the driver's errors. Its [`ReadSplitter`] tells a caller whether to repeat
//!   a failed read in smaller parts.
//! - `connect` opens the driver's session, and `renewal` replaces that session when a TLS file
//!   changes.

mod value;
mod error;
mod connect;
mod renewal;

use std::fmt;
use std::sync::Arc;

use futures_util::future::{join_all, try_join_all};
use pgoutbox_config::CassandraConfig;
use pgoutbox_primitives::failure::Failure;
use scylla::response::{PagingState, PagingStateResponse};
pub use scylla::statement::Consistency;
use scylla::statement::Statement;
use scylla::statement::batch::{Batch, BatchType};

pub use self::error::{ReadSplitter, is_invalid_statement};
use self::renewal::RenewingSession;
pub use self::value::{Cells, Param, Rows};

/// The maximum number of statements that one call has in flight.
const MAX_CONCURRENT_STATEMENTS: usize = 64;
const PAGE_ROWS: i32 = 500;
/// The maximum size of a batch's values, which is far below the server's limit for a mutation.
const MAX_BATCH_BYTES: usize = 1 << 20;
const MAX_BATCH_STATEMENTS: usize = 500;

/// A connection to the cluster, which its clones share.
#[derive(Clone, Debug)]
pub struct Client {
    session: Arc<RenewingSession>,
    /// The login name, for the `GRANT` statements that a fix suggests.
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

/// Fetches the result of one query page by page.
#[derive(Debug)]
pub struct Pager<'a> {
    client: &'a Client,
    table: &'a TableName,
    query: Query,
    consistency: Consistency,
    /// Where the next page starts, or `None` after the last page.
    state: Option<PagingState>,
}

impl Client {
    pub async fn connect(config: &CassandraConfig) -> Result<Self, Failure> {
        let session = Arc::new(RenewingSession::open(config).await?);
        Ok(Self { session, user: config.login.as_ref().map(|(user, _)| user.clone()) })
    }

    /// Returns the data center of each node, sorted. A name occurs once per node.
    pub fn datacenters(&self) -> Vec<String> {
        connect::datacenters(self.session.current().get_session())
    }

    /// Runs a statement without paging, so its result must be small.
    pub async fn run(
        &self,
        table: &TableName,
        query: &Query,
        consistency: Consistency,
    ) -> Result<Rows, Failure> {
        let session = self.session.current();
        let execution = session.execute_unpaged(query.statement(consistency), &query.values);
        let result = Box::pin(execution)
            .await
            .map_err(|error| self.failure(table, &query.text, Some(consistency), &error))?;
        Rows::from_result(result)
    }

    /// Runs statements concurrently, and returns their results in order. Fails as soon as one of
    /// them fails.
    pub async fn run_all(
        &self,
        table: &TableName,
        queries: &[Query],
        consistency: Consistency,
    ) -> Result<Vec<Rows>, Failure> {
        let mut results = Vec::with_capacity(queries.len());
        for chunk in queries.chunks(MAX_CONCURRENT_STATEMENTS) {
            let running: Vec<_> = chunk.iter().map(|it| self.run(table, it, consistency)).collect();
            results.extend(try_join_all(running).await?);
        }
        Ok(results)
    }

    /// Runs statements concurrently, and returns the success or failure of each, in order. After a
    /// failure, later statements may not be run, and then have no result.
    pub async fn run_each(
        &self,
        table: &TableName,
        queries: &[Query],
        consistency: Consistency,
    ) -> Vec<Result<Rows, Failure>> {
        let mut results = Vec::with_capacity(queries.len());
        for chunk in queries.chunks(MAX_CONCURRENT_STATEMENTS) {
            let running: Vec<_> = chunk.iter().map(|it| self.run(table, it, consistency)).collect();
            results.extend(join_all(running).await);
            if results.iter().any(Result::is_err) {
                break;
            }
        }
        results
    }

    /// Writes to one partition atomically, at `QUORUM`. An `IF` condition is evaluated at `SERIAL`.
    pub async fn batch(&self, table: &TableName, queries: &[Query]) -> Result<Rows, Failure> {
        let mut batch = Batch::new(BatchType::Unlogged);
        batch.set_consistency(Consistency::Quorum);
        for query in queries {
            batch.append_statement(&*query.text);
        }
        let values: Vec<&[Param]> = queries.iter().map(|query| &*query.values).collect();
        let result = Box::pin(self.session.current().batch(&batch, values)).await;
        Rows::from_result(result.map_err(|error| self.failure(table, "BATCH", None, &error))?)
    }

    pub fn pages<'a>(
        &'a self,
        table: &'a TableName,
        query: Query,
        consistency: Consistency,
    ) -> Pager<'a> {
        Pager { client: self, table, query, consistency, state: Some(PagingState::start()) }
    }

    /// Runs DDL. The driver returns only once the nodes agree on the schema.
    pub async fn run_ddl(&self, table: &TableName, statement: &str) -> Result<(), Failure> {
        let result =
            Box::pin(self.session.current().get_session().query_unpaged(statement, ())).await;
        result.map(drop).map_err(|error| self.failure(table, statement, None, &error))
    }

    /// Classifies a statement's error. `consistency` is the level that the caller chose, or `None`
    /// for batches and DDL.
    fn failure(
        &self,
        table: &TableName,
        statement: &str,
        consistency: Option<Consistency>,
        error: &scylla::errors::ExecutionError,
    ) -> Failure {
        error::classify_statement_error(error, statement, consistency, table, self.user.as_deref())
    }
}

impl Pager<'_> {
    /// Fetches the rows of the next page, or returns `None` after the last page.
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
        Ok(Some(Rows::from_result(result)?.rows))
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

    /// Returns the approximate size of the statement's values, in bytes.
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

    /// Returns the qualified name, quoted for CQL.
    pub fn cql(&self) -> String {
        format!("{}.{}", identifier(&self.keyspace), identifier(&self.table))
    }
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.keyspace, self.table)
    }
}

/// Quotes a name as a CQL identifier.
pub fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Quotes text as a CQL string literal.
pub fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Splits writes to one partition into batches of limited size, keeping their order.
pub fn split_into_batches(queries: Vec<Query>) -> Vec<Vec<Query>> {
    let mut batches = Vec::<Vec<Query>>::new();
    let mut batch_bytes = 0;
    for query in queries {
        batch_bytes += query.size();
        match batches.last_mut() {
            Some(batch) if batch_bytes <= MAX_BATCH_BYTES && batch.len() < MAX_BATCH_STATEMENTS => {
                batch.push(query);
            }
            _ => {
                batch_bytes = query.size();
                batches.push(vec![query]);
            }
        }
    }
    batches
}
