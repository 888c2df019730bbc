//! A blocking connection in replication mode, up to where CopyBoth begins.
//!
//! Only the simple query protocol is used: a walsender has no other (PostgreSQL manual, "Streaming
//! Replication Protocol"). Every wait is bounded by the settings' `connect_timeout`, renewed with
//! each command. After a failure the connection is of no more use.

mod login;
mod open;

use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::time::Duration;

use bytes::BytesMut;
use fallible_iterator::FallibleIterator;
use postgres_protocol::escape::escape_identifier;
use postgres_protocol::message::backend::{
    COPY_OUT_RESPONSE_TAG, DataRowBody, ErrorFields, Header, Message,
};
use postgres_protocol::message::frontend;
use tokio::time::Instant;

use super::pacing::NEARBY;
use super::socket::Transport;
use crate::postgres::client::pooler::NEED_MARK;
use crate::postgres::client::{self, HasSqlState as _, ROLE, Servers, Settings, SqlState};
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;

/// No answer before CopyBoth is near this long; a longer one is not PostgreSQL speaking.
const MAX_ANSWER: usize = 1024 * 1024;
/// The shortest of this many round trips counts, because a busy host delays some.
const PINGS: usize = 8;
/// Everything that is asked here has one or two rows.
const MAX_ROWS: usize = 100;
/// `postgres-protocol` does not know a CopyBothResponse, but it has the form of a CopyOutResponse.
const COPY_BOTH_RESPONSE_TAG: u8 = b'W';
/// Two settings that must not be made at start-up. From PostgreSQL 17 on, decoding a large transaction is
/// a transaction of the walsender's own and takes as long as the broker does, but an older server would
/// refuse the unknown name. And a server with SQL_ASCII would refuse to convert, and so to send, a byte
/// that is not UTF-8.
const PIN: &str = "\
SELECT pg_catalog.set_config(name, CASE name WHEN 'client_encoding' THEN 'SQL_ASCII' ELSE '0' END, false)
FROM pg_catalog.pg_settings
WHERE name = 'transaction_timeout'
   OR name = 'client_encoding' AND pg_catalog.current_setting('server_encoding') = 'SQL_ASCII'";
/// The server's process for this connection, and the session's timeout in milliseconds; 0 for none.
const SESSION: &str = "\
SELECT pg_catalog.pg_backend_pid(), setting
FROM pg_catalog.pg_settings
WHERE name = 'wal_sender_timeout'";

/// A connection that is logged in and has said nothing else yet.
#[derive(Debug)]
pub struct Connection {
    pub(super) transport: Transport,
    /// Bytes read and not yet taken.
    pub(super) inbound: BytesMut,
    pub(super) timeout: Duration,
}

/// Which server this is, where it stands (`IDENTIFY_SYSTEM`), and how it treats this connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// Made by `initdb`; the same on a physical standby.
    pub system_identifier: String,
    /// Changes at each promotion.
    pub timeline: u32,
    /// End of the WAL that has been flushed.
    pub xlogpos: Lsn,
    /// The server's process for this connection.
    pub walsender: i32,
    /// Zero for none.
    pub wal_sender_timeout: Duration,
}

impl Connection {
    /// Connects to the first server that will do, encrypts as the settings say, logs in, and pins what changes
    /// pgoutput's text. The session gets this `wal_sender_timeout`, or else the server's.
    pub fn connect(
        settings: &Settings,
        application_name: &str,
        wal_sender_timeout: Option<Duration>,
    ) -> Result<Self, Failure> {
        let settings = &settings.renewed()?;
        let mut servers = Servers::of(settings);
        loop {
            let server = servers.try_next()?;
            match Self::connect_to(&server, application_name, wal_sender_timeout) {
                Ok(connection) => {
                    servers.accept(&server);
                    return Ok(connection);
                }
                Err(failure) => servers.pass_over(&server, failure)?,
            }
        }
    }

    fn connect_to(
        settings: &Settings,
        application_name: &str,
        wal_sender_timeout: Option<Duration>,
    ) -> Result<Self, Failure> {
        let deadline = Instant::now() + settings.connect_timeout;
        let transport = open::open(settings, deadline)?;
        Self::over(transport, settings, (application_name, wal_sender_timeout), deadline)
    }

    /// Logs in to the server at the other end of `transport`, and makes the session ready.
    pub(super) fn over(
        transport: Transport,
        settings: &Settings,
        parameters: (&str, Option<Duration>),
        deadline: Instant,
    ) -> Result<Self, Failure> {
        let inbound = BytesMut::with_capacity(8 * 1024);
        let mut connection = Self { transport, inbound, timeout: settings.connect_timeout };
        connection.log_in(settings, parameters, deadline).map_err(|failure| {
            let failure = failure.while_doing(&format!("connecting to `{settings}`"));
            let failure = settings.explained(failure);
            if !failure.is(SqlState::INSUFFICIENT_PRIVILEGE) {
                return failure;
            }
            // Without a session, it is unknown who manages the server.
            let role = escape_identifier(&settings.user);
            failure.fix(format!(
                "`ALTER ROLE {role} REPLICATION` (on Amazon RDS, grant rds_replication instead)"
            ))
        })?;
        if settings.is_choosy() {
            let row = connection.query("query the server role", ROLE)?.concat();
            let field = |index: usize| row.get(index)?.as_deref();
            settings.accept(field(0), field(1))?;
        }
        let pin = format!("{NEED_MARK}; {PIN}");
        connection
            .query("set session parameters", &pin)
            .map_err(|failure| settings.explained(failure))?;
        Ok(connection)
    }

    pub fn identify(&mut self) -> Result<Identity, Failure> {
        let doing = "identify the system";
        let mut fields = self.query(doing, "IDENTIFY_SYSTEM")?.concat();
        // The database's name follows, which we know.
        fields.truncate(3);
        fields.extend(self.query(doing, SESSION)?.concat());
        let field = |index: usize| fields.get(index)?.as_deref();
        let identity = || {
            Some(Identity {
                system_identifier: field(0)?.to_owned(),
                timeline: field(1)?.parse().ok()?,
                xlogpos: field(2)?.parse().ok()?,
                walsender: field(3)?.parse().ok()?,
                wal_sender_timeout: Duration::from_millis(field(4)?.parse().ok()?),
            })
        };
        identity().ok_or_else(|| Failure::transient("invalid response to IDENTIFY_SYSTEM"))
    }

    /// Chooses the read pacing by the round-trip time of an empty query, which unlike TCP's includes any proxy.
    pub fn tune(&mut self) -> Result<(), Failure> {
        let mut shortest = Duration::MAX;
        for ping in 0..PINGS {
            let sent = Instant::now();
            self.query("measure the round-trip time", "")?;
            shortest = shortest.min(sent.elapsed());
            if ping > 0 && shortest > NEARBY * 20 {
                break;
            }
        }
        self.transport.socket.tune(shortest);
        Ok(())
    }

    /// Where `timeline` ended for a server that is on the timeline `now`, if that descends from it: a line of the
    /// history file says "number, end, reason" for each timeline before.
    pub fn end_of_timeline(&mut self, timeline: u32, now: u32) -> Result<Option<Lsn>, Failure> {
        let row =
            self.query("read the timeline history", &format!("TIMELINE_HISTORY {now}"))?.concat();
        let lines = row.get(1).and_then(Option::as_deref).unwrap_or_default().lines();
        let mut ends = lines.filter_map(|line| {
            let mut fields = line.split_whitespace();
            let number: u32 = fields.next()?.parse().ok()?;
            (number == timeline).then(|| fields.next()?.parse().ok())?
        });
        Ok(ends.next())
    }

    /// Runs one command or query and gives its rows as text.
    pub fn query(&mut self, doing: &str, sql: &str) -> Result<Vec<Vec<Option<String>>>, Failure> {
        self.query_within(doing, sql, self.timeout)
    }

    /// The same for what may take longer than a connection's start.
    pub fn query_within(
        &mut self,
        doing: &str,
        sql: &str,
        bound: Duration,
    ) -> Result<Vec<Vec<Option<String>>>, Failure> {
        self.send(doing, |out| frontend::query(sql, out))?;
        self.until_ready(doing, Instant::now() + bound)
    }

    /// Sends START_REPLICATION (`sql`) and waits for CopyBoth. The wait is not bounded by the
    /// connect timeout alone: the server may first read much WAL.
    pub(super) fn start_copy_both(&mut self, sql: &str, bound: Duration) -> Result<(), Failure> {
        let doing = "start replication";
        self.send(doing, |out| frontend::query(sql, out))?;
        let deadline = Instant::now() + bound;
        loop {
            match self.answer(doing, deadline)? {
                Message::CopyOutResponse(_) => return Ok(()),
                Message::NoticeResponse(_) | Message::ParameterStatus(_) => {}
                _ => return Err(unexpected(doing)),
            }
        }
    }

    fn send(
        &mut self,
        doing: &str,
        message: impl FnOnce(&mut BytesMut) -> io::Result<()>,
    ) -> Result<(), Failure> {
        let mut out = BytesMut::new();
        message(&mut out)
            .and_then(|()| self.transport.write_all(&out))
            .and_then(|()| self.transport.flush())
            .map_err(|error| lost(doing, error))
    }

    /// The rows that come before the server is ready for the next command.
    fn until_ready(
        &mut self,
        doing: &str,
        deadline: Instant,
    ) -> Result<Vec<Vec<Option<String>>>, Failure> {
        let mut rows = Vec::new();
        loop {
            match self.answer(doing, deadline)? {
                Message::DataRow(row) if rows.len() < MAX_ROWS => rows.push(text_row(&row, doing)?),
                Message::ReadyForQuery(_) => return Ok(rows),
                Message::DataRow(_) | Message::CopyOutResponse(_) => return Err(unexpected(doing)),
                _ => {}
            }
        }
    }

    /// The next message, if it is not an error.
    fn answer(&mut self, doing: &str, deadline: Instant) -> Result<Message, Failure> {
        loop {
            if let Some(tag @ &mut COPY_BOTH_RESPONSE_TAG) = self.inbound.first_mut() {
                *tag = COPY_OUT_RESPONSE_TAG;
            }
            let header = Header::parse(&self.inbound).map_err(|error| lost(doing, error))?;
            let length = header.map_or(0, Header::len);
            if usize::try_from(length).is_ok_and(|length| length > MAX_ANSWER) {
                return Err(unexpected(doing));
            }
            match Message::parse(&mut self.inbound).map_err(|error| lost(doing, error))? {
                Some(Message::ErrorResponse(error)) => {
                    return Err(server_failure(doing, error.fields()));
                }
                Some(message) => return Ok(message),
                None => self.read_some(doing, deadline)?,
            }
        }
    }

    fn read_some(&mut self, doing: &str, deadline: Instant) -> Result<(), Failure> {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            let message = format!("the server did not respond within {} s", self.timeout.as_secs());
            let cause = io::Error::new(io::ErrorKind::TimedOut, format!("cannot {doing}"));
            return Err(Failure::transient(message).cause(cause));
        }
        let mut chunk = [0; 4096];
        let Self { transport, inbound, .. } = self;
        match transport.socket.set_read_timeout(left).and_then(|()| transport.read(&mut chunk)) {
            Ok(0) => Err(lost(doing, io::ErrorKind::UnexpectedEof.into())),
            Ok(read) => {
                inbound.extend_from_slice(chunk.get(..read).unwrap_or_default());
                Ok(())
            }
            Err(error) if is_timeout(&error) => Ok(()),
            Err(error) => Err(lost(doing, error)),
        }
    }
}

/// Whether a read ended because nothing came in time.
pub(super) fn is_timeout(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut | io::ErrorKind::Interrupted
    )
}

/// A broken connection: retried, unless TLS was refused.
pub(super) fn lost(doing: &str, error: io::Error) -> Failure {
    let fix = client::tls::fix(&error);
    let what = match is_timeout(&error) {
        true => "the server did not respond in time",
        false => "the replication connection was lost",
    };
    let message = format!("cannot {doing}: {what}");
    match fix {
        Some(fix) => Failure::fixable(message).cause(error).fix(fix),
        None => Failure::transient(message).cause(error),
    }
}

/// The server's ErrorResponse or NoticeResponse as a [`Failure`].
pub(super) fn server_failure(doing: &str, mut fields: ErrorFields<'_>) -> Failure {
    let mut texts = HashMap::new();
    // What cannot be parsed ends the fields; those before it stay.
    while let Ok(Some(field)) = fields.next() {
        texts.insert(field.type_(), String::from_utf8_lossy(field.value_bytes()).into_owned());
    }
    let text = |field: u8| texts.get(&field).map(String::as_str);
    let error = client::ServerError {
        sqlstate: text(b'C').unwrap_or_default(),
        message: text(b'M').unwrap_or_default(),
        detail: text(b'D'),
        hint: text(b'H'),
        context: text(b'W'),
        routine: text(b'R'),
        is_fatal: text(b'V').or(text(b'S')) == Some("FATAL"),
        has_position: text(b'P').is_some(),
        statement: None,
    };
    client::from_server(doing, &error)
}

fn unexpected(doing: &str) -> Failure {
    Failure::transient(format!("cannot {doing}: the response violates the PostgreSQL protocol"))
}

fn text_row(row: &DataRowBody, doing: &str) -> Result<Vec<Option<String>>, Failure> {
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    row.ranges()
        .map(|range| Ok(range.and_then(|range| row.buffer().get(range)).map(text)))
        .collect()
        .map_err(|error| lost(doing, error))
}
