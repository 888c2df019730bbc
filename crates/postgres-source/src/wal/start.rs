//! Opens a replication connection and starts to stream the slot, or a temporary slot if none is
//! configured.
//!
//! The functions block, and run on the WAL reader's thread. They resume at a position in memory
//! only on the same server and timeline. Anywhere else, resuming there could skip events.

use std::time::Duration;

use pgoutbox_config::{Origin, PostgresConfig};
use pgoutbox_outbox::Position;
use pgoutbox_postgres_replication::quote::{literal, replication_literal};
use pgoutbox_postgres_replication::slot::{PLUGIN, create_on_replication_connection, untagged};
use pgoutbox_postgres_replication::{Connection, Identity, Stream};
use pgoutbox_postgres_state::StreamPosition;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{info, warn};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::window::Window;
use postgres_protocol::escape::escape_identifier;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use super::Subscription;
use super::standbys::InitialSetting;
use crate::progress::Protocol;

/// How long to wait for the response to `START_REPLICATION`. The server may have much WAL to read
/// first.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a disconnected walsender may take to release the slot.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A stream that has acquired its slot.
pub(super) struct Started {
    pub server: Identity,
    /// The requested position, where zero stands for the slot's own.
    pub start: Position,
    /// The slot's own position.
    pub slot_start: Lsn,
    /// This is `None` if the session does not wait for synchronous standbys.
    pub standby_setting: Option<InitialSetting>,
    pub stream: Stream,
}

/// Starts a session's stream. `resume` is how far an earlier session has come, if that is known.
pub(super) fn start(
    subscription: &Subscription,
    resume: Option<&StreamPosition>,
    window: &Window,
    runtime: &Handle,
) -> Result<Started, Failure> {
    let source = &subscription.source;
    let (mut connection, server) = connect(subscription)?;
    let slot = match &source.slot {
        Some(slot) => slot.clone(),
        None => {
            // A new temporary slot begins at the end of the WAL, and so misses the events since the
            // previous session. With `slot_to_copy`, it begins at the position of that
            // existing slot instead.
            if resume.is_some() && subscription.slot_to_copy.is_none() {
                warn!(
                    "events committed while disconnected are not captured because `slot` is not \
                     set"
                );
            }
            create_temporary_slot(&mut connection, subscription, runtime)?
        }
    };

    // Only a permanent slot has a stored position.
    let resume = resume.filter(|it| source.slot.is_some() || it.is_on_timeline_of(&server));
    let start = Position::from(resume.map_or(Lsn::ZERO, |resume| resume.start_on(&server)));
    let slot_start = read_confirmed_position(&mut connection, &slot)?;
    let standby_setting = if subscription.waits_for_standbys {
        Some(InitialSetting::read(&mut connection)?)
    } else {
        None
    };
    // The server starts at the requested position or at the slot's own, whichever is later. `from`
    // is only used for the log.
    let from = start.lsn().max(slot_start);
    let sql = start_replication_sql(&slot, start, source, subscription.protocol);
    let max_message = source.limits.max_event_size;
    let stream = Stream::start(connection, &sql, START_TIMEOUT, window.clone(), max_message)?;
    info!(%slot, %from, timeline = server.timeline, "replication started");
    Ok(Started { server, start, slot_start, standby_setting, stream })
}

/// Reads the slot's own position, before which the server sends nothing. Returns zero if the slot
/// has none.
fn read_confirmed_position(connection: &mut Connection, slot: &str) -> Result<Lsn, Failure> {
    let sql = format!(
        "SELECT confirmed_flush_lsn FROM pg_catalog.pg_replication_slots WHERE slot_name = {}",
        literal(slot)
    );
    let rows = connection.query("read the slot", &sql)?;
    let only_value = rows.concat().pop().flatten();
    Ok(only_value.and_then(|text| text.parse().ok()).map_or_default(untagged))
}

fn connect(subscription: &Subscription) -> Result<(Connection, Identity), Failure> {
    let Subscription { settings, application_name, source, .. } = subscription;
    let mut connection =
        Connection::connect(settings, application_name, source.wal_sender_timeout)?;
    let server = connection.identify()?;
    // The stream briefly delays its socket reads, so that each returns more data. This adapts that
    // delay to the measured round-trip time.
    connection.tune_read_pacing()?;
    Ok((connection, server))
}

/// Ends `stream`, and continues it with a new walsender that uses this version of the pgoutput
/// `protocol`.
///
/// `previous` identifies the old stream's server, and `position` is how far that stream was
/// received. Fails if the new connection reaches a server on which that position is not valid.
pub(super) fn reconnect(
    subscription: &Subscription,
    (stream, previous, position): (&mut Stream, &Identity, Position),
    protocol: Protocol,
    window: &Window,
    runtime: &Handle,
) -> Result<(Identity, Stream), Failure> {
    // Connecting first leaves a standby relay the least time to take the slot. That needs a spare
    // walsender, so a failed attempt is repeated after the old stream has ended.
    let source = &subscription.source;
    let connected = connect(subscription);
    stream.terminate();
    let (mut connection, server) = connected.or_else(|_| connect(subscription))?;
    let resume = StreamPosition::new(previous, position.lsn());
    let is_position_valid =
        resume.is_on_timeline_of(&server) && resume.start_on(&server) == position.lsn();
    if !is_position_valid {
        return Err(Failure::transient("the primary has changed"));
    }

    // Wait until the old walsender has released the slot.
    let is_held_sql = format!(
        "SELECT 1 FROM pg_catalog.pg_replication_slots WHERE active_pid = {}",
        previous.walsender_pid
    );
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    while Instant::now() < deadline && !connection.query("read the slot", &is_held_sql)?.is_empty()
    {
        runtime.block_on(async { sleep(RELEASE_POLL_INTERVAL).await });
    }

    // The protocol changes only on a permanent slot, so `source.slot` is always set here.
    let sql = start_replication_sql(
        source.slot.as_deref().unwrap_or_default(),
        position,
        source,
        protocol,
    );
    let stream = Stream::start(
        connection,
        &sql,
        START_TIMEOUT,
        window.clone(),
        source.limits.max_event_size,
    )?;
    Ok((server, stream))
}

fn start_replication_sql(
    slot: &str,
    start: Position,
    source: &PostgresConfig,
    protocol: Protocol,
) -> String {
    let version = if protocol == Protocol::V2 { "'2', streaming 'on'" } else { "'1'" };
    // The option is a list of identifiers inside a string literal, so the name is quoted twice.
    let publications = replication_literal(&escape_identifier(&source.publication));
    // These options are sent only if needed, because older servers reject them.
    let origin = if source.origin == Origin::None { ", origin 'none'" } else { "" };
    let messages = if source.messages.is_empty() { "" } else { ", messages 'true'" };
    format!(
        "START_REPLICATION SLOT {} LOGICAL {start} \
         (proto_version {version}, publication_names {publications}{origin}{messages})",
        escape_identifier(slot),
    )
}

/// Creates a slot that ends with the connection, and returns its name. It begins now, or at the
/// position of `slot_to_copy`.
fn create_temporary_slot(
    connection: &mut Connection,
    subscription: &Subscription,
    runtime: &Handle,
) -> Result<String, Failure> {
    let Subscription { settings, application_name, slot_to_copy: copied, .. } = subscription;
    let slot = format!("pgoutbox_{:08x}", rand::random::<u32>());
    let sql = match copied {
        // The argument `true` makes the copy temporary.
        Some(copied) => format!(
            "SELECT pg_catalog.pg_copy_logical_replication_slot({}, '{slot}', true)",
            literal(copied)
        ),
        None => format!("CREATE_REPLICATION_SLOT {slot} TEMPORARY LOGICAL {PLUGIN}"),
    };
    // The creation waits for open transactions, so a second connection logs the transactions that
    // block it.
    let watcher_name = format!("{application_name} slot");
    let blocker_watcher = (settings, watcher_name.as_str(), runtime);
    create_on_replication_connection(connection, &slot, &sql, blocker_watcher)?;
    // `create_on_replication_connection` has changed `lock_timeout`, and that value must not apply
    // to the stream.
    connection.query("reset a setting", "RESET lock_timeout")?;
    info!(%slot, "reading through a temporary slot, which retains WAL until the process exits");
    Ok(slot)
}

#[cfg(test)]
mod tests {
    use pgoutbox_config::Config;

    use super::*;

    #[test]
    fn a_publication_name_is_quoted_as_an_identifier_within_a_literal() {
        let text = r#"source: {postgres: {url: x, publication: "it's \"mine\"", origin: none}}"#;
        // The configuration has no file, and uses no environment variables.
        let source = Config::parse(text, None, &|_| None).unwrap().postgres().unwrap().source;
        let sql = start_replication_sql("s", Position::from(Lsn::new(1)), &source, Protocol::V1);
        assert_eq!(
            sql,
            "START_REPLICATION SLOT \"s\" LOGICAL 0/1 \
             (proto_version '1', publication_names '\"it''s \"\"mine\"\"\"', origin 'none')"
        );
    }
}
