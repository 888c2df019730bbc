//! Opens a blocking connection in replication mode, and runs commands on it until streaming
//! (CopyBoth) begins.
//!
//! It uses only the simple query protocol, because a walsender supports no other (PostgreSQL
//! manual, "Streaming Replication Protocol"). By default, each command may take as long as
//! `connect_timeout`. After a failure, the connection must be discarded. The parameter `action`
//! completes the error message "cannot …".
//!
//! The submodule `open` connects the socket and negotiates TLS, and `login` authenticates.

mod login;
mod open;

use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::time::Duration;

use bytes::BytesMut;
use fallible_iterator::FallibleIterator;
use pgoutbox_postgres_client::pooler::REQUIRE_DIRECT_SQL;
use pgoutbox_postgres_client::{
    self as client, HasSqlState as _, SERVER_ROLE_SQL, Servers, Settings, SqlState,
};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use postgres_protocol::escape::escape_identifier;
use postgres_protocol::message::backend::{
    COPY_OUT_RESPONSE_TAG, DataRowBody, ErrorFields, Header, Message,
};
use postgres_protocol::message::frontend;
use tokio::time::Instant;

use super::pacing::MAX_NEARBY_ROUND_TRIP;
use super::sender_timeout;
use super::socket::Transport;

/// No response before CopyBoth comes near this size, so a larger one means that the peer is not
/// PostgreSQL.
const MAX_RESPONSE_BYTES: usize = 1024 * 1024;
/// How many round trips to measure. Only the shortest is used, because load on either host can
/// prolong the others.
const ROUND_TRIP_SAMPLES: usize = 8;
/// Bounds the memory for a result. The queries on this connection return one or two rows.
const MAX_RESULT_ROWS: usize = 100;
/// The crate `postgres-protocol` cannot parse a CopyBothResponse. A CopyOutResponse has the same
/// fields, so `read_message` replaces this tag with that of a CopyOutResponse before parsing.
const COPY_BOTH_RESPONSE_TAG: u8 = b'W';
/// Applies two settings that depend on the server, and so cannot be in the startup message:
///
/// - It disables `transaction_timeout`, a name that servers before PostgreSQL 17 would reject. The
///   walsender keeps an internal transaction open while it sends a large transaction, so
///   backpressure from a slow broker could trigger that timeout.
/// - It turns off encoding conversion for an SQL_ASCII database, which would refuse to send bytes
///   that are not UTF-8.
const CONDITIONAL_SETTINGS_SQL: &str = "\
SELECT pg_catalog.set_config(name, CASE name WHEN 'client_encoding' THEN 'SQL_ASCII' ELSE '0' END, false)
FROM pg_catalog.pg_settings
WHERE name = 'transaction_timeout'
   OR name = 'client_encoding' AND pg_catalog.current_setting('server_encoding') = 'SQL_ASCII'";
/// Returns the walsender's process ID, and its `wal_sender_timeout` in milliseconds (0 if
/// disabled).
const WALSENDER_INFO_SQL: &str = "\
SELECT pg_catalog.pg_backend_pid(), setting
FROM pg_catalog.pg_settings
WHERE name = 'wal_sender_timeout'";

/// An authenticated replication connection that is not streaming yet.
#[derive(Debug)]
pub struct Connection {
    pub(super) transport: Transport,
    /// The bytes that have been received but not parsed.
    pub(super) inbound: BytesMut,
    /// The default time limit of a command.
    pub(super) timeout: Duration,
}

/// The result of `IDENTIFY_SYSTEM`, with details of this connection's walsender.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's ID from `initdb`, which its physical standbys share.
    pub system_identifier: String,
    /// The timeline, which changes at each promotion.
    pub timeline: u32,
    /// End of the WAL that has been flushed.
    pub xlogpos: Lsn,
    pub walsender_pid: i32,
    /// The effective setting. Zero means that it is disabled.
    pub wal_sender_timeout: Duration,
}

impl Connection {
    /// Logs in to the first suitable host of `settings`, and overrides the parameters that affect
    /// pgoutput's text format. If `wal_sender_timeout` is `None`, [`sender_timeout`] decides it.
    pub fn connect(
        settings: &Settings,
        application_name: &str,
        wal_sender_timeout: Option<Duration>,
    ) -> Result<Self, Failure> {
        let settings = &settings.with_current_password_blocking()?;
        let mut servers = Servers::new(settings);
        loop {
            let server = servers.try_next()?;
            match Self::connect_to(&server, application_name, wal_sender_timeout) {
                Ok(connection) => {
                    servers.record_success(&server);
                    return Ok(connection);
                }
                // The next host is tried, unless the failure needs an operator, as a wrong password
                // does.
                Err(failure) => servers.record_failure(&server, failure)?,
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
        Self::from_transport(transport, settings, (application_name, wal_sender_timeout), deadline)
    }

    /// Logs in to the server at the other end of `transport`, checks `target_session_attrs`, and
    /// configures the session.
    pub(super) fn from_transport(
        transport: Transport,
        settings: &Settings,
        (application_name, wal_sender_timeout): (&str, Option<Duration>),
        deadline: Instant,
    ) -> Result<Self, Failure> {
        let inbound = BytesMut::with_capacity(8 * 1024);
        let mut connection = Self { transport, inbound, timeout: settings.connect_timeout };

        let parameters = (application_name, wal_sender_timeout);
        connection.log_in(settings, parameters, deadline).map_err(|failure| {
            let failure = failure.while_doing(&format!("connecting to `{settings}`"));
            let failure = settings.explain_if_pooler(failure);
            if !failure.is(SqlState::INSUFFICIENT_PRIVILEGE) {
                return failure;
            }
            // The fix mentions Amazon RDS too, because the provider cannot be detected without a
            // session.
            let role = escape_identifier(&settings.user);
            failure.fix(format!(
                "`ALTER ROLE {role} REPLICATION` (on Amazon RDS, grant rds_replication instead)"
            ))
        })?;

        if settings.needs_role_check() {
            let row = connection.query("query the server role", SERVER_ROLE_SQL)?.concat();
            let field = |index: usize| row.get(index)?.as_deref();
            let in_recovery = field(0);
            let is_read_only = field(1);
            settings.check_server_role(in_recovery, is_read_only)?;
        }

        // A pooler could pass the changed settings on to its other clients. `REQUIRE_DIRECT_SQL`
        // prevents that by failing behind a pooler.
        let timeout_sql = sender_timeout::apply_sql();
        let sql = format!("{REQUIRE_DIRECT_SQL}; {CONDITIONAL_SETTINGS_SQL}; {timeout_sql}");
        connection
            .query("set session parameters", &sql)
            .map_err(|failure| settings.explain_if_pooler(failure))?;
        Ok(connection)
    }

    pub fn identify(&mut self) -> Result<Identity, Failure> {
        let action = "identify the system";
        let mut fields = self.query(action, "IDENTIFY_SYSTEM")?.concat();
        // The fourth column, the database name, is not needed.
        fields.truncate(3);
        fields.extend(self.query(action, WALSENDER_INFO_SQL)?.concat());

        // Fields 0 to 2 come from `IDENTIFY_SYSTEM`, and fields 3 and 4 from `WALSENDER_INFO_SQL`.
        let field = |index: usize| fields.get(index)?.as_deref();
        let identity = || {
            Some(Identity {
                system_identifier: field(0)?.to_owned(),
                timeline: field(1)?.parse().ok()?,
                xlogpos: field(2)?.parse().ok()?,
                walsender_pid: field(3)?.parse().ok()?,
                wal_sender_timeout: Duration::from_millis(field(4)?.parse().ok()?),
            })
        };
        identity().ok_or_else(|| Failure::transient("invalid response to IDENTIFY_SYSTEM"))
    }

    /// Measures the round-trip time to the server, and tunes the socket's read pacing to it. The
    /// time is measured with empty queries, because TCP's own estimate reaches only as far as the
    /// first proxy.
    pub fn tune_read_pacing(&mut self) -> Result<(), Failure> {
        let mut shortest = Duration::MAX;
        for ping in 0..ROUND_TRIP_SAMPLES {
            let sent = Instant::now();
            self.query("measure the round-trip time", "")?;
            shortest = shortest.min(sent.elapsed());
            // The exact time matters only for a server that is not far beyond
            // `MAX_NEARBY_ROUND_TRIP`. If two samples both take many times as long, more samples
            // would only delay the start.
            let is_clearly_distant = shortest > MAX_NEARBY_ROUND_TRIP * 20;
            if ping > 0 && is_clearly_distant {
                break;
            }
        }
        self.transport.socket.tune_receive_window(shortest);
        Ok(())
    }

    /// Returns the LSN at which `timeline` ended, or `None` if `current_timeline` does not descend
    /// from it.
    pub fn end_of_timeline(
        &mut self,
        timeline: u32,
        current_timeline: u32,
    ) -> Result<Option<Lsn>, Failure> {
        let row = self
            .query("read the timeline history", &format!("TIMELINE_HISTORY {current_timeline}"))?
            .concat();
        // The row holds the name of the history file, and then its content.
        let history = row.get(1).and_then(Option::as_deref).unwrap_or_default();

        // The history file has one line for each earlier timeline: its number, its end and the
        // reason for the switch.
        Ok(history.lines().find_map(|line| {
            let mut fields = line.split_whitespace();
            let number: u32 = fields.next()?.parse().ok()?;
            if number != timeline {
                return None;
            }
            fields.next()?.parse().ok()
        }))
    }

    /// Runs one command or query, and returns its rows as text. A NULL value is `None`.
    pub fn query(&mut self, action: &str, sql: &str) -> Result<Vec<Vec<Option<String>>>, Failure> {
        self.query_with_timeout(action, sql, self.timeout)
    }

    /// Runs a command like [`Self::query`], but with its own timeout.
    pub fn query_with_timeout(
        &mut self,
        action: &str,
        sql: &str,
        timeout: Duration,
    ) -> Result<Vec<Vec<Option<String>>>, Failure> {
        self.send(action, |out| frontend::query(sql, out))?;
        self.read_until_ready(action, Instant::now() + timeout)
    }

    /// Sends START_REPLICATION (`sql`) and waits for CopyBoth. The command has its own `timeout`,
    /// because the server may read much WAL before it answers.
    pub(super) fn start_copy_both(&mut self, sql: &str, timeout: Duration) -> Result<(), Failure> {
        let action = "start replication";
        self.send(action, |out| frontend::query(sql, out))?;
        let deadline = Instant::now() + timeout;
        loop {
            match self.read_message(action, deadline)? {
                // `read_message` presents a CopyBothResponse as this variant.
                Message::CopyOutResponse(_) => return Ok(()),
                Message::NoticeResponse(_) | Message::ParameterStatus(_) => {}
                _ => return Err(protocol_violation(action)),
            }
        }
    }

    fn send(
        &mut self,
        action: &str,
        encode_message: impl FnOnce(&mut BytesMut) -> io::Result<()>,
    ) -> Result<(), Failure> {
        let mut out = BytesMut::new();
        encode_message(&mut out)
            .and_then(|()| self.transport.write_all(&out))
            .and_then(|()| self.transport.flush())
            .map_err(|error| connection_failure(action, error))
    }

    /// Reads messages up to ReadyForQuery, and returns the rows among them.
    fn read_until_ready(
        &mut self,
        action: &str,
        deadline: Instant,
    ) -> Result<Vec<Vec<Option<String>>>, Failure> {
        let mut rows = Vec::new();
        loop {
            match self.read_message(action, deadline)? {
                Message::DataRow(row) if rows.len() < MAX_RESULT_ROWS => {
                    rows.push(text_row(&row, action)?);
                }
                Message::ReadyForQuery(_) => return Ok(rows),
                Message::DataRow(_) | Message::CopyOutResponse(_) => {
                    return Err(protocol_violation(action));
                }
                _ => {}
            }
        }
    }

    /// Waits for the server's next message. An ErrorResponse is returned as a failure.
    fn read_message(&mut self, action: &str, deadline: Instant) -> Result<Message, Failure> {
        loop {
            if let Some(tag) = self.inbound.first_mut()
                && *tag == COPY_BOTH_RESPONSE_TAG
            {
                *tag = COPY_OUT_RESPONSE_TAG;
            }
            let header =
                Header::parse(&self.inbound).map_err(|error| connection_failure(action, error))?;
            let length = header.map_or(0, Header::len);
            if usize::try_from(length).is_ok_and(|length| length > MAX_RESPONSE_BYTES) {
                return Err(protocol_violation(action));
            }
            match Message::parse(&mut self.inbound)
                .map_err(|error| connection_failure(action, error))?
            {
                Some(Message::ErrorResponse(error)) => {
                    return Err(server_failure(action, error.fields()));
                }
                Some(message) => return Ok(message),
                None => self.read_some(action, deadline)?,
            }
        }
    }

    /// Reads from the socket into `inbound` once. A read that times out succeeds, and the next call
    /// checks the deadline.
    fn read_some(&mut self, action: &str, deadline: Instant) -> Result<(), Failure> {
        let time_left = deadline.saturating_duration_since(Instant::now());
        if time_left.is_zero() {
            let message = format!("the server did not respond within {} s", self.timeout.as_secs());
            let cause = io::Error::new(io::ErrorKind::TimedOut, format!("cannot {action}"));
            return Err(Failure::transient(message).cause(cause));
        }

        let mut chunk = [0; 4096];
        let Self { transport, inbound, .. } = self;
        match transport.socket.set_read_timeout(time_left).and_then(|()| transport.read(&mut chunk))
        {
            Ok(0) => Err(connection_failure(action, io::ErrorKind::UnexpectedEof.into())),
            Ok(read) => {
                inbound.extend_from_slice(chunk.get(..read).unwrap_or_default());
                Ok(())
            }
            Err(error) if is_timeout(&error) => Ok(()),
            Err(error) => Err(connection_failure(action, error)),
        }
    }
}

/// Whether a read timed out or was interrupted, so that it can be repeated.
pub(super) fn is_timeout(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut | io::ErrorKind::Interrupted
    )
}

/// Converts an I/O error into a failure. It is transient, unless it is a TLS error that an operator
/// must fix.
pub(super) fn connection_failure(action: &str, error: io::Error) -> Failure {
    let fix = client::tls::rejection_fix(&error);
    let what = match is_timeout(&error) {
        true => "the server did not respond in time",
        false => "the replication connection was lost",
    };
    let message = format!("cannot {action}: {what}");
    match fix {
        Some(fix) => Failure::fixable(message).cause(error).fix(fix),
        None => Failure::transient(message).cause(error),
    }
}

/// The server's ErrorResponse or NoticeResponse as a [`Failure`].
pub(super) fn server_failure(action: &str, mut fields: ErrorFields<'_>) -> Failure {
    let mut texts = HashMap::new();
    // A malformed field ends the loop, and the fields before it are still used.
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
        // Both fields hold the severity. `V` is preferred because it is never translated.
        is_fatal: text(b'V').or(text(b'S')) == Some("FATAL"),
        has_position: text(b'P').is_some(),
        statement: None,
    };
    client::from_server(action, &error)
}

fn protocol_violation(action: &str) -> Failure {
    Failure::transient(format!("cannot {action}: the response violates the PostgreSQL protocol"))
}

fn text_row(row: &DataRowBody, action: &str) -> Result<Vec<Option<String>>, Failure> {
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    row.ranges()
        .map(|range| Ok(range.and_then(|range| row.buffer().get(range)).map(text)))
        .collect()
        .map_err(|error| connection_failure(action, error))
}
