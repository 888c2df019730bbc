//! An ordinary SQL session: catalogue queries, the marker, watching for a server's shutdown.
//!
//! No statement is prepared under a name: a pooler may run each transaction on another session, which does not know the
//! name, or knows it for another client's statement. That also saves two of three round trips. For the same reason, a session
//! that may be pooled starts each transaction with its [parameters](super::parameters), in the same round trip.

use std::borrow::Cow;
use std::future::pending;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::TryStreamExt as _;
use futures_util::future::join3;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_postgres::types::ToSql;
use tokio_postgres::{
    Client, Error, Row, SimpleQueryMessage, SimpleQueryRow, Statement, ToStatement,
};
use tracing::debug;

use super::bind::typed;
use super::connect::probe;
use super::deadline::{Deadline, UNLIMITED};
use super::error::{failure, is_lasting, statement_failure};
use super::limits::{Limits, Switch};
use super::settings::Settings;
use super::target::ROLE;
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::Failure;

/// While a query has no answer, the session looks for a new primary after each of these pauses.
const PROBES: Pauses = Pauses { first: Duration::from_secs(2), longest: Duration::from_secs(8) };

/// One ordinary session; its socket closes when it is dropped.
#[derive(Debug)]
pub struct SqlSession {
    client: Client,
    /// The connection's driver, and the watch for a failover.
    tasks: JoinSet<()>,
    /// Why it ended. Setting this closes the socket.
    closed: watch::Sender<Option<Failure>>,
    deadline: Deadline,
    /// Set if one of several servers is the primary.
    cluster: Option<Box<Settings>>,
    /// The statements that start each transaction, if the session may be pooled.
    preamble: Option<String>,
    /// Between [`SqlSession::begin`] and the end of that transaction.
    is_in_transaction: AtomicBool,
}

impl SqlSession {
    pub(super) fn start(
        client: Client,
        connection: impl Future<Output = Result<(), Error>> + Send + 'static,
    ) -> Self {
        let closed = watch::Sender::new(None);
        let mut tasks = JoinSet::new();
        let ended = closed.clone();
        tasks.spawn(async move {
            let mut given_up = ended.subscribe();
            let why = tokio::select! {
                result = connection => match result {
                    Ok(()) => Failure::transient("the SQL connection was closed"),
                    Err(error) => failure("the SQL connection was lost", &error),
                },
                _ = given_up.changed() => return,
            };
            close(&ended, why);
        });
        Self {
            client,
            tasks,
            closed,
            deadline: Deadline::default(),
            cluster: None,
            preamble: None,
            is_in_transaction: AtomicBool::new(false),
        }
    }

    pub(super) fn with_preamble(self, preamble: String) -> Self {
        Self { preamble: Some(preamble), ..self }
    }

    /// The preamble, if the next statement starts a transaction.
    fn due_preamble(&self) -> Option<&str> {
        self.preamble.as_deref().filter(|_| !self.is_in_transaction.load(Ordering::Relaxed))
    }

    /// `sql` for the simple query protocol, in which one message is one transaction.
    fn simple<'a>(&self, limits: Limits, sql: &'a str) -> Cow<'a, str> {
        let preamble = self.due_preamble().unwrap_or_default();
        let settings = limits.local_sql();
        if preamble.is_empty() && settings.is_empty() {
            return sql.into();
        }
        format!("{preamble}{settings}{sql}").into()
    }

    /// How long to wait for a statement. In an open transaction, later statements inherit its limits.
    fn deadline_for(&self, limits: Limits) -> Duration {
        if self.is_in_transaction.load(Ordering::Relaxed) {
            self.deadline.on_set_for_transaction(limits);
        }
        self.deadline.of(limits)
    }

    /// Runs a query of the extended protocol.
    fn extended<T>(
        &self,
        query: impl Future<Output = Result<T, Error>>,
    ) -> impl Future<Output = Result<T, Error>> {
        self.extended_after(self.due_preamble(), query)
    }

    /// Runs `query`, in one transaction with the statements of `preamble` if there are any. The first poll queues all three requests,
    /// so cancellation leaves no transaction open.
    fn extended_after<T>(
        &self,
        preamble: Option<&str>,
        query: impl Future<Output = Result<T, Error>>,
    ) -> impl Future<Output = Result<T, Error>> {
        // Boxed, because it is part of nearly every caller's future.
        Box::pin(async move {
            let Some(preamble) = preamble else { return query.await };
            let begin = format!("BEGIN; {preamble}");
            let begin = self.client.batch_execute(&begin);
            let commit = self.client.batch_execute("COMMIT");
            let (begun, answer, committed) = join3(begin, query, commit).await;
            begun.and(answer).and_then(|answer| committed.map(|()| answer))
        })
    }

    /// Makes the session on `server` end once another server of `cluster` is found to be the primary.
    pub(super) fn following(mut self, cluster: &Settings, server: &Settings) -> Self {
        if cluster.follows_primary() {
            let history = cluster.history.clone();
            let closed = self.closed.clone();
            let address = (server.host.clone(), server.port);
            let name = server.to_string();
            self.tasks.spawn(async move {
                history.moved_from(&address).await;
                close(&closed, Failure::transient(format!("`{name}` is no longer the primary")));
            });
            self.cluster = Some(Box::new(cluster.clone()));
        }
        self
    }

    /// Waits for one answer to `sql`. If none comes in time, the session ends.
    fn answer<T>(
        &self,
        doing: &str,
        sql: &str,
        answer: impl Future<Output = Result<T, Error>>,
    ) -> impl Future<Output = Result<T, Failure>> {
        self.answer_within(doing, sql, self.deadline.of(Limits::INHERITED), answer)
    }

    async fn answer_within<T>(
        &self,
        doing: &str,
        sql: &str,
        limit: Duration,
        answer: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Failure> {
        let look_for_primary = async {
            let Some(cluster) = &self.cluster else { return pending::<()>().await };
            for attempt in (0..u32::MAX).cycle() {
                sleep(PROBES.after(attempt)).await;
                probe(cluster).await;
            }
        };
        let error = tokio::select! {
            biased;
            answer = answer => match answer {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            },
            () = async { tokio::select! { () = sleep(limit) => {}, () = look_for_primary => {} } } => {
                let silent = Failure::transient(format!("the server did not respond within {} s", limit.as_secs()));
                close(&self.closed, silent.clone());
                return Err(silent.while_doing(doing));
            }
        };
        let why =
            self.closed.borrow().clone().filter(|it| error.is_closed() && it.peer_code().is_none());
        let why = why.map(|why| why.while_doing(doing));
        Err(why.unwrap_or_else(|| statement_failure(doing, Some(sql), &error)))
    }

    /// Before anything is set, as that would change the answer.
    pub(super) async fn check_role(&self, doing: &str, settings: &Settings) -> Result<(), Failure> {
        if !settings.is_choosy() {
            return Ok(());
        }
        let rows = self.texts(doing, Limits::INHERITED, ROLE).await?;
        let field = |index| rows.first().and_then(|row| row.get(index));
        settings.accept(field(0), field(1))
    }

    pub fn is_closed(&self) -> bool {
        self.closed.borrow().is_some()
    }

    /// Waits until the connection ends and gives the reason: 57P01 and the like by their SQLSTATE, if
    /// the server sent one by itself. Safe to drop and call again.
    pub async fn closed(&self) -> Failure {
        let mut closed = self.closed.subscribe();
        match closed.wait_for(Option::is_some).await.as_deref() {
            Ok(Some(why)) => why.clone(),
            _ => Failure::transient("the SQL connection was aborted"),
        }
    }

    /// All rows of `sql`. Here and below, `doing` begins the message of a failure, whose class follows
    /// the SQLSTATE.
    pub async fn query(
        &self,
        doing: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, Failure> {
        let parameters = typed(parameters);
        let rows = self.extended(self.client.query_typed(sql, &parameters));
        self.answer(doing, sql, rows).await
    }

    /// Like [`query`](Self::query), but an `ORDER BY` follows an index wherever one has that order. With outdated statistics, the
    /// planner would otherwise sort all remaining rows for each page. An open transaction keeps its own planner settings.
    pub async fn query_in_index_order(
        &self,
        doing: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, Failure> {
        if self.is_in_transaction.load(Ordering::Relaxed) {
            return self.query(doing, sql, parameters).await;
        }
        let preamble = self.simple(Limits::INHERITED.with(Switch::NoSort), "");
        let parameters = typed(parameters);
        let rows = self.extended_after(Some(&preamble), self.client.query_typed(sql, &parameters));
        self.answer(doing, sql, rows).await
    }

    pub async fn query_opt(
        &self,
        doing: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Option<Row>, Failure> {
        let parameters = typed(parameters);
        let row = self.extended(self.client.query_typed_opt(sql, &parameters));
        self.answer(doing, sql, row).await
    }

    pub async fn query_one(
        &self,
        doing: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Row, Failure> {
        let parameters = typed(parameters);
        let row = self.extended(self.client.query_typed_one(sql, &parameters));
        self.answer(doing, sql, row).await
    }

    /// Each row of `sql` as a `T`, whose fields have the names of the columns.
    pub async fn read<T: DeserializeOwned>(
        &self,
        doing: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<T>, Failure> {
        let sql = as_json_rows(sql);
        let rows = async {
            // One by one: there may be many.
            let rows = self.client.query_typed_raw(&sql, typed(parameters)).await?;
            rows.map_ok(|row| serde_json::from_str(row.get(0))).try_collect::<Vec<_>>().await
        };
        let found = self.answer(doing, &sql, self.extended(rows)).await?;
        found
            .into_iter()
            .collect::<Result<_, _>>()
            .map_err(|error| unexpected_result(doing).cause(error))
    }

    /// Like [`read`](Self::read), with limits instead of parameters, in one round trip.
    ///
    /// `sql` becomes a subquery, so it cannot contain a data-modifying CTE. Values of the types
    /// `oid`, `xid`, `xid8` and `pg_lsn` arrive as strings.
    pub async fn fetch<T: DeserializeOwned>(
        &self,
        doing: &str,
        limits: Limits,
        sql: &str,
    ) -> Result<Vec<T>, Failure> {
        let rows = self.texts(doing, limits, &as_json_rows(sql)).await?;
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
    pub async fn has_rows(&self, doing: &str, limits: Limits, sql: &str) -> Result<bool, Failure> {
        let rows = self.texts(doing, limits, sql).await?;
        Ok(!rows.is_empty())
    }

    /// The rows of several statements, which are one transaction, with each value as its type's text.
    pub async fn texts(
        &self,
        doing: &str,
        limits: Limits,
        sql: &str,
    ) -> Result<Vec<SimpleQueryRow>, Failure> {
        let deadline = self.deadline_for(limits);
        let sql = self.simple(limits, sql);
        let answer =
            self.answer_within(doing, &sql, deadline, self.client.simple_query(&sql)).await?;
        let row = |message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        };
        Ok(answer.into_iter().filter_map(row).collect())
    }

    /// The same one by one, for many.
    pub async fn each_text(
        &self,
        doing: &str,
        limits: Limits,
        sql: &str,
        mut take: impl FnMut(&SimpleQueryRow) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let deadline = self.deadline_for(limits);
        let sql = self.simple(limits, sql);
        let mut rows = pin!(
            self.answer_within(doing, &sql, deadline, self.client.simple_query_raw(&sql)).await?
        );
        while let Some(message) = self.answer_within(doing, &sql, deadline, rows.try_next()).await?
        {
            if let SimpleQueryMessage::Row(row) = message {
                take(&row)?;
            }
        }
        Ok(())
    }

    /// How many rows of `sql` the server sends before one that it cannot send; `None` if it sends them
    /// all. If it stops for a reason that is not in the data, that is a failure.
    pub async fn sent_before_error(&self, doing: &str, sql: &str) -> Result<Option<u64>, Failure> {
        let deadline = self.deadline.of(Limits::INHERITED);
        let sql = self.simple(Limits::INHERITED, sql);
        let mut rows = pin!(
            self.answer_within(doing, &sql, deadline, self.client.simple_query_raw(&sql)).await?
        );
        let mut sent = 0;
        loop {
            match self.answer_within(doing, &sql, deadline, rows.try_next()).await {
                Ok(None) => return Ok(None),
                Ok(Some(SimpleQueryMessage::Row(_))) => sent += 1,
                Ok(Some(_)) => {}
                Err(failure) if is_lasting(&failure) => return Ok(Some(sent)),
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Runs several statements as one transaction, or as part of the open one.
    pub async fn batch(&self, doing: &str, sql: &str) -> Result<(), Failure> {
        self.execute(doing, Limits::INHERITED, sql).await
    }

    /// Like [`batch`](Self::batch), with limits.
    pub async fn execute(&self, doing: &str, limits: Limits, sql: &str) -> Result<(), Failure> {
        let deadline = self.deadline_for(limits);
        let script = self.simple(limits, sql);
        self.answer_within(doing, sql, deadline, self.client.batch_execute(&script)).await
    }

    /// Applies `limits` to all later statements. Behind a pooler, they would reach other clients.
    pub async fn set_limits(&self, doing: &str, limits: Limits) -> Result<(), Failure> {
        self.deadline.on_set_for_session(limits);
        self.batch(doing, &limits.session_sql()).await
    }

    /// Runs a statement that PostgreSQL refuses inside a transaction. A pooled session runs it with inherited parameters.
    pub async fn outside_transaction(&self, doing: &str, sql: &str) -> Result<(), Failure> {
        self.answer_within(doing, sql, UNLIMITED, self.client.batch_execute(sql)).await
    }

    /// Opens a transaction with the statements `sql`. After a failure, drop the session to roll it back.
    pub async fn begin(&self, doing: &str, limits: Limits, sql: &str) -> Result<(), Failure> {
        let begin = format!("BEGIN; {}", self.simple(limits, sql));
        self.deadline.on_set_for_transaction(limits);
        self.is_in_transaction.store(true, Ordering::Relaxed);
        self.batch(doing, &begin).await
    }

    pub async fn commit(&self, doing: &str) -> Result<(), Failure> {
        self.end(doing, "COMMIT").await
    }

    pub async fn rollback(&self, doing: &str) -> Result<(), Failure> {
        self.end(doing, "ROLLBACK").await
    }

    async fn end(&self, doing: &str, sql: &str) -> Result<(), Failure> {
        self.is_in_transaction.store(false, Ordering::Relaxed);
        let ended = self.answer(doing, sql, self.client.batch_execute(sql)).await;
        self.deadline.on_transaction_end();
        ended
    }

    /// Prepares a statement under a name, so never behind a pooler.
    pub async fn prepare(&self, doing: &str, sql: &str) -> Result<Statement, Failure> {
        self.answer(doing, sql, self.client.prepare(sql)).await
    }

    pub async fn query_prepared(
        &self,
        doing: &str,
        statement: &(impl ToStatement + ?Sized),
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Row, Failure> {
        self.answer(doing, "", self.client.query_one(statement, parameters)).await
    }
}

fn as_json_rows(sql: &str) -> String {
    format!("SELECT to_json(found)::text FROM ({sql}) AS found")
}

fn unexpected_result(doing: &str) -> Failure {
    Failure::definite(format!("{doing}: unexpected query result"))
}

/// Keeps the first reason.
fn close(closed: &watch::Sender<Option<Failure>>, why: Failure) {
    debug!(%why, "session ended");
    closed.send_if_modified(|known| known.is_none() && known.replace(why).is_none());
}
