//! Provides [`SqlSession`], the connection on which the backend runs everything except replication.
//!
//! Every request has a client-side deadline, after which the connection is closed. Failures are
//! classified by SQLSTATE.
//!
//! A connection pooler may run each transaction on a different server session. This has two
//! consequences:
//!
//! - Statements are unnamed unless the caller prepares them. Another server session would not know
//!   a statement's name, or would know it for another client's statement. An unnamed statement also
//!   takes only one round trip instead of three.
//! - A session that may be pooled starts each transaction with a *preamble*: the statements that
//!   set its [parameters](super::parameters). They are sent in the same round trip as the query.
//!
//! A session is *dedicated* if it is known to have one server session to itself. Only then does it
//! keep its parameters and [prepared statements](super::recurring) between transactions.

use std::borrow::Cow;
use std::future::pending;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::TryStreamExt as _;
use futures_util::future::join3;
use parking_lot::Mutex;
use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::debug;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Error, Row, SimpleQueryMessage, SimpleQueryRow};

use super::bind::with_inferred_types;
use super::connect::find_primary;
use super::deadline::{Deadline, UNLIMITED_WAIT};
use super::error::{is_persistent, sql_failure, statement_failure};
use super::limits::{Limits, QuerySetting};
use super::recurring::PreparedStatements;
use super::required_role::SERVER_ROLE_SQL;
use super::settings::Settings;

/// The backoff between searches for a new primary while a query gets no response.
const PRIMARY_PROBE_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_secs(2), longest: Duration::from_secs(8) };

/// An SQL connection to PostgreSQL. Dropping it closes the socket.
#[derive(Debug)]
pub struct SqlSession {
    client: Client,
    /// The task that drives the connection, and possibly a second task that closes it after a
    /// failover.
    tasks: JoinSet<()>,
    /// Why the connection has ended, or `None` while it is open. Setting this closes the socket.
    closed: watch::Sender<Option<Failure>>,
    /// Tracks the server's statement timeouts, from which the client's deadlines are derived.
    deadline: Deadline,
    /// The settings that list all servers, with which a slow query looks for a new primary. This
    /// is `None` unless [`Settings::follows_primary`] holds.
    cluster: Option<Box<Settings>>,
    /// The statements that start each transaction, if the session may be pooled.
    preamble: Option<String>,
    is_dedicated: bool,
    pub(super) prepared: Mutex<PreparedStatements>,
    /// Whether a transaction from [`SqlSession::begin`] is open.
    is_in_transaction: AtomicBool,
}

impl SqlSession {
    /// Wraps a client that has logged in, and spawns the task that drives its `connection`.
    pub(super) fn start(
        client: Client,
        connection: impl Future<Output = Result<(), Error>> + Send + 'static,
    ) -> Self {
        let closed = watch::Sender::new(None);
        let mut tasks = JoinSet::new();
        let close_reason = closed.clone();
        tasks.spawn(async move {
            let mut close_requested = close_reason.subscribe();
            let why = tokio::select! {
                result = connection => match result {
                    Ok(()) => Failure::transient("the SQL connection was closed"),
                    Err(error) => sql_failure("the SQL connection was lost", &error),
                },
                _ = close_requested.changed() => return,
            };
            close(&close_reason, why);
        });
        Self {
            client,
            tasks,
            closed,
            deadline: Deadline::default(),
            cluster: None,
            preamble: None,
            is_dedicated: false,
            prepared: Mutex::default(),
            is_in_transaction: AtomicBool::new(false),
        }
    }

    pub(super) fn with_preamble(self, preamble: String) -> Self {
        Self { preamble: Some(preamble), ..self }
    }

    pub(super) fn into_dedicated(self) -> Self {
        Self { is_dedicated: true, ..self }
    }

    /// Whether the session is known to have one server session to itself.
    pub fn is_dedicated(&self) -> bool {
        self.is_dedicated
    }

    /// Returns the preamble, if the session has one and the next statement starts a transaction.
    fn due_preamble(&self) -> Option<&str> {
        if self.is_in_transaction.load(Ordering::Relaxed) { None } else { self.preamble.as_deref() }
    }

    /// Prefixes `sql` with the preamble, if it is due, and with the statements that apply `limits`.
    /// The result is for the simple query protocol, in which one message is one transaction.
    fn prefix_settings<'a>(&self, limits: Limits, sql: &'a str) -> Cow<'a, str> {
        let preamble = self.due_preamble().unwrap_or_default();
        let settings = limits.local_sql();
        if preamble.is_empty() && settings.is_empty() {
            return sql.into();
        }
        format!("{preamble}{settings}{sql}").into()
    }

    /// Returns how long to wait for a statement. In an open transaction, it also records `limits`,
    /// which later statements inherit.
    fn deadline_for(&self, limits: Limits) -> Duration {
        if self.is_in_transaction.load(Ordering::Relaxed) {
            self.deadline.on_set_for_transaction(limits);
        }
        self.deadline.response_timeout(limits)
    }

    /// Runs a query of the extended protocol, after the preamble if that is due.
    fn run_extended<T>(
        &self,
        query: impl Future<Output = Result<T, Error>>,
    ) -> impl Future<Output = Result<T, Error>> {
        self.run_extended_after(self.due_preamble(), query)
    }

    /// Runs `query`. If there is a `preamble`, three requests are pipelined: `BEGIN` with the
    /// preamble, the query, and `COMMIT`. The first poll of the future queues all three, so
    /// dropping the future cannot leave a transaction open.
    fn run_extended_after<T>(
        &self,
        preamble: Option<&str>,
        query: impl Future<Output = Result<T, Error>>,
    ) -> impl Future<Output = Result<T, Error>> {
        // The future is boxed, because it would otherwise enlarge the future of nearly every
        // caller.
        Box::pin(async move {
            let Some(preamble) = preamble else { return query.await };
            let begin = format!("BEGIN; {preamble}");
            let begin = self.client.batch_execute(&begin);
            let commit = self.client.batch_execute("COMMIT");
            let (begun, answer, committed) = join3(begin, query, commit).await;
            begun?;
            let answer = answer?;
            committed?;
            Ok(answer)
        })
    }

    /// Makes the session on `server` end once another server of `cluster` is found to be the
    /// primary.
    pub(super) fn close_on_failover(mut self, cluster: &Settings, server: &Settings) -> Self {
        if cluster.follows_primary() {
            // All connections with these settings record their logins in one `history`. They accept
            // only a primary, so a login to another address means that `server` has
            // lost that role.
            let history = cluster.history.clone();
            let closed = self.closed.clone();
            let address = (server.host.clone(), server.port);
            let name = server.to_string();
            self.tasks.spawn(async move {
                history.wait_for_login_elsewhere(&address).await;
                close(&closed, Failure::transient(format!("`{name}` is no longer the primary")));
            });
            self.cluster = Some(Box::new(cluster.clone()));
        }
        self
    }

    /// Waits for one response to `sql`, with the deadline of a statement that overrides no limits.
    fn await_response<T>(
        &self,
        doing: &str,
        sql: &str,
        response: impl Future<Output = Result<T, Error>>,
    ) -> impl Future<Output = Result<T, Failure>> {
        self.await_response_within(
            doing,
            sql,
            self.deadline.response_timeout(Limits::INHERITED),
            response,
        )
    }

    /// Waits for one response to `sql`, and closes the connection if none arrives within `limit`.
    ///
    /// This function does not send `sql`, and uses it only to keep row data out of a server error.
    /// A name that occurs in the statement is known not to be row data, so the error's message
    /// may show it.
    async fn await_response_within<T>(
        &self,
        doing: &str,
        sql: &str,
        limit: Duration,
        response: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Failure> {
        // This generic function is compiled again for each type of `response`. To keep those copies
        // small, the timeout and the error handling are in functions that are not generic.
        tokio::select! {
            biased;
            response = response => response.map_err(|error| self.query_failure(doing, sql, &error)),
            timed_out = self.close_after(limit) => Err(timed_out.while_doing(doing)),
        }
    }

    /// Waits for `limit`, closes the connection, and returns the reason. In the meantime, it looks
    /// for a new primary. The caller drops this future if its response arrives first.
    async fn close_after(&self, limit: Duration) -> Failure {
        // This future never completes. If the search finds a new primary, the task from
        // `close_on_failover` closes the connection, which makes the waiting query fail.
        let look_for_primary = async {
            let Some(cluster) = &self.cluster else { return pending::<()>().await };
            for attempt in (0..u32::MAX).cycle() {
                sleep(PRIMARY_PROBE_BACKOFF.jittered_delay(attempt)).await;
                find_primary(cluster).await;
            }
        };
        tokio::select! {
            () = sleep(limit) => {}
            () = look_for_primary => {}
        }

        let seconds = limit.as_secs();
        let timed_out =
            Failure::transient(format!("the server did not respond within {seconds} s"));
        close(&self.closed, timed_out.clone());
        timed_out
    }

    fn query_failure(&self, doing: &str, sql: &str, error: &Error) -> Failure {
        // "Connection closed" says little, so prefer a reason that the client has recorded, such as
        // a failover. Unlike the server's reasons, those have no SQLSTATE.
        let close_reason = self.closed.borrow().clone();
        match close_reason {
            Some(reason) if error.is_closed() && reason.error_code().is_none() => {
                reason.while_doing(doing)
            }
            _ => {
                let mut prepared = self.prepared.lock();
                prepared.expire_after(doing, error).unwrap_or_else(|| {
                    statement_failure(doing, Some(&prepared.with_queries(sql)), error)
                })
            }
        }
    }

    /// Fails unless the server matches `target_session_attrs`. Call this before the session's
    /// parameters are set, because they override `default_transaction_read_only`.
    pub(super) async fn check_server_role(
        &self,
        doing: &str,
        settings: &Settings,
    ) -> Result<(), Failure> {
        if !settings.needs_role_check() {
            return Ok(());
        }
        let rows = self.query_text_rows(doing, Limits::INHERITED, SERVER_ROLE_SQL).await?;
        let field = |index| rows.first().and_then(|row| row.get(index));
        let is_standby = field(0);
        let is_read_only = field(1);
        settings.check_server_role(is_standby, is_read_only)
    }

    pub fn is_closed(&self) -> bool {
        self.closed.borrow().is_some()
    }

    /// Waits until the connection ends, and returns the reason. That has a SQLSTATE if the server
    /// sent an error before closing, as it does at a shutdown. This method is cancel safe.
    pub async fn closed(&self) -> Failure {
        let mut closed = self.closed.subscribe();
        match closed.wait_for(Option::is_some).await.as_deref() {
            Ok(Some(why)) => why.clone(),
            _ => Failure::transient("the SQL connection was aborted"),
        }
    }

    /// Runs `sql`, and returns all its rows.
    #[boxed]
    pub async fn query(
        &self,
        doing: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, Failure> {
        let parameters = with_inferred_types(parameters);
        let rows = self.run_extended(self.client.query_typed(sql, &parameters));
        self.await_response(doing, sql, rows).await
    }

    /// Like [`query`](Self::query), but makes the planner use an index for `ORDER BY` if it can.
    /// With outdated statistics, the planner would otherwise sort all remaining rows for each
    /// page. An open transaction keeps its own planner settings.
    #[boxed]
    pub async fn query_in_index_order(
        &self,
        doing: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, Failure> {
        if self.is_in_transaction.load(Ordering::Relaxed) {
            return self.query(doing, sql, parameters).await;
        }
        // With an empty statement, this returns only the settings: the preamble, and `enable_sort =
        // off`.
        let preamble = self.prefix_settings(Limits::INHERITED.with(QuerySetting::NoSort), "");
        let parameters = with_inferred_types(parameters);
        let rows =
            self.run_extended_after(Some(&preamble), self.client.query_typed(sql, &parameters));
        self.await_response(doing, sql, rows).await
    }

    #[boxed]
    pub async fn query_opt(
        &self,
        doing: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Option<Row>, Failure> {
        let parameters = with_inferred_types(parameters);
        let row = self.run_extended(self.client.query_typed_opt(sql, &parameters));
        self.await_response(doing, sql, row).await
    }

    #[boxed]
    pub async fn query_one(
        &self,
        doing: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Row, Failure> {
        let parameters = with_inferred_types(parameters);
        let row = self.run_extended(self.client.query_typed_one(sql, &parameters));
        self.await_response(doing, sql, row).await
    }

    /// Runs `sql`, and deserializes each row from JSON into a `T`, whose fields have the names of
    /// the columns.
    pub async fn read<T: DeserializeOwned + Send>(
        &self,
        doing: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<T>, Failure> {
        // There may be many rows, so each is deserialized as it arrives.
        let mut found = Vec::new();
        let mut deserialize = |json: &str| found.push(serde_json::from_str(json));
        self.for_each_json_row(doing, sql, parameters, &mut deserialize).await?;
        found
            .into_iter()
            .collect::<Result<_, _>>()
            .map_err(|error| unexpected_result(doing).cause(error))
    }

    /// Runs `sql`, and passes each row to `on_row` as a JSON object. The callback is a trait
    /// object, so that this function is compiled once instead of once per type of row.
    async fn for_each_json_row(
        &self,
        doing: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
        on_row: &mut (dyn FnMut(&str) + Send),
    ) -> Result<(), Failure> {
        let sql = as_json_rows(sql);
        let query = async {
            let rows = self.client.query_typed_raw(&sql, with_inferred_types(parameters)).await?;
            let mut rows = pin!(rows);
            while let Some(row) = rows.try_next().await? {
                on_row(row.get(0));
            }
            Ok(())
        };
        self.await_response(doing, &sql, self.run_extended(query)).await
    }

    /// Runs `sql` under `limits` in one round trip, and deserializes each row like
    /// [`read`](Self::read). It takes no query parameters.
    ///
    /// `sql` becomes a subquery, so it cannot contain a data-modifying CTE. Values of the types
    /// `oid`, `xid`, `xid8` and `pg_lsn` arrive as strings.
    pub async fn fetch<T: DeserializeOwned>(
        &self,
        doing: &str,
        limits: Limits,
        sql: &str,
    ) -> Result<Vec<T>, Failure> {
        self.fetch_json(doing, limits, &as_json_rows(sql)).await
    }

    /// Runs `sql`, whose only column is JSON, and deserializes each row.
    pub(super) async fn fetch_json<T: DeserializeOwned>(
        &self,
        doing: &str,
        limits: Limits,
        sql: &str,
    ) -> Result<Vec<T>, Failure> {
        let rows = self.query_text_rows(doing, limits, sql).await?;
        let parse = |row: &SimpleQueryRow| {
            let json = row.get(0).unwrap_or_default();
            serde_json::from_str(json).map_err(|error| unexpected_result(doing).cause(error))
        };
        rows.iter().map(parse).collect()
    }

    /// Like [`fetch`](Self::fetch), for a query that always returns one row.
    pub async fn fetch_one<T: DeserializeOwned>(
        &self,
        doing: &str,
        limits: Limits,
        sql: &str,
    ) -> Result<T, Failure> {
        let mut rows: Vec<T> = self.fetch(doing, limits, sql).await?;
        rows.pop().ok_or_else(|| unexpected_result(doing))
    }

    /// Whether `sql` returns any row.
    #[boxed]
    pub async fn has_rows(&self, doing: &str, limits: Limits, sql: &str) -> Result<bool, Failure> {
        let rows = self.query_text_rows(doing, limits, sql).await?;
        Ok(!rows.is_empty())
    }

    /// Runs one or more statements as one transaction, and returns the rows of all of them with
    /// their values in text format.
    #[boxed]
    pub async fn query_text_rows(
        &self,
        doing: &str,
        limits: Limits,
        sql: &str,
    ) -> Result<Vec<SimpleQueryRow>, Failure> {
        let deadline = self.deadline_for(limits);
        let sql = self.prefix_settings(limits, sql);
        let answer = self
            .await_response_within(doing, &sql, deadline, self.client.simple_query(&sql))
            .await?;
        let as_row = |message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        };
        Ok(answer.into_iter().filter_map(as_row).collect())
    }

    /// Runs `sql` like [`query_text_rows`](Self::query_text_rows), but passes each row to `on_row`
    /// instead of collecting them.
    pub async fn for_each_text_row(
        &self,
        doing: &str,
        limits: Limits,
        sql: &str,
        mut on_row: impl FnMut(&SimpleQueryRow) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let deadline = self.deadline_for(limits);
        let sql = self.prefix_settings(limits, sql);
        let mut rows = pin!(
            self.await_response_within(doing, &sql, deadline, self.client.simple_query_raw(&sql))
                .await?
        );
        while let Some(message) =
            self.await_response_within(doing, &sql, deadline, rows.try_next()).await?
        {
            if let SimpleQueryMessage::Row(row) = message {
                on_row(&row)?;
            }
        }
        Ok(())
    }

    /// Counts the rows of `sql` that arrive before the server fails to send a row, as with an
    /// invalid encoding. Returns `None` if all rows arrive. An error that a retry could avoid, such
    /// as a lost connection, is returned as a failure.
    #[boxed]
    pub async fn count_rows_before_error(
        &self,
        doing: &str,
        sql: &str,
    ) -> Result<Option<u64>, Failure> {
        let deadline = self.deadline.response_timeout(Limits::INHERITED);
        let sql = self.prefix_settings(Limits::INHERITED, sql);
        let mut rows = pin!(
            self.await_response_within(doing, &sql, deadline, self.client.simple_query_raw(&sql))
                .await?
        );
        let mut sent = 0;
        loop {
            match self.await_response_within(doing, &sql, deadline, rows.try_next()).await {
                Ok(None) => return Ok(None),
                Ok(Some(SimpleQueryMessage::Row(_))) => sent += 1,
                Ok(Some(_)) => {}
                Err(failure) if is_persistent(&failure) => return Ok(Some(sent)),
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Runs several statements as one transaction, or as part of the open one.
    #[boxed]
    pub async fn batch(&self, doing: &str, sql: &str) -> Result<(), Failure> {
        self.execute(doing, Limits::INHERITED, sql).await
    }

    /// Like [`batch`](Self::batch), with limits.
    #[boxed]
    pub async fn execute(&self, doing: &str, limits: Limits, sql: &str) -> Result<(), Failure> {
        let deadline = self.deadline_for(limits);
        let script = self.prefix_settings(limits, sql);
        self.await_response_within(doing, sql, deadline, self.client.batch_execute(&script)).await
    }

    /// Applies `limits` to all later statements. Do not call this behind a pooler, where they would
    /// affect other clients.
    #[boxed]
    pub async fn set_limits(&self, doing: &str, limits: Limits) -> Result<(), Failure> {
        self.deadline.on_set_for_session(limits);
        self.batch(doing, &limits.session_sql()).await
    }

    /// Runs a statement that PostgreSQL rejects inside a transaction, and waits as long as it
    /// takes. No preamble can precede it, so behind a pooler it runs with whatever parameters
    /// the server session has.
    #[boxed]
    pub async fn outside_transaction(&self, doing: &str, sql: &str) -> Result<(), Failure> {
        self.await_response_within(doing, sql, UNLIMITED_WAIT, self.client.batch_execute(sql)).await
    }

    /// Opens a transaction with the statements `sql`. After a failure, drop the session to roll it
    /// back.
    #[boxed]
    pub async fn begin(&self, doing: &str, limits: Limits, sql: &str) -> Result<(), Failure> {
        let begin = format!("BEGIN; {}", self.prefix_settings(limits, sql));
        self.deadline.on_set_for_transaction(limits);
        self.is_in_transaction.store(true, Ordering::Relaxed);
        self.batch(doing, &begin).await
    }

    #[boxed]
    pub async fn commit(&self, doing: &str) -> Result<(), Failure> {
        self.end_transaction(doing, "COMMIT").await
    }

    #[boxed]
    pub async fn rollback(&self, doing: &str) -> Result<(), Failure> {
        self.end_transaction(doing, "ROLLBACK").await
    }

    async fn end_transaction(&self, doing: &str, sql: &str) -> Result<(), Failure> {
        self.is_in_transaction.store(false, Ordering::Relaxed);
        let ended = self.await_response(doing, sql, self.client.batch_execute(sql)).await;
        self.deadline.on_transaction_end();
        ended
    }
}

pub(super) fn as_json_rows(sql: &str) -> String {
    format!("SELECT to_json(found)::text FROM ({sql}) AS found")
}

fn unexpected_result(doing: &str) -> Failure {
    Failure::definite(format!("{doing}: unexpected query result"))
}

/// Closes the connection by recording the reason. If it is closed already, the first reason is
/// kept.
fn close(closed: &watch::Sender<Option<Failure>>, why: Failure) {
    debug!(%why, "session ended");
    closed.send_if_modified(|reason| {
        let was_open = reason.is_none();
        if was_open {
            *reason = Some(why);
        }
        was_open
    });
}
