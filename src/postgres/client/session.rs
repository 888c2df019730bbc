//! An ordinary SQL session: catalogue queries, the marker, watching for a server's shutdown.
//!
//! No statement is prepared under a name: a pooler may run each transaction on another session, which does not know the
//! name, or knows it for another client's statement. That also saves two of three round trips.

use std::pin::pin;

use bytes::BytesMut;
use futures_util::StreamExt as _;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error, Row, SimpleQueryMessage, SimpleQueryRow};
use tracing::debug;

use super::error::{failure, is_lasting};
use super::login::log_in;
use super::password;
use super::pooler::{MARK, NEED_MARK};
use super::servers::Servers;
use super::settings::Settings;
use super::target::ROLE;
use crate::primitives::failure::Failure;

/// Pinned, because a role's or database's own settings would change what queries mean or how values
/// read. `search_path` is empty: every name in our SQL is qualified.
const PIN_SESSION: &str = "\
SET search_path = '';
SET datestyle = 'ISO, MDY';
SET intervalstyle = 'postgres';
SET bytea_output = 'hex';
SET timezone = 'UTC';
SET extra_float_digits = 1;
SET client_min_messages = 'notice';
SET default_transaction_isolation = 'read committed';
SET default_transaction_read_only = off;
SET idle_session_timeout = 0;
SET synchronous_commit = 'on';
SET statement_timeout = '30s';
SET lock_timeout = '10s'";

/// The same through a pooler, which would leave all others to other clients: these two it keeps apart, since the server
/// reports each change of them.
const PIN_POOLED: &str = "SET datestyle = 'ISO, MDY'; SET timezone = 'UTC'";

/// One ordinary session; its socket closes when it is dropped.
#[derive(Debug)]
pub struct SqlSession {
    client: Client,
    driver: JoinHandle<()>,
    /// Why it ended.
    closed: watch::Receiver<Option<Failure>>,
}

impl Drop for SqlSession {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// Connects to the first server that will do, logs in and pins the session's settings, for each server within
/// `settings.connect_timeout`. A failure names the server, never the password.
pub async fn connect(settings: &Settings, application_name: &str) -> Result<SqlSession, Failure> {
    let settings = &password::renewed(settings).await?;
    let mut servers = Servers::of(settings);
    loop {
        let server = servers.try_next()?;
        match connect_to(&server, application_name).await {
            Ok(session) => return Ok(session),
            Err(failure) => servers.pass_over(&server, failure)?,
        }
    }
}

async fn connect_to(settings: &Settings, application_name: &str) -> Result<SqlSession, Failure> {
    let doing = format!("connecting to `{settings}`");
    let connected = async {
        let explained = |failure| settings.explained(failure);
        let options = if settings.may_be_pooled { "" } else { MARK };
        let logged_in = log_in(settings, application_name, options, &doing).await;
        let (client, connection) = logged_in.map_err(explained)?;
        let session = SqlSession::start(client, connection);
        session.check_role(&doing, settings).await?;
        let pin = match settings.may_be_pooled {
            true => PIN_POOLED.to_owned(),
            false => format!("{NEED_MARK}; {PIN_SESSION}"),
        };
        session.batch(&doing, &pin).await.map_err(explained)?;
        Ok(session)
    };
    let done = timeout(settings.connect_timeout, connected).await;
    done.unwrap_or_else(|_| Err(late(settings, &doing)))
}

/// The failure if it takes longer than it may.
pub(super) fn late(settings: &Settings, doing: &str) -> Failure {
    let seconds = settings.connect_timeout.as_secs();
    Failure::transient(format!("{doing}: no response within {seconds} s"))
}

impl SqlSession {
    pub(super) fn start(
        client: Client,
        connection: impl Future<Output = Result<(), Error>> + Send + 'static,
    ) -> Self {
        let (ended, closed) = watch::channel(None);
        let driver = tokio::spawn(async move {
            let why = match connection.await {
                Ok(()) => Failure::transient("the SQL connection was closed"),
                Err(error) => failure("the SQL connection was lost", &error),
            };
            debug!(%why, "session ended");
            ended.send_replace(Some(why));
        });
        Self { client, driver, closed }
    }

    /// Before anything is set, as that would change the answer.
    pub(super) async fn check_role(&self, doing: &str, settings: &Settings) -> Result<(), Failure> {
        if !settings.is_choosy() {
            return Ok(());
        }
        let rows = self.texts(doing, ROLE).await?;
        let field = |index| rows.first().and_then(|row| row.get(index));
        settings.accept(field(0), field(1))
    }

    /// The client itself, for what the methods below do not cover.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Waits until the connection ends and gives the reason: 57P01 and the like by their SQLSTATE, if
    /// the server sent one by itself. Safe to drop and call again.
    pub async fn closed(&self) -> Failure {
        let mut closed = self.closed.clone();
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
        let answer = self.client.query_typed(sql, &typed(parameters)).await;
        answer.map_err(|error| failure(doing, &error))
    }

    pub async fn query_opt(
        &self,
        doing: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Option<Row>, Failure> {
        let answer = self.client.query_typed_opt(sql, &typed(parameters)).await;
        answer.map_err(|error| failure(doing, &error))
    }

    pub async fn query_one(
        &self,
        doing: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Row, Failure> {
        let answer = self.client.query_typed_one(sql, &typed(parameters)).await;
        answer.map_err(|error| failure(doing, &error))
    }

    /// Each row of `sql` as a `T`, whose fields have the names of the columns.
    pub async fn read<T: DeserializeOwned>(
        &self,
        doing: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<T>, Failure> {
        let sql = format!("SELECT to_json(found)::text FROM ({sql}) AS found");
        let failed = |error| failure(doing, &error);
        // One by one: there may be many.
        let rows = self.client.query_typed_raw(&sql, typed(parameters)).await;
        let mut rows = pin!(rows.map_err(failed)?);
        let mut found = Vec::new();
        while let Some(row) = rows.next().await {
            found.push(serde_json::from_str(row.map_err(failed)?.get(0)).map_err(|error| {
                Failure::definite(format!("{doing}: unexpected query result")).cause(error)
            })?);
        }
        Ok(found)
    }

    /// The rows of several statements, which are one transaction, with each value as its type's text.
    pub async fn texts(&self, doing: &str, sql: &str) -> Result<Vec<SimpleQueryRow>, Failure> {
        let answer = self.client.simple_query(sql).await.map_err(|error| failure(doing, &error))?;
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
        sql: &str,
        mut take: impl FnMut(&SimpleQueryRow) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let failed = |error| failure(doing, &error);
        let mut rows = pin!(self.client.simple_query_raw(sql).await.map_err(failed)?);
        while let Some(message) = rows.next().await {
            if let SimpleQueryMessage::Row(row) = message.map_err(failed)? {
                take(&row)?;
            }
        }
        Ok(())
    }

    /// How many rows of `sql` the server sends before one that it cannot send; `None` if it sends them
    /// all. If it stops for a reason that is not in the data, that is a failure.
    pub async fn sent_before_error(&self, doing: &str, sql: &str) -> Result<Option<u64>, Failure> {
        let failed = |error| failure(doing, &error);
        let mut rows = pin!(self.client.simple_query_raw(sql).await.map_err(failed)?);
        let mut sent = 0;
        loop {
            match rows.next().await {
                None => return Ok(None),
                Some(Ok(SimpleQueryMessage::Row(_))) => sent += 1,
                Some(Ok(_)) => {}
                Some(Err(error)) => {
                    let failure = failed(error);
                    return if is_lasting(&failure) { Ok(Some(sent)) } else { Err(failure) };
                }
            }
        }
    }

    /// Runs several statements, as one transaction unless they say otherwise.
    pub async fn batch(&self, doing: &str, sql: &str) -> Result<(), Failure> {
        self.client.batch_execute(sql).await.map_err(|error| failure(doing, &error))
    }
}

/// The types of parameters in our SQL, the usual ones first.
const TYPES: [Type; 7] =
    [Type::TEXT, Type::INT8, Type::INT4, Type::BOOL, Type::TEXT_ARRAY, Type::INT8_ARRAY, Type::OID];

/// Each parameter with the first type that it can be written as.
fn typed<'a>(parameters: &[&'a (dyn ToSql + Sync)]) -> Vec<(&'a (dyn ToSql + Sync), Type)> {
    let fits = |parameter: &dyn ToSql, kind: &Type| {
        parameter.to_sql_checked(kind, &mut BytesMut::new()).is_ok()
    };
    let type_of = |parameter: &(dyn ToSql + Sync)| {
        TYPES.into_iter().find(|kind| fits(parameter, kind)).unwrap_or(Type::UNKNOWN)
    };
    parameters.iter().map(|parameter| (*parameter, type_of(*parameter))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parameter_has_the_type_that_our_sql_expects() {
        let (text, none): (String, Option<&str>) = ("a".to_owned(), None);
        let texts: &[&str] = &["a"];
        let parameters: [&(dyn ToSql + Sync); 9] = [
            &text,
            &none,
            &texts,
            &7_i64,
            &7_i32,
            &7_u32,
            &true,
            &vec![7_i64],
            &vec![text.clone()],
        ];
        let types: Vec<_> = typed(&parameters).into_iter().map(|(_, kind)| kind).collect();
        let (text, texts, int8) = (Type::TEXT, Type::TEXT_ARRAY, Type::INT8);
        let expected = [
            text.clone(),
            text,
            texts.clone(),
            int8,
            Type::INT4,
            Type::OID,
            Type::BOOL,
            Type::INT8_ARRAY,
            texts,
        ];
        assert_eq!(types, expected);
    }
}
